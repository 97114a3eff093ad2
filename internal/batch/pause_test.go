package batch

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestPauseGrowsWhileBatchesStayOverdue(t *testing.T) {
	t.Parallel()
	now := time.Unix(1000, 0)
	clock := func() time.Time { return now }
	var p pause
	for _, seconds := range []time.Duration{1, 2, 4, 8, 16, 30, 30} {
		require.False(t, p.isActive(clock))
		p.start(now)
		now = now.Add(seconds*time.Second - 1)
		p.start(now) // another caller of the same batch
		require.True(t, p.isActive(clock))
		now = now.Add(1)
	}
	p.start(now.Add(time.Minute))
	require.Equal(t, minPause, p.length)
}

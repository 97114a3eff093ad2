package flow

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestWaitersPollAtTheSameInstants(t *testing.T) {
	t.Parallel()
	now, instants := time.Unix(1e9, 0), map[time.Time]bool{}
	for range 1000 {
		now = now.Add(time.Millisecond)
		instants[now.Add(untilNextPoll(now.Add(-time.Minute), now))] = true
	}
	require.Len(t, instants, 2)
}

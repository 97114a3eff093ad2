package flow

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestWaitersPollAtTheSameInstants(t *testing.T) {
	t.Parallel()
	for waited, want := range map[time.Duration]int{0: 51, 250 * time.Millisecond: 51, time.Minute: 2} {
		now, instants := time.Unix(1e9, 0), map[time.Time]bool{}
		for range 1000 {
			now = now.Add(time.Millisecond)
			instants[nextPollTime(now, waited)] = true
		}
		require.Len(t, instants, want, waited)
	}
}

package sharding

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// longPolls simulates two minutes with a silent shard, and returns the long timeouts and the time spent on them.
func longPolls(foundWork bool) (timeouts []time.Duration, share float64) {
	start := time.Unix(1000, 0)
	now := start
	p := &pollTimeouts{now: func() time.Time { return now }}
	var long time.Duration
	for now.Sub(start) < 2*time.Minute {
		timeout := p.next()
		if timeout > normalPollTimeout {
			timeouts, long = append(timeouts, timeout), long+timeout
		}
		now = now.Add(timeout)
		p.record(true, foundWork)
	}
	return timeouts, long.Seconds() / now.Sub(start).Seconds()
}

func TestLongPollsGrowOnlyWhileOtherShardsHaveNoWork(t *testing.T) {
	t.Parallel()
	idle, share := longPolls(false)
	require.Equal(t, []time.Duration{time.Second, 2 * time.Second, 4 * time.Second, 8 * time.Second, 8 * time.Second}, idle[:5])
	require.Less(t, share, 0.3)

	busy, share := longPolls(true)
	require.Subset(t, []time.Duration{time.Second}, busy)
	require.InDelta(t, 0.2, share, 0.01)
}

func TestACompletePollRestoresTheNormalTimeout(t *testing.T) {
	t.Parallel()
	p := &pollTimeouts{now: func() time.Time { return time.Unix(1000, 0) }}
	for range 2 {
		require.False(t, p.isDegraded())
		require.Equal(t, normalPollTimeout, p.next())
		p.record(true, false)
		require.True(t, p.isDegraded())
		require.Equal(t, minLongPollTimeout, p.next())
		require.Equal(t, degradedPollTimeout, p.next())
		p.record(false, false)
	}
}

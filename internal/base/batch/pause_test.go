package batch

import (
	"context"
	"testing"
	"testing/synctest"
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

func TestShardedRequestIsOverdueBeforeItsDeadline(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newGroupFixture(t, 1)
		f.cfg.ReadOnly, f.cfg.IsSharded = true, func() bool { return true }
		ctx, cancel := context.WithTimeout(t.Context(), 80*time.Millisecond)
		defer cancel()
		first := f.call(1)
		for request := range 2 {
			go func() { _, _ = f.Do(ctx, request) }()
		}
		synctest.Wait()
		close(first[0].release)
		stuck := <-f.commands
		require.Len(t, stuck.requests, 2)

		time.Sleep(41 * time.Millisecond) // advances the fake clock past half the deadline
		alone := f.call(5)
		require.Equal(t, []int{1, 1, 1, 1, 1, 1, 1}, sizes(alone), "the two overdue requests and the new ones go alone")
		f.answer(append(alone, stuck)...)
	})
}

package store_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
)

// exerciseStats tests the counts of executions with pending entries, by state.
func exerciseStats(t *testing.T, h *harness) {
	run(t, h.withIndexes, statsTests)
}

var statsTests = tests{
	"CountPendingExecutionsByState": func(t *testing.T, b *bundle) {
		st, err := b.store.Stats(t.Context())
		require.NoError(t, err)
		require.Zero(t, st)
		oldest := b.clock.Now()
		for _, id := range numberedIDs("o-", 5) {
			b.create(t, id, emit("1", "2"))
		}
		b.create(t, "later", timerChanges(mongostore.TimerOp{Path: "A", FireAt: oldest.Add(time.Hour)}))
		b.create(t, "nothing")
		b.clock.Advance(time.Second)
		leases := b.claim(t, 3)
		require.NoError(t, b.store.Retry(t.Context(), leases[0], time.Minute, nil))
		for _, e := range leases[1].Outbox {
			require.NoError(t, b.store.Bury(t.Context(), e, nil))
		}
		require.NoError(t, b.store.Complete(t.Context(), leases[1]))
		st, err = b.store.Stats(t.Context())
		require.NoError(t, err)
		require.Equal(t, mongostore.Stats{Pending: 5, Due: 2, Leased: 1, BackingOff: 1, Dead: 2, OldestDue: oldest}, st)
	},

	"OldestDueIsTheEndOfTheBackoff": func(t *testing.T, b *bundle) {
		start := b.clock.Now()
		b.create(t, "event", emit("1"))
		b.create(t, "timer", timerChanges(mongostore.TimerOp{Path: "A", FireAt: start}))
		b.clock.Advance(time.Hour)
		for _, l := range b.claim(t, 10) {
			require.NoError(t, b.store.Retry(t.Context(), l, time.Minute, nil))
		}
		st, err := b.store.Stats(t.Context())
		require.NoError(t, err)
		require.Equal(t, mongostore.Stats{Pending: 2, BackingOff: 2}, st)
		b.clock.Advance(time.Hour)
		st, err = b.store.Stats(t.Context())
		require.NoError(t, err)
		require.Equal(t, mongostore.Stats{Pending: 2, Due: 2, OldestDue: start.Add(time.Hour + time.Minute)}, st)
	},

	// Acks outside a lease and cancelled timers leave due_at stale.
	"IgnoreStaleDueAt": func(t *testing.T, b *bundle) {
		start := b.clock.Now()
		in := func(path string, after time.Duration) mongostore.TimerOp {
			return mongostore.TimerOp{Path: path, FireAt: start.Add(after)}
		}
		b.create(t, "acked", emit("1"))
		require.NoError(t, b.store.AckOutbox(t.Context(), b.outbox(t, 0)...))
		for id, timers := range map[string][]mongostore.TimerOp{
			"cancelled": {in("A", time.Second)}, "far": {in("A", time.Second), in("B", time.Hour)}, "due": {in("A", time.Second), in("B", time.Minute)},
		} {
			b.commit(t, b.create(t, id, timerChanges(timers...)), timerChanges(mongostore.TimerOp{Path: "A", Cancel: true}))
		}
		b.clock.Advance(2 * time.Minute)
		st, err := b.store.Stats(t.Context())
		require.NoError(t, err)
		require.Equal(t, mongostore.Stats{Pending: 2, Due: 1, OldestDue: start.Add(time.Minute)}, st)
	},
}

package store_test

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
)

// exerciseBuryInFlight checks that an entry dead-lettered while its handler runs takes effect only once.
func exerciseBuryInFlight(t *testing.T, h *harness) {
	for kind, create := range entryKinds {
		t.Run(kind, func(t *testing.T) {
			t.Parallel()
			run(t, func(t *testing.T) *bundle {
				b := h.withIndexes(t)
				b.create(t, "o", create(b))
				return b
			}, buryInFlightTests)
		})
	}
}

// entryKinds maps each kind of entry to changes that create one due entry of that kind.
var entryKinds = map[string]func(b *bundle) mongostore.Changes{
	"Event": func(*bundle) mongostore.Changes { return emit("pay") },
	"Spawn": func(*bundle) mongostore.Changes {
		return mongostore.Changes{Spawns: []mongostore.Spawn{{ChildID: "c"}}}
	},
	"Timer": func(b *bundle) mongostore.Changes {
		return timerChanges(mongostore.TimerOp{Path: "$a.b", FireAt: b.clock.Now()})
	},
}

// handleAll returns Handlers that pass every kind of entry to handle.
func handleAll(handle func(context.Context, mongostore.Entry) error) mongostore.Handlers {
	return mongostore.Handlers{
		Outbox: func(ctx context.Context, e mongostore.OutboxEntry) error { return handle(ctx, e) },
		Spawn:  func(ctx context.Context, e mongostore.SpawnEntry) error { return handle(ctx, e) },
		Timer:  func(ctx context.Context, e mongostore.Timer) error { return handle(ctx, e) },
	}
}

func entriesOf(l *mongostore.Lease) (all []mongostore.Entry) {
	for _, e := range l.Spawns {
		all = append(all, e)
	}
	for _, e := range l.Outbox {
		all = append(all, e)
	}
	for _, e := range l.Timers {
		all = append(all, e)
	}
	return all
}

// ack calls AckOutbox, AckSpawn or DeleteTimer, depending on the kind of entry.
func (b *bundle) ack(ctx context.Context, e mongostore.Entry) error {
	switch e := e.(type) {
	case mongostore.OutboxEntry:
		return b.store.AckOutbox(ctx, e)
	case mongostore.SpawnEntry:
		return b.store.AckSpawn(ctx, e)
	}
	return b.store.DeleteTimer(ctx, e.(mongostore.Timer))
}

// drainAndCountDead drains one entry with handle and returns the number of dead letters left.
func (b *bundle) drainAndCountDead(t *testing.T, handle func(context.Context, mongostore.Entry) error) int {
	t.Helper()
	r, err := b.store.NewRelay(handleAll(handle), mongostore.RelayConfig{})
	require.NoError(t, err)
	require.Equal(t, 1, drain(t, r))
	return len(b.inspect(t, "o").Dead)
}

// buryAsOperator dead-letters an entry without a lease token, as the command-line tool does.
func (b *bundle) buryAsOperator(t *testing.T, e mongostore.Entry) error {
	return b.store.Bury(t.Context(), withoutToken(e), errors.New("by an operator"))
}

var buryInFlightTests = tests{
	"HandlerCommitRemovesDeadLetter": func(t *testing.T, b *bundle) {
		var entry mongostore.Entry
		require.Zero(t, b.drainAndCountDead(t, func(ctx context.Context, e mongostore.Entry) error {
			entry = e
			return errors.Join(b.buryAsOperator(t, e), b.apply(ctx, "o", acks(e)))
		}))
		n, err := b.store.Requeue(t.Context(), entry)
		require.NoError(t, err)
		require.Zero(t, n)
	},

	"CommitRemovesOnlyAckedDeadLetters": func(t *testing.T, b *bundle) {
		e := b.onlyPendingEntry(t)
		require.NoError(t, b.buryAsOperator(t, e))
		for _, create := range entryKinds {
			ch := create(b)
			for i := range ch.Timers {
				ch.Timers[i].FireAt = ch.Timers[i].FireAt.Add(-time.Second)
			}
			require.NoError(t, b.apply(t.Context(), "o", ch))
			require.NoError(t, b.buryAsOperator(t, b.onlyPendingEntry(t)))
		}
		require.NoError(t, b.apply(t.Context(), "o", mongostore.Changes{Acks: []mongostore.Entry{e}, Emits: emit("next").Emits}))
		in := b.inspect(t, "o")
		require.Len(t, in.Outbox, 1)
		require.Len(t, in.Dead, len(entryKinds))
		for _, letter := range in.Dead {
			require.NotEqual(t, e.EntryID(), letter.Entry.EntryID())
		}
	},

	"HandlerSuccessRemovesDeadLetter": func(t *testing.T, b *bundle) {
		require.Zero(t, b.drainAndCountDead(t, func(_ context.Context, e mongostore.Entry) error { return b.buryAsOperator(t, e) }))
	},

	"HandlerSuccessAfterEmitRemovesDeadLetter": func(t *testing.T, b *bundle) {
		first := b.onlyPendingEntry(t).EntryID()
		b.runUntilIdle(t, handleAll(func(ctx context.Context, e mongostore.Entry) error {
			if e.EntryID() != first {
				return nil
			}
			return errors.Join(b.apply(ctx, "o", emit("next")), b.buryAsOperator(t, e))
		}))
		require.Empty(t, b.inspect(t, "o").Dead)
	},

	"LeaseHolderAckRemovesDeadLetter": func(t *testing.T, b *bundle) {
		e := entriesOf(b.claimOnly(t))[0]
		require.NoError(t, b.buryAsOperator(t, e))
		require.NoError(t, b.ack(t.Context(), withoutToken(e)))
		require.Len(t, b.inspect(t, "o").Dead, 1, "an ack without a lease token keeps the dead letter")
		require.NoError(t, b.ack(t.Context(), e))
		require.Empty(t, b.inspect(t, "o").Dead)
	},

	"DeadLetterCreatedByHandlerIsKept": func(t *testing.T, b *bundle) {
		require.Equal(t, 1, b.drainAndCountDead(t, func(ctx context.Context, e mongostore.Entry) error {
			return b.store.Bury(ctx, withoutToken(e), nil)
		}))
	},

	"EntryBuriedAndRequeuedByHandlerIsRedelivered": func(t *testing.T, b *bundle) {
		calls := 0
		r, err := b.store.NewRelay(handleAll(func(ctx context.Context, e mongostore.Entry) error {
			if calls++; calls > 1 {
				return nil
			}
			buried := b.store.Bury(ctx, e, nil)
			_, err := b.store.Requeue(t.Context(), e)
			return errors.Join(buried, err)
		}), mongostore.RelayConfig{})
		require.NoError(t, err)
		drain(t, r)
		require.Equal(t, 2, calls)
	},

	"DeadLetterIsKeptIfLeaseHolderAlsoBuries": func(t *testing.T, b *bundle) {
		l := b.claimOnly(t)
		require.NoError(t, b.buryAsOperator(t, entriesOf(l)[0]))
		require.NoError(t, b.store.Bury(t.Context(), entriesOf(l)[0], nil))
		require.NoError(t, b.store.Complete(t.Context(), l))
		require.Len(t, b.inspect(t, "o").Dead, 1)
	},

	"DeadLetterIsKeptIfHandlerFails": func(t *testing.T, b *bundle) {
		l := b.claimOnly(t)
		require.NoError(t, b.buryAsOperator(t, entriesOf(l)[0]))
		require.NoError(t, b.store.Retry(t.Context(), l, 0, nil))
		require.Len(t, b.inspect(t, "o").Dead, 1)
		b.unset(t, "o", "lease")
	},
}

package store_test

import (
	"context"
	"errors"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// exerciseRearm: a timer that is armed after the ack of its predecessor is a new timer, even
// for the same time.
func exerciseRearm(t *testing.T, h *harness) {
	run(t, h.withIndexes, rearmTests)
}

// apply commits changes to the stored version of an execution.
func (b *bundle) apply(ctx context.Context, id string, changes mongostore.Changes) error {
	_, err := b.store.Update(ctx, id, &order{}, mongostore.UpdateOptions{}, func(ch *mongostore.Changes) error {
		*ch = changes
		return nil
	})
	return err
}

func acks(entries ...mongostore.Entry) mongostore.Changes { return mongostore.Changes{Acks: entries} }

func armAgain(tm mongostore.Timer) mongostore.Changes {
	return timerChanges(mongostore.TimerOp{Path: tm.Path, FireAt: tm.FireAt})
}

func ackAndArmAgain(tm mongostore.Timer) mongostore.Changes {
	ch := armAgain(tm)
	ch.Acks = []mongostore.Entry{tm}
	return ch
}

// countFirings drains one due timer and returns how often it fired. The first firing calls first.
func (b *bundle) countFirings(t *testing.T, first func(context.Context, mongostore.Timer) error) (firings int) {
	t.Helper()
	b.create(t, "o", timerChanges(mongostore.TimerOp{Path: "Poll.$1", FireAt: b.clock.Now()}))
	h := (&deliveries{}).handlers()
	h.Timer = func(ctx context.Context, tm mongostore.Timer) error {
		if firings++; firings == 1 {
			return first(ctx, tm)
		}
		return nil
	}
	observe := func(e mongostore.RelayEvent) { assert.NotEqual(t, "lease_lost", e.What) }
	r, err := b.store.NewRelay(h, mongostore.RelayConfig{Observe: observe})
	require.NoError(t, err)
	drain(t, r)
	require.Empty(t, b.inspect(t, "o").Timers)
	require.Empty(t, b.inspect(t, "o").Dead)
	return firings
}

var rearmTests = tests{
	"InTheCommitThatAcks": func(t *testing.T, b *bundle) {
		require.Equal(t, 2, b.countFirings(t, func(ctx context.Context, tm mongostore.Timer) error {
			return b.apply(ctx, "o", ackAndArmAgain(tm))
		}))
	},

	"WithoutTheHandlersContext": func(t *testing.T, b *bundle) {
		require.Equal(t, 2, b.countFirings(t, func(_ context.Context, tm mongostore.Timer) error {
			return b.apply(t.Context(), "o", ackAndArmAgain(tm))
		}))
	},

	"AfterAnAckWithoutTheToken": func(t *testing.T, b *bundle) {
		require.Equal(t, 2, b.countFirings(t, func(ctx context.Context, tm mongostore.Timer) error {
			return b.apply(ctx, "o", ackAndArmAgain(withoutToken(tm).(mongostore.Timer)))
		}))
	},

	"KeepsTheLeaseIfTheReplyToCompleteIsLost": func(t *testing.T, b *bundle) {
		b.create(t, "o", entryKinds["Timer"](b))
		l := b.claimOnly(t)
		require.NoError(t, b.apply(t.Context(), "o", ackAndArmAgain(l.Timers[0])))
		lossy := b.withProxy(t)
		lossy.proxy.OnReply(mongotest.Once(mongotest.Cut, "update"))
		require.NoError(t, lossy.store.Complete(t.Context(), l))
		require.Len(t, b.inspect(t, "o").Timers, 1)
	},

	"InALaterCommit": func(t *testing.T, b *bundle) {
		require.Equal(t, 2, b.countFirings(t, func(ctx context.Context, tm mongostore.Timer) error {
			return errors.Join(b.apply(ctx, "o", acks(tm)), b.apply(ctx, "o", armAgain(tm)))
		}))
	},

	"AfterDeleteTimer": func(t *testing.T, b *bundle) {
		require.Equal(t, 2, b.countFirings(t, func(ctx context.Context, tm mongostore.Timer) error {
			return errors.Join(b.store.DeleteTimer(ctx, tm), b.apply(ctx, "o", armAgain(tm)))
		}))
	},

	"SurvivesARepeatedAck": func(t *testing.T, b *bundle) {
		require.Equal(t, 2, b.countFirings(t, func(ctx context.Context, tm mongostore.Timer) error {
			return errors.Join(b.apply(ctx, "o", ackAndArmAgain(tm)), b.apply(ctx, "o", acks(tm)), b.store.DeleteTimer(ctx, tm))
		}))
	},

	"IsNotDeadLetteredForItsPredecessor": func(t *testing.T, b *bundle) {
		require.Equal(t, 2, b.countFirings(t, func(ctx context.Context, tm mongostore.Timer) error {
			return errors.Join(b.apply(ctx, "o", ackAndArmAgain(tm)), mongostore.Permanent(errors.New("after the commit")))
		}))
	},

	"WithoutAnAckIsTheSameTimer": func(t *testing.T, b *bundle) {
		require.Equal(t, 1, b.countFirings(t, func(ctx context.Context, tm mongostore.Timer) error {
			return b.apply(ctx, "o", armAgain(tm))
		}))
	},

	"SurvivesComplete": func(t *testing.T, b *bundle) {
		b.create(t, "o", timerChanges(mongostore.TimerOp{Path: "a", FireAt: b.clock.Now()}, mongostore.TimerOp{Path: "b", FireAt: b.clock.Now()}))
		l := b.claimOnly(t)
		require.NoError(t, b.apply(t.Context(), "o", ackAndArmAgain(l.Timers[0])))
		require.NoError(t, b.store.Complete(t.Context(), l))
		next := b.claimOnly(t)
		require.Equal(t, timerNames(l.Timers[:1]), timerNames(next.Timers))
		require.NoError(t, b.store.Complete(t.Context(), next))
		require.Empty(t, b.inspect(t, "o").Timers)
	},

	"ByTheNextStepUnderTheSameLeaseFiresOnce": func(t *testing.T, b *bundle) {
		b.create(t, "o", timerChanges(mongostore.TimerOp{Path: "p", FireAt: b.clock.Now()}))
		var fired []mongostore.Timer
		h := (&deliveries{}).handlers()
		h.Timer = func(ctx context.Context, tm mongostore.Timer) error {
			if fired = append(fired, tm); len(fired) > 1 {
				return nil
			}
			return b.apply(ctx, "o", mongostore.Changes{Acks: []mongostore.Entry{tm}, Emits: emit("next").Emits})
		}
		h.Outbox = func(ctx context.Context, e mongostore.OutboxEntry) error {
			return b.apply(ctx, "o", mongostore.Changes{Acks: []mongostore.Entry{e}, Timers: armAgain(fired[0]).Timers})
		}
		b.runUntilIdle(t, h)
		require.Len(t, fired, 2)
	},
}

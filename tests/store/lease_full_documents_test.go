package store_test

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// exerciseFullDocuments checks that a document without space for a lease drains without an operator.
func exerciseFullDocuments(t *testing.T, h *harness) {
	run(t, h.withoutIndexes, fullDocumentTests)
}

const backlogSize = 41

// requireDrained checks that the backlog is gone, and that the execution still loads and commits.
func (b *bundle) requireDrained(t *testing.T, id string) {
	t.Helper()
	require.Empty(t, b.inspect(t, id).Outbox)
	require.Empty(t, b.damage.take())
	b.unset(t, id, "pad")
	b.commit(t, b.load(t, id), oneOfEach("after"))
}

var fullDocumentTests = tests{
	"DrainAfterReceiverOutage": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "writes megabytes")
		b.create(t, "full", emit(make([]any, backlogSize)...))
		require.NoError(t, b.store.Retry(t.Context(), b.claimOnly(t), time.Minute, errors.New("down")))
		b.padDocument(t, "full", 0)
		b.clock.Advance(time.Minute)
		require.Equal(t, backlogSize, drain(t, b.relay(t, &deliveries{}, mongostore.RelayConfig{})))
		b.requireDrained(t, "full")
	},

	"PausedDoesNotFailClaims": func(t *testing.T, b *bundle) {
		o := b.create(t, "full", emit("x"))
		l := b.claimOnly(t)
		requireChanges(t, true, b.store.Pause, "full")
		require.NoError(t, b.store.Complete(t.Context(), l))
		b.commit(t, o, emit("y"))
		b.padDocument(t, "full", 0)
		b.clock.Advance(time.Second)
		b.create(t, "other", emit("z"))
		require.Equal(t, []string{"other"}, leasedIDs(b.claim(t, 1)))
		requireChanges(t, true, b.store.Resume, "full")
		require.Equal(t, "full", b.claimOnly(t).ExecutionID)
	},

	"CanBeInterrupted": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "writes 16 MiB many times")
		b.create(t, "full", emit("x"))
		b.padDocument(t, "full", 0)
		l := b.claimOnly(t)
		requireChanges(t, true, b.store.Interrupt, "full")
		requireLeaseLost(t, b.store.Complete(t.Context(), l), "full")
		require.Empty(t, b.claim(t, 0))
		b.clock.Advance(l.Until.Sub(b.clock.Now()))
		b.claimOnly(t)
	},

	"DrainAfterRelayOutage": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "writes 16 MiB many times")
		o := newOrder("full")
		o.ParentID, o.ActivePath = "parent", "Pay.Wait"
		ch := oneOfEach("e")
		ch.Emits, ch.Spawns, ch.Timers = emit(make([]any, backlogSize)...).Emits, nil, []mongostore.TimerOp{arm("later", 4e9)}
		b.commit(t, o, ch)
		b.padDocument(t, "full", 0)
		require.Equal(t, backlogSize, drain(t, b.relay(t, &deliveries{}, mongostore.RelayConfig{})))
		b.requireDrained(t, "full")
		require.Equal(t, []int64{0, 1}, traceIndexes(t, b.doc(t, "full")))
	},

	"DrainTimersAckedByCommit": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "writes 16 MiB many times")
		o := newOrder("full")
		o.ParentID = "parent"
		ch := oneOfEach("e")
		ch.Emits, ch.Spawns, ch.Timers = nil, nil, []mongostore.TimerOp{arm("Pay.Late", 1), arm("Pay.Remind", 2)}
		b.commit(t, o, ch)
		b.padDocument(t, "full", 30)
		r, err := b.store.NewRelay(handleAll(func(ctx context.Context, e mongostore.Entry) error {
			return b.apply(ctx, "full", acks(e))
		}), mongostore.RelayConfig{})
		require.NoError(t, err)
		require.Equal(t, 2, drain(t, r))
	},

	"ReportEntryThatCannotBeDeadLettered": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "writes 16 MiB many times")
		b.create(t, "full", emit("x"))
		b.padDocument(t, "full", 0)
		got := deliveries{fail: func(mongostore.Entry, int) error { return mongostore.Permanent(errors.New("rejected")) }}
		require.Zero(t, drain(t, b.relay(t, &got, mongostore.RelayConfig{})))
		require.Equal(t, []string{"full dead"}, b.damage.take())
	},

	"BackOffDuringOutage": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "writes 16 MiB many times")
		b.create(t, "full", emit(make([]any, backlogSize)...))
		b.padDocument(t, "full", 20)
		got := deliveries{fail: func(_ mongostore.Entry, _ int) error { return errors.New(filler(1000)) }}
		r := b.relay(t, &got, mongostore.RelayConfig{})
		for attempt := 1; attempt <= 2; attempt++ {
			require.Zero(t, drain(t, r))
			require.Equal(t, attempt, got.countEvents("retried"))
			b.clock.Advance(time.Minute)
		}
		require.Zero(t, got.countEvents("lease_lost"))
		got.fail = nil
		require.Equal(t, backlogSize, drain(t, r))
		b.requireDrained(t, "full")
	},

	"RetryClaimsAllEntriesToFreeSpace": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "writes 16 MiB many times")
		b.create(t, "full", emitN(3))
		b.padDocument(t, "full", 1000)
		require.NoError(t, b.store.Retry(t.Context(), b.claimOnly(t), 0, errors.New("down")))
		got := deliveries{fail: func(mongostore.Entry, int) error { return errors.New("down") }}
		drain(t, b.relay(t, &got, mongostore.RelayConfig{Backoff: func(int) time.Duration { return time.Hour }}))
		require.Equal(t, 3, got.countEvents("claimed"))
	},

	"DrainPastAnEntryWithoutSpaceForItsDeadLetter": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "writes 16 MiB many times")
		b.create(t, "full", emit(make([]any, backlogSize)...))
		b.padDocument(t, "full", 0)
		got := deliveries{fail: func(e mongostore.Entry, _ int) error {
			if e.EntryID() == "outbox:full:1" {
				return mongostore.Permanent(errors.New("rejected"))
			}
			return nil
		}}
		r := b.relay(t, &got, mongostore.RelayConfig{})
		require.Equal(t, backlogSize-1, drain(t, r))
		b.clock.Advance(time.Minute)
		require.Zero(t, drain(t, r))
		require.Len(t, b.inspect(t, "full").Dead, 1)
		b.requireDrained(t, "full")
	},
}

package store_test

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"runtime"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// exerciseHandlers checks how a handler's result, panic or crash affects its entry.
func exerciseHandlers(t *testing.T, h *harness) {
	run(t, h.withIndexes, handlerTests)
}

var handlerTests = tests{
	"NestedConflictOnOtherExecutionIsHandlerError": func(t *testing.T, b *bundle) {
		b.create(t, "account")
		b.create(t, "taken")
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		open := func(ctx context.Context, e mongostore.OutboxEntry) error {
			runs := 0
			_, err := b.store.Update(ctx, "account", &order{}, mongostore.UpdateOptions{EventID: e.EntryID()}, func(*mongostore.Changes) error {
				if runs++; runs == 3 {
					cancel() // stop an endless retry loop
				}
				_, err := b.store.Commit(ctx, newOrder("taken"), mongostore.Changes{})
				return mongostore.Permanent(err)
			})
			return err
		}
		for _, id := range numberedIDs("o-", 4) {
			b.create(t, id, emit("x"))
		}
		var none deliveries
		handlers := none.handlers()
		handlers.Outbox = open
		r, err := b.store.NewRelay(handlers, mongostore.RelayConfig{Workers: 4})
		require.NoError(t, err)
		delivered, err := r.Drain(ctx)
		require.NoError(t, err)
		require.Zero(t, delivered)
		letters := b.deadLetters(t, mongostore.DeadLetterOptions{})
		require.Len(t, letters, 4)
		for _, l := range letters {
			require.Equal(t, 1, l.Attempts, "dead-lettered on the first attempt")
			require.Contains(t, l.Cause, "already exists")
		}
	},

	"GoexitAndTypedNilCountAsFailures": func(t *testing.T, b *bundle) {
		d := deliveries{fail: func(e mongostore.Entry, attempt int) error {
			switch {
			case attempt == 1:
				runtime.Goexit()
			case attempt == 2:
				return mongotest.NilError()
			}
			return nil
		}}
		b.create(t, "o-1", emit("x"))
		r := b.relay(t, &d, mongostore.RelayConfig{})
		for range 2 {
			require.Zero(t, drain(t, r))
			b.clock.Advance(time.Second)
		}
		require.Equal(t, 1, drain(t, r))
	},

	"BackoffAndObserveMayPanic": func(t *testing.T, b *bundle) {
		h := (&deliveries{fail: func(_ mongostore.Entry, attempt int) error { return errors.New("no") }}).handlers()
		r, err := b.store.NewRelay(h, mongostore.RelayConfig{
			Backoff: func(int) time.Duration { panic("backoff") }, Observe: func(mongostore.RelayEvent) { panic("observe") },
		})
		require.NoError(t, err)
		b.create(t, "o-1", emit("x"))
		require.Zero(t, drain(t, r))
		require.NotZero(t, b.doc(t, "o-1").Lookup("lease", "cause").Type)
	},

	"LongErrorIsTruncatedInLogAndStore": func(t *testing.T, b *bundle) {
		var log mongotest.LogBuffer
		b.store = b.newStore(t, func(c *mongostore.Config) { c.Logger = slog.New(slog.NewTextHandler(&log, nil)) })
		long := strings.Repeat("long ", 100_000)
		d := deliveries{fail: func(_ mongostore.Entry, attempt int) error {
			if attempt == 3 {
				panic(long)
			}
			return errors.New(long)
		}}
		b.create(t, "o-1", emit("x"))
		r := b.relay(t, &d, mongostore.RelayConfig{MaxAttempts: 4})
		for range 4 {
			require.Zero(t, drain(t, r))
			b.clock.Advance(time.Second)
		}
		lines := log.String()
		require.Less(t, len(lines), 50_000)
		cause := b.deadLetters(t, mongostore.DeadLetterOptions{})[0].Cause
		require.Equal(t, long[:4096]+"...", cause)
		require.Equal(t, 4, strings.Count(lines, cause), "logged for two failures, one panic and the dead letter")
	},

	"ErrExistsIsPermanentOnlyForSpawns": func(t *testing.T, b *bundle) {
		d := deliveries{fail: func(e mongostore.Entry, attempt int) error {
			if attempt == 1 {
				return fmt.Errorf("raced: %w", mongostore.ErrExists)
			}
			return nil
		}}
		b.create(t, "o-1", emit("x"))
		r := b.relay(t, &d, mongostore.RelayConfig{})
		require.Zero(t, drain(t, r))
		b.clock.Advance(time.Second)
		require.Equal(t, 1, drain(t, r))
		require.Empty(t, b.deadLetters(t, mongostore.DeadLetterOptions{}))
	},

	"LeaseLostOnOtherExecutionIsFailure": func(t *testing.T, b *bundle) {
		d := deliveries{fail: func(_ mongostore.Entry, attempt int) error {
			if attempt == 1 {
				return &mongostore.LeaseLostError{IDs: []string{"another"}}
			}
			return nil
		}}
		b.create(t, "o-1", emit("x"))
		r := b.relay(t, &d, mongostore.RelayConfig{})
		require.Zero(t, drain(t, r))
		require.Equal(t, 1, d.countEvents("retried"))
		b.clock.Advance(time.Second)
		require.Equal(t, 1, drain(t, r))
	},

	"ErrLeaseLostIsFailureWhileLeaseIsHeld": func(t *testing.T, b *bundle) {
		b.create(t, "o-1", emit("x"))
		stale := b.outbox(t, 0)[0]
		stale.Token = "of an earlier claim"
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		var runs atomic.Int32
		d := deliveries{fail: func(mongostore.Entry, int) error {
			if runs.Add(1) == 20 {
				cancel() // stop an endless retry loop
			}
			return b.store.AckOutbox(t.Context(), stale)
		}}
		r := b.relay(t, &d, mongostore.RelayConfig{MaxAttempts: 2})
		for range 2 {
			_, err := r.Drain(ctx)
			require.NoError(t, err)
			b.clock.Advance(time.Second)
		}
		require.Equal(t, 2, d.countEvents("retried")+d.countEvents("buried"))
		require.Len(t, b.deadLetters(t, mongostore.DeadLetterOptions{}), 1)
	},

	"FailingEntryBlocksOnlyItsExecution": func(t *testing.T, b *bundle) {
		got := deliveries{fail: func(e mongostore.Entry, attempt int) error {
			if o, ok := e.(mongostore.OutboxEntry); ok && o.ExecutionID == "bad" && o.Seq == 2 && attempt < 3 {
				return errors.New("not yet")
			}
			return nil
		}}
		b.create(t, "bad", emit("1", "2", "3"))
		b.create(t, "good", emit("4", "5"))
		r := b.relay(t, &got, mongostore.RelayConfig{Workers: 1})
		require.Equal(t, 3, drain(t, r))
		require.ElementsMatch(t, []string{"outbox:bad:1", "outbox:bad:2", "outbox:good:4", "outbox:good:5"}, got.list())
		require.Equal(t, 0, drain(t, r), "the entry is backing off")
		b.clock.Advance(time.Second)
		require.Equal(t, 0, drain(t, r))
		b.clock.Advance(time.Second)
		require.Equal(t, 2, drain(t, r))
		require.Equal(t, []string{"outbox:bad:2", "outbox:bad:2", "outbox:bad:3"}, got.list()[4:])
		require.Equal(t, 2, got.countEvents("retried"))
	},

	"DeadLetterDoesNotBlockLaterEntries": func(t *testing.T, b *bundle) {
		got := deliveries{fail: func(e mongostore.Entry, attempt int) error {
			switch e.EntryID() {
			case "outbox:o-1:1":
				return fmt.Errorf("wrapped: %w", mongostore.Permanent(errors.New("never")))
			case "outbox:o-1:2":
				return errors.New("always")
			case "outbox:o-1:3":
				panic("boom")
			}
			return nil
		}}
		b.create(t, "o-1", emit("1", "2", "3", "4"))
		r := b.relay(t, &got, mongostore.RelayConfig{MaxAttempts: 2})
		delivered := 0
		for range 4 {
			delivered += drain(t, r)
			b.clock.Advance(time.Second)
		}
		require.Equal(t, 1, delivered)
		causes := map[string]string{}
		for _, l := range b.deadLetters(t, mongostore.DeadLetterOptions{}) {
			causes[l.Entry.EntryID()] = fmt.Sprintf("%s after %d", l.Cause, l.Attempts)
		}
		require.Equal(t, map[string]string{
			"outbox:o-1:1": "wrapped: never after 1", "outbox:o-1:2": "always after 2", "outbox:o-1:3": "panic: boom after 2",
		}, causes)
		require.Equal(t, 3, got.countEvents("buried"))
	},

	"NegativeMaxAttemptsNeverBuries": func(t *testing.T, b *bundle) {
		got := deliveries{fail: func(mongostore.Entry, int) error { return errors.New("always") }}
		b.create(t, "o-1", emit("1"))
		r := b.relay(t, &got, mongostore.RelayConfig{MaxAttempts: -1})
		for range 15 {
			drain(t, r)
			b.clock.Advance(time.Second)
		}
		require.Len(t, got.list(), 15)
		require.Empty(t, b.deadLetters(t, mongostore.DeadLetterOptions{}))
	},

	"RetryAfterSetsBackoff": func(t *testing.T, b *bundle) {
		got := deliveries{fail: func(_ mongostore.Entry, attempt int) error {
			if attempt == 1 {
				return mongostore.RetryAfter(time.Hour, errors.New("closed"))
			}
			return nil
		}}
		b.create(t, "o-1", emit("1"))
		r := b.relay(t, &got, mongostore.RelayConfig{})
		drain(t, r)
		b.clock.Advance(time.Hour - time.Microsecond)
		require.Zero(t, drain(t, r))
		b.clock.Advance(time.Microsecond)
		require.Equal(t, 1, drain(t, r))
	},

	"ExhaustedEntryIsDeadLetteredWithoutRunning": func(t *testing.T, b *bundle) {
		var got deliveries
		b.create(t, "o-1", emit("kills", "2"))
		for range 3 { // three lease holders crash
			b.claimOnly(t)
			b.clock.Advance(time.Minute)
		}
		require.Equal(t, 1, drain(t, b.relay(t, &got, mongostore.RelayConfig{MaxAttempts: 3})))
		require.Equal(t, []string{"outbox:o-1:2"}, got.list())
		require.Equal(t, "attempts exhausted", b.deadLetters(t, mongostore.DeadLetterOptions{})[0].Cause)
	},

	"PoisonMessageDoesNotDeadLetterEarlierEntries": func(t *testing.T, b *bundle) {
		var got deliveries
		b.create(t, "o-1", emit("1", "kills", "3"))
		b.claimOnly(t) // this holder delivers entry 1 and crashes on entry 2
		for range 3 {
			b.clock.Advance(time.Minute)
			dying := deliveries{fail: func(e mongostore.Entry, _ int) error {
				if e.EntryID() == "outbox:o-1:2" {
					b.set(t, "o-1", d("lease.token", "lost")) // leaves the lease unfinished, as a crash does
					return fmt.Errorf("died: %w", &mongostore.LeaseLostError{IDs: []string{"o-1"}})
				}
				return nil
			}}
			drain(t, b.relay(t, &dying, mongostore.RelayConfig{MaxAttempts: 3}))
		}
		b.clock.Advance(time.Minute)
		require.Equal(t, 1, drain(t, b.relay(t, &got, mongostore.RelayConfig{MaxAttempts: 3})))
		require.Equal(t, []string{"outbox:o-1:3"}, got.list())
		require.Equal(t, "outbox:o-1:2", b.deadLetters(t, mongostore.DeadLetterOptions{})[0].Entry.EntryID())
	},

	"LostLeaseCancelsHandlerContext": func(t *testing.T, b *bundle) {
		var got deliveries
		begun, ended := make(chan bool, 1), make(chan error, 1)
		b.create(t, "o-1", emit("1", "2"))
		h := got.handlers()
		h.Outbox = func(ctx context.Context, e mongostore.OutboxEntry) error {
			begun <- true
			<-ctx.Done()
			ended <- context.Cause(ctx)
			return ctx.Err()
		}
		r, err := b.store.NewRelay(h, mongostore.RelayConfig{LeaseFor: heartbeatLease, Observe: got.observe})
		require.NoError(t, err)
		ctx, stop := context.WithCancel(t.Context())
		done := make(chan error, 1)
		go func() { done <- r.Run(ctx) }()
		<-begun
		b.set(t, "o-1", d("lease.token", "somebody else's", "lease.until", seconds(b.clock.Now().Add(time.Hour))))
		require.ErrorIs(t, <-ended, mongostore.ErrLeaseLost)
		stop()
		require.NoError(t, <-done)
		require.Equal(t, 1, got.countEvents("lease_lost"))
		require.Equal(t, "somebody else's", b.doc(t, "o-1").Lookup("lease", "token").StringValue(), "the new holder's lease is unchanged")
	},

	"SpawnsCreateEachChildOnce": func(t *testing.T, b *bundle) {
		b.create(t, "par-1", mongostore.Changes{Spawns: []mongostore.Spawn{{ChildID: "par-1/c1"}, {ChildID: "taken"}, {ChildID: "par-1/c2"}}})
		b.create(t, "taken")
		before := b.doc(t, "taken")
		h := (&deliveries{}).handlers()
		h.Spawn = func(ctx context.Context, e mongostore.SpawnEntry) error {
			_, err := b.store.CreateChild(ctx, e, newOrder(""), mongostore.Changes{})
			return err
		}
		l := b.claimOnly(t) // a relay creates the child and crashes
		require.NoError(t, h.Spawn(t.Context(), l.Spawns[0]))
		child := b.load(t, "par-1/c1")
		for range 3 {
			b.commit(t, child, mongostore.Changes{})
		}
		b.clock.Advance(time.Minute)
		r, err := b.store.NewRelay(h, mongostore.RelayConfig{})
		require.NoError(t, err)
		require.Equal(t, 2, drain(t, r))
		require.EqualValues(t, 4, b.load(t, "par-1/c1").Version, "the existing child is not reset")
		require.EqualValues(t, 1, b.load(t, "par-1/c2").Version, "later spawns are delivered")
		require.Equal(t, before, b.doc(t, "taken"))
		dead := b.deadLetters(t, mongostore.DeadLetterOptions{})
		require.Len(t, dead, 1)
		require.Equal(t, "spawn:par-1:2", dead[0].Entry.EntryID())
		require.Contains(t, dead[0].Cause, "exists")
	},

	"FailingEntriesDoNotStarveOthers": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		got := deliveries{fail: func(e mongostore.Entry, _ int) error {
			if o := e.(mongostore.OutboxEntry); o.ExecutionID != "fresh" {
				return errors.New("always")
			}
			return nil
		}}
		for _, id := range numberedIDs("bad-", 100) {
			b.create(t, id, emit("x"))
		}
		r := b.relay(t, &got, mongostore.RelayConfig{})
		require.Zero(t, drain(t, r))
		b.create(t, "fresh", emit("x"))
		require.Equal(t, 1, drain(t, r))
	},

	"EntryEmittedBeforeCrashGetsItsOwnAttempt": func(t *testing.T, b *bundle) {
		b.create(t, "o-1", emit("1"))
		l := b.claimOnly(t)
		ch := emit("2")
		ch.Acks = []mongostore.Entry{l.Outbox[0]}
		b.commit(t, b.load(t, "o-1"), ch) // the handler of entry 1 commits, then its process crashes
		b.clock.Advance(time.Minute)
		var got deliveries
		require.Equal(t, 1, drain(t, b.relay(t, &got, mongostore.RelayConfig{MaxAttempts: 1})))
		require.Equal(t, []string{"outbox:o-1:2"}, got.list())
	},
}

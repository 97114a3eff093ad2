package outbox_test

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/internal/testenv/storetest"
	"github.com/execstore/mongostore/outbox"
)

const maxPostponements = 20

// conflictLimits gives each retry policy the number of calls after which a permanent conflict ends in a dead letter, if a day passes
// between the calls.
var conflictLimits = map[string]struct {
	maxAttempts int
	giveUpAfter time.Duration
	calls       int
}{
	"MaxAttempts": {3, 0, maxPostponements + 3},
	"GiveUpAfter": {2, 24*24*time.Hour - time.Hour, 25},
	"Default":     {0, 0, maxPostponements + 10},
}

// requireDeadLetterAfter makes one call a day. So much time between two calls, as in an outage of all processes, must cost no attempt.
func (b *bundle) requireDeadLetterAfter(t *testing.T, calls int, seen *recorder, drain func()) {
	t.Helper()
	for range calls {
		require.Empty(t, seen.eventsOf("buried"))
		drain()
		b.clock.Advance(24 * time.Hour)
	}
	require.Len(t, seen.eventsOf("retried"), calls-1)
	require.Len(t, seen.eventsOf("buried"), 1)
	require.ErrorContains(t, seen.eventsOf("buried")[0].Err, `key "locked"`)
}

// whileLocked uses a new transaction for each call, because the server would abort a single one after a minute.
func (b *bundle) whileLocked(t *testing.T, f func()) {
	t.Helper()
	defer b.lockKey(t, "locked")()
	f()
}

func TestEndlessConflictOfAHandlerEndsInADeadLetter(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	for name, limit := range conflictLimits {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			b := newBundle(t)
			s := b.storeWithSlowConflicts(t, new(mongotest.LogBuffer))
			var seen recorder
			bus := newBusOn(t, s, outbox.BusConfig{Observe: seen.observe})
			subscribe(t, bus, "h", func(ctx context.Context, e outbox.Event[placed]) error {
				return s.Append(ctx, msg("after-"+e.ID, e.Payload.Order, "next"))
			}, outbox.SubscribeOptions{Transactional: true, MaxAttempts: limit.maxAttempts, GiveUpAfter: limit.giveUpAfter})
			b.publish(t, b.publisher(t, "h"), outbox.PublishOptions{ID: "e-1", Key: "k"}, placed{Order: "locked"})
			b.publish(t, b.publisher(t, "h"), outbox.PublishOptions{ID: "e-2", Key: "k"}, placed{Order: "other"})
			drainWhileLocked := func() { b.whileLocked(t, func() { drain(t, bus) }) }

			b.requireDeadLetterAfter(t, limit.calls, &seen, drainWhileLocked)
			require.Equal(t, "completed", b.status(t, "h:e-2"))

			_, err := b.store.Requeue(t.Context(), "h:e-1")
			require.NoError(t, err)
			drainWhileLocked()
			require.Zero(t, b.doc(t, "h:e-1").Lookup("runs").AsInt64(), "a requeued delivery is postponed again")
		})
	}
}

func TestBackoffAfterPostponementsStartsAtTheFirstAttempt(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	b := newBundle(t)
	s := b.storeWithSlowConflicts(t, new(mongotest.LogBuffer))
	bus := newBusOn(t, s, outbox.BusConfig{})
	subscribe(t, bus, "h", func(ctx context.Context, _ outbox.Event[placed]) error { return s.Append(ctx, msg("next", "locked")) },
		outbox.SubscribeOptions{Transactional: true, Backoff: func(attempt int) time.Duration { return time.Duration(attempt-1) * time.Hour }})
	b.publish(t, b.publisher(t, "h"), outbox.PublishOptions{ID: "e-1"}, placed{})

	for call := 1; call <= maxPostponements+2; call++ {
		b.whileLocked(t, func() { drain(t, bus) })
		want := max(5*time.Second, time.Duration(call-maxPostponements-1)*time.Hour)
		require.WithinDuration(t, b.clock.Now().Add(want), b.doc(t, "h:e-1").Lookup("due_at").Time(), time.Millisecond, "call %d", call)
		b.clock.Advance(want + time.Second)
	}
}

// newLockedRelay returns a relay that forwards the only event of the execution "locked".
func (b *bundle) newLockedRelay(t *testing.T, cfg mongostore.RelayConfig) (_ *mongostore.Store, drain func()) {
	t.Helper()
	executions := storetest.New(t, b.client, mongostore.Config{Database: b.db.Name(), Clock: b.clock, RelayKinds: mongostore.KindOutbox})
	execution := &struct{ mongostore.Header }{mongostore.Header{ID: "locked", Status: "RUNNING"}}
	_, err := executions.Commit(t.Context(), execution, mongostore.Changes{Emits: []mongostore.Emit{{Event: placed{}}}})
	require.NoError(t, err)
	bus := newBusOn(t, b.storeWithSlowConflicts(t, new(mongotest.LogBuffer)), outbox.BusConfig{})
	subscribe(t, bus, "h", nil, outbox.SubscribeOptions{})
	relay, err := executions.NewRelay(mongostore.Handlers{Outbox: bus.Forward(constantType("placed"))}, cfg)
	require.NoError(t, err)
	return executions, func() {
		b.whileLocked(t, func() {
			_, err := relay.Drain(t.Context())
			require.NoError(t, err)
		})
	}
}

func TestEndlessConflictOfForwardEndsInADeadLetter(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "needs a new database")
	for name, limit := range conflictLimits {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			b := newFreshBundle(t)
			var seen recorder
			cfg := mongostore.RelayConfig{MaxAttempts: limit.maxAttempts, GiveUpAfter: limit.giveUpAfter, Observe: seen.observe}
			_, drain := b.newLockedRelay(t, cfg)

			b.requireDeadLetterAfter(t, limit.calls, &seen, drain)
		})
	}
}

func TestReleaseKeepsTheCountOfPostponements(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "needs a new database")
	b := newFreshBundle(t)
	var seen recorder
	executions, drain := b.newLockedRelay(t, mongostore.RelayConfig{MaxAttempts: 1, Observe: seen.observe})

	b.requireDeadLetterAfter(t, maxPostponements+1, &seen, func() {
		leases, err := executions.Claim(t.Context(), mongostore.ClaimOptions{})
		require.NoError(t, err)
		require.Len(t, leases, 1)
		require.NoError(t, executions.Release(t.Context(), leases[0]))
		drain()
	})
}

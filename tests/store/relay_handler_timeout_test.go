package store_test

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
)

// exerciseHandlerTimeout checks that RelayConfig.HandlerTimeout cancels a handler call and counts as a failed
// attempt.
func exerciseHandlerTimeout(t *testing.T, h *harness) {
	run(t, h.withIndexes, handlerTimeoutTests)
}

var handlerTimeoutTests = tests{
	"IsOffByDefault": func(t *testing.T, b *bundle) {
		b.create(t, "o", emitN(1))
		r := newRelay(t, b.store, mongostore.RelayConfig{}, func(ctx context.Context, _ mongostore.Entry) error {
			_, has := ctx.Deadline()
			assert.False(t, has)
			return nil
		})
		n, err := r.Drain(t.Context())
		require.NoError(t, err)
		require.Equal(t, 1, n)
	},

	"MustNotBeNegative": func(t *testing.T, b *bundle) {
		_, err := b.store.NewRelay((&deliveries{}).handlers(), mongostore.RelayConfig{HandlerTimeout: -1})
		requireInvalid(t, err, "RelayConfig.HandlerTimeout")
	},

	"CountsAsFailedAttemptForEveryKind": func(t *testing.T, b *bundle) {
		ch := emitN(1)
		ch.Spawns, ch.Timers = []mongostore.Spawn{{ChildID: "c"}}, []mongostore.TimerOp{arm("due", 1)}
		b.create(t, "o", ch)
		var seen deliveries
		cfg := mongostore.RelayConfig{
			HandlerTimeout: time.Millisecond, MaxAttempts: 2, Observe: seen.observe, Backoff: func(int) time.Duration { return 0 },
		}
		require.Zero(t, drain(t, newRelay(t, b.store, cfg, func(ctx context.Context, _ mongostore.Entry) error {
			<-ctx.Done()
			return ctx.Err()
		})))
		require.Equal(t, 3, seen.countEvents("retried"))
		require.Zero(t, seen.countEvents("lease_lost"))
		letters := b.deadLetters(t, mongostore.DeadLetterOptions{})
		require.Len(t, letters, 3)
		for _, letter := range letters {
			require.Equal(t, 2, letter.Attempts, letter.Entry.EntryID())
			require.Contains(t, letter.Cause, context.DeadlineExceeded.Error())
		}
	},

	"RestartsForEachCallAndAcceptsLateSuccess": func(t *testing.T, b *bundle) {
		const timeout = 5 * time.Millisecond
		b.create(t, "o", emitN(2))
		var previous time.Time
		r := newRelay(t, b.store, mongostore.RelayConfig{HandlerTimeout: timeout}, func(ctx context.Context, _ mongostore.Entry) error {
			deadline, _ := ctx.Deadline()
			assert.GreaterOrEqual(t, deadline.Sub(previous), timeout)
			previous = deadline
			<-ctx.Done()
			return nil
		})
		require.Equal(t, 2, drain(t, r))
		require.Empty(t, b.outbox(t, 0))
	},
}

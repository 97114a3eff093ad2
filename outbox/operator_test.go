package outbox_test

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

// TestOperatorActionsDuringAHandler modifies a delivery during its handler's first run. An acknowledged
// effect must be applied exactly once.
func TestOperatorActionsDuringAHandler(t *testing.T) { run(t, operatorTests) }

// interfere publishes event e and returns a bus whose handler counts its runs in the business collection. The
// handler calls act during its first run.
func (b *bundle) interfere(t *testing.T, opts outbox.SubscribeOptions, act func()) *outbox.Bus {
	t.Helper()
	require.NoError(t, insert(t.Context(), b.business(), "c"))
	bus := b.newBus(t, outbox.BusConfig{LeaseFor: time.Hour}) // no renewal during the test
	first := true
	subscribe(t, bus, "h", func(ctx context.Context, _ outbox.Event[placed]) error {
		err := b.increment(ctx, "c")
		if first {
			first = false
			act()
		}
		return err
	}, opts)
	b.publish(t, bus, outbox.PublishOptions{ID: "e", Key: "k"}, placed{})
	return bus
}

// buryExpired dead-letters h:e through a store whose clock is past the end of the lease.
func (b *bundle) buryExpired(t *testing.T) {
	t.Helper()
	later, err := outbox.New(b.client, outbox.Config{Database: b.db.Name(), Clock: mongotest.FixedClock(b.clock.Now().Add(2 * time.Hour))})
	if assert.NoError(t, err) {
		assert.NoError(t, later.Bury(t.Context(), &outbox.Delivery{ID: "h:e"}, nil))
	}
}

func (b *bundle) purgeEverything(t *testing.T) int64 {
	t.Helper()
	future := b.clock.Now().Add(24 * time.Hour)
	n, err := b.store.Purge(t.Context(), outbox.PurgeOptions{CompletedBefore: future, DeadBefore: future})
	assert.NoError(t, err)
	return n
}

var operatorTests = tests{
	"LiveLeaseBlocksAllActions": func(t *testing.T, _ *bundle) {
		for _, transactional := range []bool{false, true} {
			t.Run(fmt.Sprint("transactional ", transactional), func(t *testing.T) {
				t.Parallel()
				b := newBundle(t)
				var buryErr error
				bus := b.interfere(t, outbox.SubscribeOptions{Transactional: transactional}, func() {
					buryErr = b.store.Bury(t.Context(), &outbox.Delivery{ID: "h:e"}, nil)
					assert.Zero(t, b.requeue(t, "h:e"))
					assert.Zero(t, b.discard(t, "h:e"))
					assert.Zero(t, b.purgeEverything(t))
				})
				require.Equal(t, 1, drain(t, bus))
				require.ErrorIs(t, buryErr, mongostore.ErrLeaseLost)
				require.Zero(t, b.requeue(t, "h:e"))
				require.EqualValues(t, 1, b.counter(t, "c"))
			})
		}
	},

	"TransactionalHandlerCommitsNothingAfterLosingItsLease": func(t *testing.T, _ *bundle) {
		for name, c := range map[string]struct {
			then    func(t *testing.T, b *bundle)
			effects int
		}{
			"buried":    {func(*testing.T, *bundle) {}, 1}, // the effect comes from the requeue below
			"requeued":  {func(t *testing.T, b *bundle) { assert.Equal(t, 1, b.requeue(t, "h:e")) }, 1},
			"discarded": {func(t *testing.T, b *bundle) { assert.Equal(t, 1, b.discard(t, "h:e")) }, 0},
			"purged":    {func(t *testing.T, b *bundle) { assert.EqualValues(t, 1, b.purgeEverything(t)) }, 0},
		} {
			t.Run(name, func(t *testing.T) {
				t.Parallel()
				b := newBundle(t)
				bus := b.interfere(t, transactionalOpts, func() { b.buryExpired(t); c.then(t, b) })
				delivered := drain(t, bus)
				b.requeue(t, "h:e")
				require.Equal(t, c.effects, delivered+drain(t, bus))
				require.EqualValues(t, c.effects, b.counter(t, "c"))
			})
		}
	},

	"PlainHandlerIsNotAcknowledgedAfterLosingItsLease": func(t *testing.T, b *bundle) {
		bus := b.interfere(t, outbox.SubscribeOptions{}, func() { b.buryExpired(t) })
		require.Zero(t, drain(t, bus))
		require.Equal(t, 1, b.requeue(t, "h:e"))
		require.Equal(t, 1, drain(t, bus))
	},

	"AdminQueriesDoNotExposeLeaseTokens": func(t *testing.T, b *bundle) {
		b.append(t, msg("e", "k"))
		require.NoError(t, b.store.Retry(t.Context(), b.claimOne(t), 0, errors.New("no")))
		b.claimOne(t)
		queries := admin.ForOutbox(b.store)
		rows, rowsErr := queries.Rows(t.Context(), outbox.ListOptions{})
		stuck, stuckErr := queries.StuckRows(t.Context(), outbox.StuckOptions{})
		head, headErr := queries.Head(t.Context(), "h", "k")
		require.NoError(t, errors.Join(rowsErr, stuckErr, headErr))
		for _, d := range []*outbox.Delivery{&rows.Items[0], &stuck.Items[0], head} {
			require.ErrorIs(t, b.store.Bury(t.Context(), d, nil), mongostore.ErrLeaseLost)
		}
	},
}

// A caller that repeats a transaction, for example after ErrUnknownOutcome, must not commit its effect twice.
func TestASecondTransactionCannotCompleteTheSameDelivery(t *testing.T) {
	t.Parallel()
	b := newBundle(t)
	require.NoError(t, insert(t.Context(), b.business(), "c"))
	b.append(t, msg("e", "k"))
	d := b.claimOne(t)
	handle := func(ctx context.Context) error {
		if err := errors.Join(b.increment(ctx, "c"), b.store.Complete(ctx, d, d)); err != nil {
			return err
		}
		return b.store.Complete(ctx, d) // a repeat within the transaction is harmless
	}
	require.NoError(t, b.store.Transaction(t.Context(), handle))
	require.ErrorIs(t, b.store.Transaction(t.Context(), handle), mongostore.ErrLeaseLost)
	require.EqualValues(t, 1, b.counter(t, "c"))
}

// Each statement of a batched completion must match one token's deliveries only.
func TestATokenCompletesNoDeliveryOfAnotherClaim(t *testing.T) {
	t.Parallel()
	b := newBundle(t)
	b.append(t, msgs("e", "", 2)...)
	x, y := b.claim(t, 1)[0], b.claim(t, 1)[0]
	err := b.store.Complete(t.Context(), &outbox.Delivery{ID: x.ID, Token: y.Token}, &outbox.Delivery{ID: y.ID, Token: x.Token})
	require.ErrorIs(t, err, mongostore.ErrLeaseLost)
	require.EqualValues(t, 2, b.stats(t).Processing)
}

package outbox_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/outbox"
)

func TestLongRunning(t *testing.T) { run(t, longRunningTests) }

// markRunning claims the only due delivery, and marks its attempt as running for a second.
func (b *bundle) markRunning(t *testing.T) (d *outbox.Delivery, began time.Time) {
	t.Helper()
	d, began = b.claimOne(t), b.clock.Now()
	b.clock.Advance(time.Second)
	require.NoError(t, outbox.MarkLongRunning(b.store, t.Context(), d, began))
	return d, began
}

// requireStuck checks that one delivery is stuck with the given times, and that Stats agrees.
func (b *bundle) requireStuck(t *testing.T, stuckSince, runningSince time.Time) {
	t.Helper()
	stuck := b.stuck(t, 10)
	require.Len(t, stuck, 1)
	require.Equal(t, []time.Time{stuckSince, runningSince}, []time.Time{stuck[0].StuckSince, stuck[0].RunningSince})
	require.Equal(t, !runningSince.IsZero(), b.stats(t).LongRunning == 1)
}

func (b *bundle) requireNothingStuck(t *testing.T) {
	t.Helper()
	require.Empty(t, b.stuck(t, 10))
	require.Zero(t, b.stats(t).LongRunning)
}

var longRunningTests = tests{
	"EndsWithAFailure": func(t *testing.T, b *bundle) {
		b.append(t, msg("e", "k"))
		d, began := b.markRunning(t)
		b.requireStuck(t, time.Time{}, began)
		failed := b.clock.Now()
		require.NoError(t, b.store.Retry(t.Context(), d, 0, nil))
		b.requireStuck(t, failed, time.Time{})
		b.clock.Advance(time.Second)
		_, began = b.markRunning(t)
		b.requireStuck(t, failed, began)
	},

	"EndsWithARelease": func(t *testing.T, b *bundle) {
		b.append(t, msg("e", "k"))
		d, _ := b.markRunning(t)
		require.NoError(t, b.store.Release(t.Context(), d))
		b.requireNothingStuck(t)
		b.claimOne(t)
		b.requireNothingStuck(t)
	},

	"EndsWithACrash": func(t *testing.T, b *bundle) {
		b.append(t, msg("e", "k"))
		d, _ := b.markRunning(t)
		b.clock.Advance(time.Hour)
		b.requireNothingStuck(t)
		b.claimOne(t)
		b.requireStuck(t, d.Until, time.Time{})
	},

	"NeedsTheLease": func(t *testing.T, b *bundle) {
		b.append(t, msg("e", "k"))
		d := b.claimOne(t)
		require.NoError(t, outbox.MarkLongRunning(b.store, t.Context(), d, b.clock.Now()))
		require.Equal(t, d.Token, b.doc(t, d.ID).Lookup("running_token").StringValue())
		b.complete(t, d)
		require.ErrorIs(t, outbox.MarkLongRunning(b.store, t.Context(), d, b.clock.Now()), mongostore.ErrLeaseLost)
		require.Zero(t, b.doc(t, d.ID).Lookup("stuck_at").Type)
	},
}

package outbox_test

import (
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
	"github.com/execstore/mongostore/outbox"
)

// In each case the next delivery of the key is running, whatever the claim times in the two tokens suggest.
func TestExtendOfARequeuedDeliveryFails(t *testing.T) { run(t, extendRequeuedTests) }

var extendRequeuedTests = tests{
	"IfItsSuccessorWasRenewed": func(t *testing.T, b *bundle) {
		id, successor := b.buryHeadAndClaimSuccessor(t)
		b.clock.Advance(31 * time.Second)
		d := b.requeueAndClaim(t, id)
		b.renewWithFastClock(t, successor)
		b.requireYieldsTo(t, d, successor)
	},

	"IfALateClaimRestoredTheTokenOfItsSuccessor": func(t *testing.T, b *bundle) {
		id, successor := b.buryHeadAndClaimSuccessor(t)
		b.clock.Advance(31 * time.Second)
		finishClaim := b.startLateClaim(t)
		require.NoError(t, b.store.Release(t.Context(), b.claimOne(t)))
		d := b.requeueAndClaim(t, id)
		finishClaim()
		b.renewWithFastClock(t, successor)
		b.requireYieldsTo(t, d, successor)
	},

	"IfALateClaimRestoredItsTokenFromBeforeTheRequeue": func(t *testing.T, b *bundle) {
		b.append(t, msgs("e", "k", 2)...)
		d := b.claimOne(t)
		b.clock.Advance(31 * time.Second)
		finishClaim := b.startLateClaim(t)
		require.NoError(t, b.store.Bury(t.Context(), &outbox.Delivery{ID: d.ID}, nil))
		successor := b.claimOne(t)
		b.requeue(t, d.ID)
		finishClaim()
		b.requireYieldsTo(t, d, successor)
	},
}

func (b *bundle) buryHeadAndClaimSuccessor(t *testing.T) (buriedID string, successor *outbox.Delivery) {
	t.Helper()
	b.append(t, msgs("e", "k", 2)...)
	buriedID = b.bury(t, 1)[0]
	return buriedID, b.claimOne(t)
}

func (b *bundle) requeueAndClaim(t *testing.T, id string) *outbox.Delivery {
	t.Helper()
	b.requeue(t, id)
	d := b.claimOne(t)
	require.Equal(t, id, d.ID)
	return d
}

// renewWithFastClock advances b.clock to the last quarter of a lease that has just begun. It then renews d by a clock that
// is ahead by less than the permitted quarter of a lease, but for which that lease has expired.
func (b *bundle) renewWithFastClock(t *testing.T, d *outbox.Delivery) {
	t.Helper()
	ahead := mongostoretest.NewClock(b.clock.Advance(25 * time.Second).Add(7 * time.Second))
	fast, err := outbox.New(b.client, outbox.Config{Database: b.db.Name(), Clock: ahead})
	require.NoError(t, err)
	require.NoError(t, fast.Extend(t.Context(), d, 30*time.Second))
}

// requireYieldsTo checks that d has its token, that Extend ends its lease, and that successor keeps its own.
func (b *bundle) requireYieldsTo(t *testing.T, d, successor *outbox.Delivery) {
	t.Helper()
	hasToken := func() bool {
		n, err := b.deliveries.CountDocuments(t.Context(), kv("_id", d.ID, "token", d.Token))
		require.NoError(t, err)
		return n == 1
	}
	require.True(t, hasToken())
	require.ErrorIs(t, b.store.Extend(t.Context(), d, 30*time.Second), mongostore.ErrLeaseLost)
	require.False(t, hasToken())
	b.complete(t, successor)
}

// startLateClaim starts a Claim of another process, and returns when that has selected a delivery but has not leased it.
// finish lets it continue. The claim must then give its lease back, which restores the token that it has read.
func (b *bundle) startLateClaim(t *testing.T) (finish func()) {
	t.Helper()
	release, await := b.startHeldClaim(t, setsToken)
	return func() {
		release()
		require.Empty(t, await())
	}
}

func setsToken(m *mongotest.Message) bool {
	updates, _ := m.Request.Lookup("updates").ArrayOK()
	values, _ := updates.Values()
	return slices.ContainsFunc(values, func(v bson.RawValue) bool { return !v.Document().Lookup("u", "$set", "token").IsZero() })
}

package outbox_test

import (
	"bytes"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

// These tests replay counterexamples of tests/ordermodel with the queries for a router, which also work on a replica set.
func TestOrderBehindARouter(t *testing.T) { run(t, routerOrderTests) }

var routerOrderTests = tests{
	"BuriedDeliveryDoesNotVouchForEarlierOnes": func(t *testing.T, b *bundle) {
		requireDeadLetterDoesNotVouch(t, b, func() { require.NoError(t, b.store.Bury(t.Context(), &outbox.Delivery{ID: "h:e-2"}, nil)) })
	},

	"MalformedDeliveryDoesNotVouchForEarlierOnes": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "is a variant")
		requireDeadLetterDoesNotVouch(t, b, func() { edit(t, b.deliveries, "h:e-2", kv("$set", kv("attempts", "many"))) })
	},

	"CompletionThatAFailoverCanUndoAdmitsNothing": func(t *testing.T, b *bundle) {
		b.append(t, msgs("e", "k", 2)...)
		first := b.claimOne(t)
		b.abortCompletion(t, first)
		late := b.newSteppedClaim(t)
		late.runUntil(readsPrevious)
		unreplicated := mongotest.NewStaleReads(t, b.client)
		b.complete(t, first)
		unreplicated.FailOver()
		late.setHook(unreplicated.Serve)

		require.False(t, late.runUntil(isUpdate), "e-1 was admitted")
	},

	// The commit point is from before both events, until the claim reads the active deliveries.
	"PredecessorIsSeenThroughAStaleCommitPoint": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "is a variant")
		stale := mongotest.NewStaleReads(t, b.client)
		b.append(t, msgs("e", "k", 2)...)
		waiting := kv("status", "waiting", "waiting_lane", "h:k")
		pending := kv("status", "pending", "active_lane", "h:k", "due_at", b.clock.Now())
		edit(t, b.deliveries, "h:e-0", kv("$set", waiting, "$unset", kv("active_lane", "", "due_at", "")))
		edit(t, b.deliveries, "h:e-1", kv("$set", pending, "$unset", kv("waiting_lane", "")))
		late := b.newSteppedClaim(t)
		late.runUntil(readsPrevious)
		stale.FailOver()
		late.setHook(stale.Serve)
		late.runUntil(readsActive)
		late.setHook(mongotest.Always(mongotest.Pass))

		late.finish()
		require.NotContains(t, idsOf(late.claimed), "h:e-1")
	},

	"RequeuedDeliveryDoesNotReturnToWaiting": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		b.append(t, msgs("e", "k", 4)...)
		first := b.claimOne(t)
		b.abortCompletion(t, first)
		early := b.newSteppedClaim(t)
		early.runUntil(makesWaiting)
		b.complete(t, first)
		dead := b.bury(t, 1)
		b.complete(t, b.claimOne(t))
		late := b.newSteppedClaim(t)
		late.runUntil(setsToken)
		b.requeue(t, dead...)

		requireNoOvertakingWhileStatusChanges(t, early, late, "h:e-3")
	},

	// The former primary shows e-0 as pending, and so not as waiting. The new one shows it as waiting, and so not as active.
	"RequeuedDeliveryIsSeenThroughAFailover": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		b.append(t, msgs("e", "k", 3)...)
		dead := b.bury(t, 1)
		b.complete(t, b.claimOne(t))
		late := b.newSteppedClaim(t)
		late.runUntil(setsToken)
		requeue := b.newSteppedCall(t, func(s *outbox.Store) error {
			_, err := s.Requeue(t.Context(), dead...)
			return err
		})
		requeue.runUntil(readsWaiting)
		late.runUntil(readsWaiting)
		stale := mongotest.NewStaleReads(t, b.client)
		requeue.finish()
		late.runUntil(readsActive)
		stale.FailOver()
		late.setHook(stale.Serve)

		late.finish()
		require.NotContains(t, idsOf(late.claimed), "h:e-2")
	},
}

// A claim that took its own lease for another claim's would block the key until that lease expired.
func TestClaimWhoseLeaseANewPrimaryDoesNotShowYetReturnsTheDelivery(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "is a variant")
	b := newBundle(t)
	b.append(t, msgs("e", "k", 1)...)
	stale := mongotest.NewStaleReads(t, b.client)
	claim := b.newSteppedClaim(t)
	claim.runUntil(readsWaiting)
	stale.FailOver()
	claim.setHook(stale.Serve)

	claim.finish()

	require.Equal(t, []string{"h:e-0"}, idsOf(claim.claimed))
	require.Equal(t, 1, claim.claimed[0].Attempt)
}

// requireDeadLetterDoesNotVouch lets deadLetter finish e-2, or make a claim finish it, while e-1 is unfinished.
func requireDeadLetterDoesNotVouch(t *testing.T, b *bundle, deadLetter func()) {
	b.append(t, msgs("e", "k", 4)...)
	first := b.claimOne(t)
	for range 3 {
		b.abortCompletion(t, first)
	}
	deadLetter()
	early := b.newSteppedClaim(t)
	early.runUntil(readsActive)
	early.runUntil(func(m *mongotest.Message) bool { return bytes.Contains(m.Request, []byte("$inc")) && !setsToken(m) })
	require.Equal(t, "dead", b.status(t, "h:e-2"))
	b.complete(t, first)

	requireNoOvertakingWhileStatusChanges(t, early, b.newSteppedClaim(t), "h:e-3")
}

// requireNoOvertakingWhileStatusChanges lets the early claim, which is blocked, make its delivery waiting and then pending again.
// Each change comes just before the read by which the late claim would have found that delivery.
func requireNoOvertakingWhileStatusChanges(t *testing.T, early, late *steppedCall, lateID string) {
	late.runUntil(readsPrevious)
	late.runUntil(readsActive)
	early.runUntil(readsWaiting)
	late.runUntil(func(m *mongotest.Message) bool { return readsWaiting(m) || isUpdate(m) })
	early.runUntil(setsToken)
	late.finish()
	require.NotContains(t, idsOf(late.claimed), lateID)
	early.finish()
}

// abortCompletion makes the first waiting delivery pending too early, as an aborted transaction with a Complete does.
func (b *bundle) abortCompletion(t *testing.T, d *outbox.Delivery) {
	t.Helper()
	ctx, session := b.begin(t)
	require.NoError(t, b.store.Complete(ctx, &outbox.Delivery{ID: d.ID, Token: d.Token}))
	require.NoError(t, session.AbortTransaction(ctx))
}

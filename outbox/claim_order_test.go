package outbox_test

import (
	"bytes"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

// A claim reads the waiting deliveries of a key and then the active ones. It must see one that goes back to waiting in between.
func TestClaimSeesAPredecessorThatReturnsToWaitingDuringItsRead(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "starts its own server")
	cluster := mongotest.Start(t, mongotest.Options{ReplicaSet: true})
	b := bundleIn(t, cluster.Client(), "order")
	b.server = cluster.Node(0).Server()
	b.setUp(t)
	b.append(t, msgs("e", "k", 3)...)
	first := b.claimOne(t)

	// An aborted completion leaves e-1 pending too early. Another process leases it, and must give it back.
	ctx, session := b.begin(t)
	require.NoError(t, b.store.Complete(ctx, first))
	require.NoError(t, session.AbortTransaction(ctx))
	giveBack, earlyClaim := b.startHeldClaim(t, func(m *mongotest.Message) bool {
		return m.Command == "update" && bytes.Contains(m.Request, []byte("$active_lane"))
	})
	// Without the state of its claim, Complete looks for the first waiting delivery, which is now e-2.
	b.complete(t, &outbox.Delivery{ID: first.ID, Token: first.Token})
	require.Equal(t, "pending", b.status(t, "h:e-2"))
	require.NoError(t, b.store.FlushNotifications(t.Context())) // a notification is an aggregation too

	lease, laterClaim := b.startHeldClaim(t, setsToken)
	awaitPause, resume := b.pauseAggregationAfterFirstRead(t)
	lease()
	awaitPause()
	giveBack()
	eventually(t, func() bool { return b.status(t, "h:e-1") == "waiting" }, "the early claim gives e-1 back")
	resume()

	require.Empty(t, laterClaim(), "e-2 has overtaken e-1")
	require.Empty(t, earlyClaim())
	for _, id := range []string{"h:e-1", "h:e-2"} {
		d := b.claimOne(t)
		require.Equal(t, id, d.ID)
		b.complete(t, d)
	}
}

// With minSnapshotHistoryWindowInSeconds set to 0, the server can discard a snapshot while a claim reads it. Here that happens to
// every read of more than one queue, and to the first read of one.
func TestClaimShortensAReadWhoseSnapshotIsGone(t *testing.T) {
	t.Parallel()
	b := newBundle(t)
	b.append(t, msg("a", "k-a"), msg("b", "k-b"), msg("c", "k-c"), msg("d", ""), msg("e", "k-a"))
	s, proxy := b.proxiedStoreNoRetries(t)
	s.SetOpTimeout(mongotest.Timeout)
	var shortReads atomic.Int64
	proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
		if level, _ := m.Request.Lookup("readConcern", "level").StringValueOK(); level != "snapshot" {
			return mongotest.Pass
		}
		if isLong := !m.Request.Lookup("pipeline", "0", "$match", "waiting_lane", "$in", "1").IsZero(); isLong || shortReads.Add(1) == 1 {
			return mongotest.Reject(mongox.CodeSnapshotTooOld)
		}
		return mongotest.Pass
	})
	claimed, err := s.Claim(t.Context(), outbox.ClaimOptions{Handlers: []string{"h"}})
	require.NoError(t, err)
	require.Equal(t, []string{"h:a", "h:b", "h:c", "h:d"}, idsOf(claimed))
	require.EqualValues(t, 4, shortReads.Load())
}

// Behind a router, a claim could miss a requeued delivery that went back to waiting during its reads.
func TestClaimLeavesABlockedRequeuedDeliveryPending(t *testing.T) {
	t.Parallel()
	b := newBundle(t)
	b.append(t, msgs("e", "k", 2)...)
	first, second := b.bury(t, 1)[0], b.bury(t, 1)[0]
	b.requeue(t, second)
	finishClaim := b.startLateClaim(t)
	b.requeue(t, first)
	finishClaim()
	require.Equal(t, "pending", b.status(t, second))
	for _, id := range []string{first, second} {
		d := b.claimOne(t)
		require.Equal(t, id, d.ID)
		b.complete(t, d)
	}
}

// A standalone server has no snapshot reads. Its deliveries come from a restore, or from its time in a replica set.
func TestClaimWorksOnAStandaloneServer(t *testing.T) {
	t.Parallel()
	source := newBundle(t)
	source.append(t, msgs("e", "k", 2)...)
	client, name := mongotest.Standalone(t).Database(t)
	b := bundleIn(t, client, name)
	_, err := b.events.InsertMany(t.Context(), allDocs(t, source.events))
	require.NoError(t, err)
	_, err = b.deliveries.InsertMany(t.Context(), allDocs(t, source.deliveries))
	require.NoError(t, err)
	require.Equal(t, "h:e-0", b.claimOne(t).ID)
}

// pauseAggregationAfterFirstRead pauses the server's next aggregation before the pipeline of its first $unionWith. All later
// aggregations pause too, until resume is called.
func (b *bundle) pauseAggregationAfterFirstRead(t *testing.T) (awaitPause, resume func()) {
	t.Helper()
	const failPoint = "hangBeforeDocumentSourceCursorLoadBatch"
	run := func(command bson.D) {
		require.NoError(t, b.client.Database("admin").RunCommand(t.Context(), command).Err())
	}
	run(kv("configureFailPoint", failPoint, "mode", kv("skip", 1)))
	awaitPause = func() {
		run(kv("waitForFailPoint", failPoint, "timesEntered", 1, "maxTimeMS", mongotest.Timeout.Milliseconds()))
	}
	return awaitPause, func() { run(kv("configureFailPoint", failPoint, "mode", "off")) }
}

// startHeldClaim starts a Claim of another process, and returns when that is about to send a command that matches isHeld.
// release lets the claim continue, and await returns the IDs that it has claimed.
func (b *bundle) startHeldClaim(t *testing.T, isHeld func(*mongotest.Message) bool) (release func(), await func() []string) {
	t.Helper()
	s, proxy := b.proxiedStoreNoRetries(t)
	s.SetOpTimeout(mongotest.Timeout)
	s.ExpectNoLocks()
	reached, released, ended := make(chan struct{}), make(chan struct{}), make(chan error, 1)
	signal, release := sync.OnceFunc(func() { close(reached) }), sync.OnceFunc(func() { close(released) })
	t.Cleanup(release)
	proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
		if !isHeld(m) {
			return mongotest.Pass
		}
		signal()
		return mongotest.Hold(released)
	})
	var claimed []*outbox.Delivery
	go func() {
		var err error
		claimed, err = s.Claim(t.Context(), outbox.ClaimOptions{Handlers: []string{"h"}})
		ended <- err
	}()
	mongotest.Receive(t, reached)
	return release, func() []string {
		require.NoError(t, mongotest.Receive(t, ended))
		return idsOf(claimed)
	}
}

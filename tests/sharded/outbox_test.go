package sharded_test

import (
	"context"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/event"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

// The subtests share a cluster and set its fail points, so they run one after another.
func TestOutboxShardKeyRules(t *testing.T) {
	t.Parallel()
	f := newOutboxFixture(t, mongotest.StartSharded(t, mongotest.ShardedOptions{Routers: 1}), 1)
	t.Run("OneIDOnTwoShards", f.testNamesakes)
	t.Run("AnUndecidedTransactionBlocksOnlyItsKey", f.testUndecidedTransaction)
	t.Run("APredecessorThatStartsToWaitIsNotOvertaken", f.testPredecessorStartsToWait)
	t.Run("ClaimWorksWithoutTheIndexByKey", f.testClaimWithoutKeyIndex)
	t.Run("AnUndecidedPublishBlocksNoEarlierDelivery", f.testUndecidedPublish)
	t.Run("ASlowReadIsNotTakenForAnUndecidedTransaction", f.testSlowPredecessorRead)
	t.Run("DrainDeliversHealthyWorkDuringAnOutage", f.testDrainDuringOutage)
	t.Run("ASerializedDeliveryNeedsOnlyItsShard", f.testSerializedDuringOutage)
	t.Run("ClaimPostponesDeliveriesWithUnavailableEvents", f.testClaimPostpones)
	t.Run("RunWarnsOfAnOutage", f.testOutageWarning)
}

// A shard that commits a purge late still shows the old delivery when the event is published with another key.
func (f *outboxFixture) testNamesakes(t *testing.T) {
	for shard := range 2 {
		msg := f.message(0, "namesake", f.keyOn(shard))
		require.NoError(t, f.append(t.Context(), msg))
		d, oldKey := outboxClaim(t, f.store, "namesake", 1)[0], f.keyOn(1-shard)
		_, err := f.deliveries().InsertOne(t.Context(), bson.M{"_id": d.ID, "key": oldKey, "status": "dead", "token": "old"})
		require.NoError(t, err)
		bare := &outbox.Delivery{ID: d.ID, Token: d.Token}
		require.NoError(t, f.store.Extend(t.Context(), d, 2*time.Hour))
		require.NoError(t, f.store.Extend(t.Context(), bare, 3*time.Hour))
		require.NoError(t, f.store.Complete(t.Context(), bare))
		require.Equal(t, 1, f.count(t, bson.M{"key": msg.Key, "status": "completed"}))
		require.Equal(t, 1, f.count(t, bson.M{"key": oldKey, "status": "dead"}))
	}
}

// leaveUndecided runs work in a transaction that shard 0 coordinates, and returns once all shards have prepared it.
// The transaction commits when decide is called.
func (f *outboxFixture) leaveUndecided(t *testing.T, work func(context.Context) error) (decide func()) {
	t.Helper()
	const failPoint = "hangBeforeWritingDecision"
	require.NoError(t, f.db.CreateCollection(t.Context(), "orders"))
	coordinator := f.cluster.Shard(0).Client()
	before, err := coordinator.Database("admin").RunCommand(t.Context(), bson.D{{Key: "configureFailPoint", Value: failPoint}, {Key: "mode", Value: "alwaysOn"}}).Raw()
	require.NoError(t, err)
	done := inBackground(func() error {
		return f.store.Transaction(patientContext(t), func(ctx context.Context) error {
			if _, err := mongo.SessionFromContext(ctx).Client().Database(f.db.Name()).Collection("orders").InsertOne(ctx, bson.M{}); err != nil {
				return err
			}
			return work(ctx)
		})
	})
	require.NoError(t, coordinator.Database("admin").RunCommand(t.Context(), bson.D{
		{Key: "waitForFailPoint", Value: failPoint}, {Key: "timesEntered", Value: before.Lookup("count").AsInt64() + 1}, {Key: "maxTimeMS", Value: 60_000},
	}).Err())
	return sync.OnceFunc(func() {
		setFailPoint(t, coordinator, failPoint, "off")
		require.NoError(t, <-done)
	})
}

// appendSecondOfKey returns a due message that is the second of its key on shard 1.
func (f *outboxFixture) appendSecondOfKey(t *testing.T, handler string) outbox.Message {
	t.Helper()
	key := f.keyOn(1)
	second := f.message(1, handler, key)
	require.NoError(t, f.append(t.Context(), f.message(1, handler, key), second))
	require.NoError(t, f.store.Complete(t.Context(), outboxClaim(t, f.store, handler, 1)...))
	return second
}

// The undecided delivery is the only entry of the index of waiting deliveries, so it is next to every queue.
func (f *outboxFixture) testUndecidedPublish(t *testing.T) {
	f = newOutboxFixture(t, f.cluster, "hashed")
	handlers := []string{"a", "m", "z"}
	var due []outbox.Message
	for _, handler := range handlers {
		due = append(due, f.appendSecondOfKey(t, handler))
	}
	late := f.message(1, "m", due[1].Key)
	defer f.leaveUndecided(t, func(ctx context.Context) error { return f.store.Append(ctx, late) })()
	for i, handler := range handlers {
		require.Equal(t, due[i].ID, outboxClaim(t, f.newStore(t), handler, 1)[0].Message.ID)
	}
}

// The undecided transaction completes the predecessor of one delivery. The other key is on the same shard.
func (f *outboxFixture) testUndecidedTransaction(t *testing.T) {
	key := f.keyOn(1)
	blocked := f.message(1, "undecided", key)
	require.NoError(t, f.append(t.Context(), f.message(1, "undecided", key), blocked))
	first := outboxClaim(t, f.store, "undecided", 1)[0]
	free := f.appendSecondOfKey(t, "undecided")
	decide := f.leaveUndecided(t, func(ctx context.Context) error { return f.store.Complete(ctx, first) })
	defer decide()

	s := f.newStore(t)
	require.Equal(t, free.ID, outboxClaim(t, s, "undecided", 1)[0].Message.ID)
	require.Equal(t, 1, f.count(t, bson.M{"event_id": blocked.ID, "status": "pending"}), "the check waits for the decision")
	decide()
	ds, err := s.Claim(t.Context(), outbox.ClaimOptions{Handlers: []string{"undecided"}})
	require.NoError(t, err)
	require.Len(t, ds, 1, "a delivery that was blocked is due")
	require.Equal(t, blocked.ID, ds[0].Message.ID)
	require.Equal(t, 1, ds[0].Attempt)
}

func (f *outboxFixture) testClaimWithoutKeyIndex(t *testing.T) {
	f = newOutboxFixture(t, f.cluster, "hashed")
	msg := f.appendSecondOfKey(t, "unindexed")
	require.NoError(t, f.deliveries().Indexes().DropOne(t.Context(), "by_key"))
	require.Equal(t, msg.ID, outboxClaim(t, f.store, "unindexed", 1)[0].Message.ID)
}

// Each read takes longer than a claim waits for an undecided transaction.
func (f *outboxFixture) testSlowPredecessorRead(t *testing.T) {
	msg := f.appendSecondOfKey(t, "slow")
	s := f.newStore(t, options.Client().SetMonitor(&event.CommandMonitor{Started: func(_ context.Context, e *event.CommandStartedEvent) {
		if !e.Command.Lookup("filter", "sequence", "$lt").IsZero() {
			time.Sleep(time.Second)
		}
	}}))
	bus := newOutboxRecorder(t, s, "slow")
	bus.start(t)
	bus.awaitFirstAttempts(t, msg)
}

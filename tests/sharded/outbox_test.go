package sharded_test

import (
	"context"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

// The subtests share a cluster and set its fail points, so they run one after another.
func TestOutboxShardKeyRules(t *testing.T) {
	t.Parallel()
	f := newOutboxFixture(t, mongotest.StartSharded(t, mongotest.ShardedOptions{Routers: 1}), 1)
	t.Run("OneIDOnTwoShards", f.testNamesakes)
	t.Run("TheMajorityIsAwaitedOnTheDeliverysShard", f.testBarrier)
	t.Run("AnUndecidedTransactionBlocksOnlyItsKey", f.testUndecidedTransaction)
	t.Run("APredecessorThatStartsToWaitIsNotOvertaken", f.testPredecessorStartsToWait)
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

// The shard applies every update but confirms none, so only a wait on that shard shows that the outcome is unknown.
func (f *outboxFixture) testBarrier(t *testing.T) {
	for shard := range 2 {
		require.NoError(t, f.append(t.Context(), f.message(0, "barrier", f.keyOn(shard))))
		s := f.newStore(t, options.Client().SetRetryWrites(false))
		d := outboxClaim(t, s, "barrier", 1)[0]
		restore := mongotest.FailCommand(t, f.cluster.Shard(shard).Client(), mongotest.FailPoint{
			Commands: []string{"update"}, Namespace: f.db.Name() + ".outbox_deliveries", Internal: true,
			WriteConcernError: bson.D{{Key: "code", Value: 64}, {Key: "errmsg", Value: "waiting for replication timed out"}},
		})
		require.ErrorIs(t, s.Complete(t.Context(), d), mongostore.ErrUnknownOutcome)
		restore()
		require.NoError(t, s.Complete(t.Context(), d))
	}
}

func (f *outboxFixture) testUndecidedTransaction(t *testing.T) {
	mongotest.SkipIfShort(t, "waits for reads to time out")
	blocked, free := f.message(1, "undecided", f.keyOn(1)), f.message(0, "undecided", f.keyOn(0))
	require.NoError(t, f.append(t.Context(), blocked, free))
	require.NoError(t, f.db.CreateCollection(t.Context(), "orders"))
	coordinator := f.cluster.Shard(0).Client().Database("admin")
	setFailPoint := func(mode string) {
		require.NoError(t, coordinator.RunCommand(t.Context(), bson.D{{Key: "configureFailPoint", Value: "hangBeforeWritingDecision"}, {Key: "mode", Value: mode}}).Err())
	}
	setFailPoint("alwaysOn")
	decide := sync.OnceFunc(func() { setFailPoint("off") })
	defer decide()
	late, done := f.message(1, "undecided", blocked.Key), make(chan error, 1)
	go func() {
		done <- f.store.Transaction(t.Context(), func(ctx context.Context) error {
			if _, err := mongo.SessionFromContext(ctx).Client().Database(f.db.Name()).Collection("orders").InsertOne(ctx, bson.M{}); err != nil {
				return err
			}
			return f.store.Append(ctx, late)
		})
	}()
	require.NoError(t, coordinator.RunCommand(t.Context(), bson.D{
		{Key: "waitForFailPoint", Value: "hangBeforeWritingDecision"}, {Key: "timesEntered", Value: 1}, {Key: "maxTimeMS", Value: 60_000},
	}).Err())

	require.Equal(t, free.ID, outboxClaim(t, f.newStore(t), "undecided", 1)[0].Message.ID)
	decide()
	require.NoError(t, <-done)
	d := outboxClaim(t, f.store, "undecided", 1)[0]
	require.Equal(t, blocked.ID, d.Message.ID)
	require.Equal(t, 1, d.Attempt)
}

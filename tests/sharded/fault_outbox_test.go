package sharded_test

import (
	"context"
	"fmt"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

// outboxFixture is a sharded outbox on a cluster of two shards. Shard 0 is the primary shard.
type outboxFixture struct {
	cluster *mongotest.ShardedCluster
	db      *mongo.Database
	store   *outbox.Store

	unusedIDs, unusedKeys [2][]string // by shard; an ID places an event, and a key places deliveries and a counter
}

func newOutboxFixture(t *testing.T, cluster *mongotest.ShardedCluster, deliveriesKey any) *outboxFixture {
	t.Helper()
	name := cluster.Database(0)
	f := &outboxFixture{cluster: cluster, db: cluster.Router(0).Client().Database(name)}
	cluster.ShardCollection(name, "outbox_events", bson.D{{Key: "_id", Value: "hashed"}})
	cluster.ShardCollection(name, "outbox_keys", bson.D{{Key: "_id", Value: "hashed"}})
	cluster.ShardCollection(name, "outbox_deliveries", bson.D{{Key: "key", Value: deliveriesKey}})
	if deliveriesKey != "hashed" {
		cluster.Distribute(name, "outbox_deliveries", "m")
	}
	f.store = f.newStore(t)
	require.NoError(t, f.store.Setup(t.Context()))
	for shard := range 2 {
		f.unusedIDs[shard] = cluster.ValuesOn(name, "outbox_events", shard, 300)
		f.unusedKeys[shard] = cluster.ValuesOn(name, "outbox_deliveries", shard, 40)
	}
	return f
}

func (f *outboxFixture) newStore(t *testing.T, opts ...*options.ClientOptions) *outbox.Store {
	t.Helper()
	s, err := outbox.New(mongotest.Connect(t, f.cluster.Router(0).URI(), opts...), outbox.Config{Database: f.db.Name()})
	require.NoError(t, err)
	return s
}

func (f *outboxFixture) deliveries() *mongo.Collection { return f.db.Collection("outbox_deliveries") }

func (f *outboxFixture) keyOn(shard int) (key string) {
	key, f.unusedKeys[shard] = f.unusedKeys[shard][0], f.unusedKeys[shard][1:]
	return key
}

// message returns a new message whose event is stored on the given shard.
func (f *outboxFixture) message(eventShard int, handler, key string) outbox.Message {
	id := f.unusedIDs[eventShard][0]
	f.unusedIDs[eventShard] = f.unusedIDs[eventShard][1:]
	return outbox.Message{ID: id, Type: "noted", Key: key, Payload: outboxNote{}, Handlers: []string{handler}}
}

type outboxNote struct{}

func (outboxNote) EventType() string { return "noted" }

func (f *outboxFixture) append(ctx context.Context, msgs ...outbox.Message) error {
	return f.store.Transaction(ctx, func(ctx context.Context) error { return f.store.Append(ctx, msgs...) })
}

func (f *outboxFixture) count(t *testing.T, filter bson.M) int {
	t.Helper()
	n, err := f.deliveries().CountDocuments(t.Context(), filter)
	require.NoError(t, err)
	return int(n)
}

// outboxClaim claims until it has n deliveries of the handler.
func outboxClaim(t *testing.T, s *outbox.Store, handler string, n int) (all []*outbox.Delivery) {
	t.Helper()
	await(t, "the deliveries are claimed", func() bool {
		ds, err := s.Claim(t.Context(), outbox.ClaimOptions{Handlers: []string{handler}, Limit: 100, LeaseFor: time.Hour})
		require.NoError(t, err)
		all = append(all, ds...)
		return len(all) >= n
	})
	require.Len(t, all, n)
	return all
}

// appendWithLateCommit appends msg in the background, and returns once the other shard has committed while the
// given one has not.
func (f *outboxFixture) appendWithLateCommit(t *testing.T, lateShard int, msg outbox.Message, committedIn string, committed bson.M) {
	t.Helper()
	mongotest.FailCommand(t, mongotest.Connect(t, f.cluster.Shard(lateShard).URI()), mongotest.FailPoint{
		Commands: []string{"commitTransaction"}, Times: 1, Internal: true, Block: 1500 * time.Millisecond,
	})
	done := make(chan error, 1)
	coordinator := f.message(1-lateShard, "other", "") // the first shard coordinates, and its own commit bypasses the fail point
	s := f.newStore(t)                                 // with one store, later appends to the key would wait for their turn
	go func() {
		done <- s.Transaction(context.WithoutCancel(t.Context()), func(ctx context.Context) error { return s.Append(ctx, coordinator, msg) })
	}()
	t.Cleanup(func() { require.NoError(t, <-done) })
	await(t, "one shard has committed", func() bool { return f.db.Collection(committedIn).FindOne(t.Context(), committed).Err() == nil })
}

// The subtests share a cluster and set its fail points, so they run one after another.
func TestOutboxAcrossShards(t *testing.T) {
	t.Parallel()
	f := newOutboxFixture(t, mongotest.StartSharded(t, mongotest.ShardedOptions{Routers: 1}), "hashed")
	t.Run("AnEventThatCommitsLateIsNotDeadLettered", f.testLateEvent)
	t.Run("ADeliveryThatCommitsLateIsNotOvertaken", f.testLateDelivery)
	t.Run("ADeadLetterDoesNotHideALateCommit", f.testLateDeliveryBeforeADeadLetter)
	t.Run("ReadingAQueueCostsTheSameAtAnyLength", f.testQueueCost)
	t.Run("NoUpdateIsBroadcast", f.testNoBroadcast)
	t.Run("AChunkMovesDuringComplete", f.testMoveDuringComplete)
	t.Run("TheWalkFindsEveryStalledKey", f.testWalk)
}

func (f *outboxFixture) testLateEvent(t *testing.T) {
	msg := f.message(1, "late-event", f.keyOn(0))
	f.appendWithLateCommit(t, 1, msg, "outbox_deliveries", bson.M{"key": msg.Key})
	var listing sync.WaitGroup
	var page *outbox.Page
	var listErr error
	listing.Go(func() { page, listErr = f.store.List(t.Context(), outbox.ListOptions{Key: msg.Key}) })
	ds, err := f.store.Claim(t.Context(), outbox.ClaimOptions{Handlers: msg.Handlers})
	listing.Wait()
	require.NoError(t, err)
	require.Len(t, ds, 1)
	require.NoError(t, listErr)
	require.Empty(t, page.Items[0].LastError)
}

// The second transaction needs only the key's counter, so it can commit before the first has on every shard.
func (f *outboxFixture) testLateDelivery(t *testing.T) {
	key := f.keyOn(1)
	f.cluster.MoveChunkOf(f.db.Name(), "outbox_keys", key, 0)
	first, second := f.message(0, "late-delivery", key), f.message(0, "late-delivery", key)
	f.appendWithLateCommit(t, 1, first, "outbox_keys", bson.M{"_id": key})
	require.NoError(t, f.append(t.Context(), second))
	require.Equal(t, first.ID, outboxClaim(t, f.store, "late-delivery", 1)[0].Message.ID)
}

func (f *outboxFixture) testQueueCost(t *testing.T) {
	s, key := f.newStore(t), f.keyOn(1)
	var msgs []outbox.Message
	for i := range 500 {
		msgs = append(msgs, outbox.Message{ID: "long-" + strconv.Itoa(i), Type: "noted", Key: key, Payload: i, Handlers: []string{"long"}})
	}
	require.NoError(t, f.append(t.Context(), msgs...))
	require.NoError(t, s.Complete(t.Context(), outboxClaim(t, s, "long", 1)...)) // the first claim also walks all queues

	examined := f.profile(t, 1)
	d := outboxClaim(t, s, "long", 1)[0]
	otherShard := f.profile(t, 0)
	require.NoError(t, s.Complete(t.Context(), &outbox.Delivery{ID: d.ID, Token: d.Token}))
	require.LessOrEqual(t, len(otherShard()), 1, "only the search by ID reaches the other shard")
	require.NoError(t, s.Transaction(t.Context(), func(ctx context.Context) error {
		return s.Append(ctx, f.message(0, "long", key), f.message(0, "long", f.keyOn(1)))
	}))
	commands := examined()
	require.NotEmpty(t, commands)
	for _, c := range commands {
		keys, _ := c.Lookup("keysExamined").AsInt64OK()
		docs, _ := c.Lookup("docsExamined").AsInt64OK()
		require.LessOrEqual(t, max(keys, docs), int64(20), "%s", c)
	}
}

// profile records a shard's operations on the deliveries until stop is called.
func (f *outboxFixture) profile(t *testing.T, shard int) (stop func() []bson.Raw) {
	t.Helper()
	db := mongotest.Connect(t, f.cluster.Shard(shard).URI()).Database(f.db.Name())
	require.NoError(t, db.RunCommand(t.Context(), bson.M{"profile": 2}).Err())
	return func() (operations []bson.Raw) {
		require.NoError(t, db.RunCommand(t.Context(), bson.M{"profile": 0}).Err())
		cursor, err := db.Collection("system.profile").Find(t.Context(), bson.M{"ns": f.db.Name() + ".outbox_deliveries"})
		require.NoError(t, err)
		require.NoError(t, cursor.All(t.Context(), &operations))
		return operations
	}
}

// A router sends an updateMany to every shard without checking who owns a document.
func (f *outboxFixture) testNoBroadcast(t *testing.T) {
	var sent mongotest.Commands
	s, ctx := f.newStore(t, options.Client().SetMonitor(sent.Monitor())), t.Context()
	a, b := f.keyOn(0), f.keyOn(1)
	for _, key := range []string{a, b, "", a, b} {
		require.NoError(t, f.append(ctx, f.message(0, "routed", key)))
	}
	var ids []string
	for _, d := range outboxClaim(t, s, "routed", 3) {
		bare := &outbox.Delivery{ID: d.ID, Token: d.Token}
		require.NoError(t, s.Extend(ctx, bare, 2*time.Hour))
		require.NoError(t, s.Retry(ctx, bare, 0, nil))
		require.NoError(t, s.Bury(ctx, &outbox.Delivery{ID: d.ID}, nil))
		ids = append(ids, d.ID)
	}
	requeued, err := s.Requeue(ctx, ids[1:]...)
	require.NoError(t, err)
	require.Equal(t, 2, requeued)
	for _, c := range sent.Commands() {
		list, _ := c.Body.Lookup("updates").ArrayOK()
		statements, _ := list.Values()
		for _, statement := range statements {
			multi, _ := statement.Document().Lookup("multi").BooleanOK()
			require.False(t, multi, "%s", statement)
			require.NotZero(t, statement.Document().Lookup("q", "key").Type, "%s", statement)
		}
	}
}

// The update reaches the recipient before the chunk does, and the donor after the chunk has left.
func (f *outboxFixture) testMoveDuringComplete(t *testing.T) {
	staying, moving := f.keyOn(0), f.keyOn(1)
	for _, key := range []string{staying, moving, staying, moving} {
		require.NoError(t, f.append(t.Context(), f.message(0, "moved", key)))
	}
	s := f.newStore(t, options.Client().SetAppName("moved"))
	heads := outboxClaim(t, s, "moved", 2)
	_, err := f.deliveries().UpdateMany(t.Context(), bson.M{"handler": "moved"}, bson.M{"$unset": bson.M{"suspect_since": ""}})
	require.NoError(t, err)
	donor := mongotest.Connect(t, f.cluster.Shard(1).URI())
	mongotest.FailCommand(t, donor, mongotest.FailPoint{Commands: []string{"update"}, AppName: "moved", Times: 1, Internal: true, Block: 3 * time.Second})
	done := make(chan error, 1)
	go func() { done <- s.Complete(t.Context(), heads...) }()
	await(t, "the other shard has applied the update", func() bool {
		return f.count(t, bson.M{"key": staying, "status": "waiting"}) == 0
	})
	f.cluster.MoveChunkOf(f.db.Name(), "outbox_deliveries", moving, 0)
	require.NoError(t, <-done)
	require.Equal(t, 2, f.count(t, bson.M{"handler": "moved", "status": "completed"}))
	require.Equal(t, 2, f.count(t, bson.M{"handler": "moved", "status": "pending"}))
}

func (f *outboxFixture) testWalk(t *testing.T) {
	var docs []any
	for i := range 1200 {
		key := fmt.Sprintf("stalled-%d", i)
		docs = append(docs, bson.M{
			"_id": "stalled:" + key, "event_id": key, "type": "noted", "handler": "stalled", "key": key, "sequence": int64(2),
			"status": "waiting", "waiting_lane": "stalled:" + key, "available_at": time.Now(), "attempts": int64(0),
		})
	}
	_, err := f.deliveries().InsertMany(t.Context(), docs, options.InsertMany().SetOrdered(false))
	require.NoError(t, err)
	s := f.newStore(t)
	await(t, "no key is stalled", func() bool {
		_, err := s.Claim(t.Context(), outbox.ClaimOptions{Handlers: []string{"nobody"}})
		require.NoError(t, err)
		time.Sleep(200 * time.Millisecond) // the walk advances only once a second
		return f.count(t, bson.M{"handler": "stalled", "status": "waiting"}) == 0
	})
}

package faults_test

import (
	"math"
	"math/rand/v2"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongod"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// The primary shard holds the unsharded collections of all workloads.
const primaryShard, otherShard = 0, 1

const outboxDatabase = "outbox"

var executionDatabases = []string{"executions", "relay", historyDatabase}

type shardedCollection struct{ db, name, key string }

// shardedCollections are all collections that the stores shard, starting with that of the history.
var shardedCollections = []shardedCollection{
	{historyDatabase, "executions", "_id"},
	{"executions", "executions", "_id"},
	{"relay", "executions", "_id"},
	{outboxDatabase, "outbox_deliveries", "key"},
	{outboxDatabase, "outbox_events", "_id"},
	{outboxDatabase, "outbox_keys", "_id"},
}

// shardedRun is a private sharded cluster on which the workloads and a history are running.
type shardedRun struct {
	cluster        *mongotest.ShardedCluster
	client         *mongo.Client // used for setup and checks
	workloads      *workloads
	history        *recording
	historyBatches *batchCoverage
	rnd            *rand.Rand
	began          time.Time
}

func startShardedRun(t *testing.T, s shardedScenario) *shardedRun {
	t.Helper()
	seed, cluster := mongotest.Seed(t), mongotest.StartSharded(t, s.cluster)
	r := &shardedRun{
		cluster: cluster, client: cluster.Client(longSelectionTimeout),
		historyBatches: &batchCoverage{database: historyDatabase}, rnd: rand.New(rand.NewPCG(seed, 1000)),
	}
	for _, db := range append(executionDatabases, outboxDatabase) {
		require.NoError(t, mongod.CreateDatabase(t.Context(), r.client, db, mongod.ShardName(primaryShard)))
	}
	if !s.startsUnsharded {
		r.shardStores(t)
	}
	record := &faultRecord{Kind: s.kind, Fault: s.fault + "; histories", Topology: "sharded cluster", Shared: true}
	r.history = startRecording(t, r.client, seed, record, untilStopped, r.historyBatches, r.newClients(r.historyBatches)...)
	shardsWithData := []int{primaryShard, otherShard}
	if s.startsUnsharded {
		shardsWithData = shardsWithData[:1]
	}
	// The history clients have short timeouts, so on a slow machine they may commit only before the load starts.
	r.awaitDocuments(t, shardedCollections[:1], shardsWithData...)
	batches := &batchCoverage{database: "executions"}
	r.workloads = workloadConfig{
		fault: s.fault, kind: s.kind, topology: "sharded cluster", seed: seed, committers: 64, commitSlots: 512, workersPerRole: 4, transactions: true,
		checkClient: r.client, client: roundRobin(r.newClients(batches)...), batches: batches,
		seqBlocks: map[string]int{"executions": seqBlock, "relay": s.relaySeqBlock},
	}.start(t)
	version := serverVersion(t, r.client)
	for _, record := range append(r.workloads.records, record) {
		record.Version = version
	}
	r.began = time.Now()
	r.awaitDocuments(t, shardedCollections, shardsWithData...)
	return r
}

// newClients returns two clients, each of which uses both routers.
func (r *shardedRun) newClients(batches *batchCoverage) []*mongo.Client {
	return []*mongo.Client{r.cluster.Client(shortSelectionTimeout, batches.monitor()), r.cluster.Client(shortSelectionTimeout, batches.monitor())}
}

func serverVersion(t *testing.T, client *mongo.Client) string {
	t.Helper()
	var info struct{ Version string }
	require.NoError(t, client.Database("admin").RunCommand(t.Context(), bson.D{{Key: "buildInfo", Value: 1}}).Decode(&info))
	return info.Version
}

func (r *shardedRun) isTimeUp(t *testing.T) bool { return time.Since(r.began) >= faultDuration(t) }

// addFaults adds to the published number of faults. Each chunk move, kill, step-down and newly sharded collection counts as one.
func (r *shardedRun) addFaults(n int64) {
	r.workloads.addFaults(n)
	r.history.record.Injected += n
}

// shardStores calls Shard on all stores at once, and gives each shard half of every collection.
func (r *shardedRun) shardStores(t *testing.T) {
	t.Helper()
	var calls sync.WaitGroup
	for _, db := range executionDatabases {
		store := newExecutionStore(t, r.client, db)
		calls.Go(func() { assert.NoError(t, store.Shard(t.Context(), mongostore.ShardOptions{}), db) })
	}
	events := newOutboxStore(t, r.client, outboxDatabase)
	calls.Go(func() { assert.NoError(t, events.Shard(t.Context())) })
	calls.Wait()
	for _, c := range shardedCollections {
		retryMigration(t, func() error { return mongod.Distribute(t.Context(), r.client, c.db+"."+c.name) })
	}
	for _, c := range shardedCollections {
		calls.Go(func() { r.splitChunks(t, c.db+"."+c.name, c.key) })
	}
	calls.Wait()
}

// moveChunks moves a random chunk of each collection in turn, until the time is up and each has had a turn.
func (r *shardedRun) moveChunks(t *testing.T) (moved int64) {
	t.Helper()
	for n := 0; (n < len(shardedCollections) || !r.isTimeUp(t)) && !t.Failed(); n++ {
		c := shardedCollections[n%len(shardedCollections)]
		retryMigration(t, func() error { return r.cluster.MoveRandomChunk(c.db, c.name) })
		moved++
	}
	t.Logf("%d chunks moved", moved)
	return moved
}

// splitChunks makes so many chunks that random moves rarely leave a shard without one.
func (r *shardedRun) splitChunks(t *testing.T, ns, key string) {
	t.Helper()
	const splits = 4
	for i := int64(1 - splits); i < splits; i += 2 { // odd multiples avoid the existing bounds
		split := bson.D{{Key: "split", Value: ns}, {Key: "middle", Value: bson.D{{Key: key, Value: i * (math.MaxInt64 / splits)}}}}
		retryMigration(t, func() error { return r.client.Database("admin").RunCommand(t.Context(), split).Err() })
	}
}

// retryMigration repeats a change of chunks, which fails if it cannot get its locks in time.
func retryMigration(t *testing.T, change func() error) {
	t.Helper()
	for began := time.Now(); ; time.Sleep(100 * time.Millisecond) {
		err := change()
		if err == nil {
			return
		}
		if !assert.Less(t, time.Since(began), retryTimeout, "%v", err) {
			return
		}
		t.Logf("retrying: %v", err)
	}
}

// awaitDocuments waits until each of the shards holds documents of each collection. Moves delete their old
// copies before they return, so these are not orphans.
func (r *shardedRun) awaitDocuments(t *testing.T, collections []shardedCollection, shards ...int) {
	t.Helper()
	for _, shard := range shards {
		direct := r.cluster.Shard(shard).Client(longSelectionTimeout)
		for _, c := range collections {
			coll := direct.Database(c.db).Collection(c.name)
			hasDocument := func() bool { return coll.FindOne(t.Context(), bson.D{}).Err() == nil }
			require.Eventually(t, hasDocument, retryTimeout, 10*time.Millisecond, "shard %d has no document of %s.%s", shard, c.db, c.name)
		}
	}
}

// finish stops and checks the workloads and the history, and reports their records.
func (r *shardedRun) finish(t *testing.T) {
	t.Helper()
	t.Logf("the workloads ran for %s", time.Since(r.began).Round(time.Second))
	var checks concurrentSubtests
	defer checks.Wait()
	checks.run(t, "history", func(t *testing.T) {
		r.history.stop()
		r.history.check(t, r.history.directStore, r.history.db)
		r.historyBatches.check(t)
		reportAndCheck(t, r.history.record)
	})
	r.workloads.finish(t)
}

package faults_test

import (
	"os"
	"testing"
	"time"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// envShardedFaults enables the scenarios of TestShardedCluster, which are too slow for make test/faults.
const envShardedFaults = "MONGOSTORE_TEST_SHARDED_FAULTS"

// shardedScenario is one kind of fault on a cluster of two shards and two routers.
type shardedScenario struct {
	name, kind, fault string
	cluster           mongotest.ShardedOptions
	startsUnsharded   bool
	relaySeqBlock     int // the commit workload always uses SeqBlock, and the history clients never do
	inject            func(r *shardedRun, t *testing.T)
}

// A transaction whose router died holds its locks until the shard aborts it, by default after a minute.
var shortTransactions = []string{"--setParameter", "transactionLifetimeLimitSeconds=5"}

// A migration must wait for the open transactions on its collection, and by default gives up after 500 ms.
var patientMigrations = []string{"--setParameter", "migrationLockAcquisitionMaxWaitMS=5000"}

var shardedScenarios = []shardedScenario{
	{
		name: "ChunkMigration", kind: "chunk-migration", fault: "continuous chunk migration",
		cluster: mongotest.ShardedOptions{ShardArgs: patientMigrations}, relaySeqBlock: seqBlock, inject: (*shardedRun).migrateChunks,
	},
	{
		name: "ShardKilled", kind: "shard-kill", fault: "SIGKILL of a shard's only member",
		inject: (*shardedRun).killShards,
	},
	{
		name: "ShardFailover", kind: shardFailover, fault: "SIGKILL and step-down of a shard's primary",
		cluster: mongotest.ShardedOptions{Members: 3}, relaySeqBlock: seqBlock, inject: (*shardedRun).failOverShards,
	},
	{
		name: "RouterKilled", kind: "router-kill", fault: "SIGKILL of a router",
		cluster: mongotest.ShardedOptions{ShardArgs: shortTransactions}, inject: (*shardedRun).killRouters,
	},
	{
		name: "LiveSharding", kind: "live-sharding", fault: "sharding of collections in use",
		cluster: mongotest.ShardedOptions{ShardArgs: patientMigrations}, startsUnsharded: true,
		relaySeqBlock: seqBlock, inject: (*shardedRun).shardLiveStores,
	},
}

const (
	seqBlock      = 1000
	shardFailover = "shard-failover"
)

// TestShardedCluster runs all workloads and a history under each scenario. The scenarios run one at a time,
// because each keeps two cores busy.
func TestShardedCluster(t *testing.T) {
	if os.Getenv(envShardedFaults) == "" {
		return
	}
	for _, scenario := range shardedScenarios {
		t.Run(scenario.name, func(t *testing.T) {
			r := startShardedRun(t, scenario)
			scenario.inject(r, t)
			r.finish(t)
		})
	}
}

func (r *shardedRun) migrateChunks(t *testing.T) {
	r.addFaults(r.moveChunks(t))
}

// shardLiveStores lets the unsharded collections fill, shards them, and moves their chunks.
func (r *shardedRun) shardLiveStores(t *testing.T) {
	time.Sleep(faultDuration(t) / 4)
	r.shardStores(t)
	r.awaitDocuments(t, shardedCollections, primaryShard, otherShard)
	r.addFaults(int64(len(shardedCollections)))
	r.moveChunks(t)
}

func (r *shardedRun) killShards(t *testing.T) {
	r.repeatFault(t, func(shard int) {
		node := r.cluster.Shard(shard).Node(0)
		node.Kill()
		randomPause(r.rnd)
		node.Restart()
	})
}

// failOverShards kills the primary of each shard, then steps down the primary of each, and so on.
func (r *shardedRun) failOverShards(t *testing.T) {
	faults := []func(*mongotest.Node) func(){killOrStepDown(t), killOrStepDown(t)}
	r.repeatFault(t, func(i int) {
		shard := r.cluster.Shard(i)
		done := r.history.beginFailover()
		restore := faults[i](shard.Primary())
		shard.Primary()
		randomPause(r.rnd)
		restore()
		waitAllHealthy(t, shard)
		done()
	})
}

func (r *shardedRun) killRouters(t *testing.T) {
	r.repeatFault(t, func(i int) {
		router := r.cluster.Router(i)
		router.Kill()
		randomPause(r.rnd)
		router.Restart()
	})
}

// repeatFault injects a fault into shard or router 1 and 0 in turn, until the time is up and each has had one.
func (r *shardedRun) repeatFault(t *testing.T, inject func(target int)) {
	const recovery = 4 * time.Second // calls that wait for a timeout must end, or the next fault hits an idle cluster
	for n := 0; (n < 2 || !r.isTimeUp(t)) && !t.Failed(); n++ {
		inject(1 - n%2)
		r.addFaults(1)
		time.Sleep(recovery)
		randomPause(r.rnd)
	}
}

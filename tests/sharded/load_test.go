package sharded_test

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// The test runs one workload on 1, 2 and 4 shards. With -v it prints the counts that docs/benchmarks.md#load-per-shard publishes.
// Those depend on the machine's speed, so the test checks their causes: targeted polls, and few counter writes.
func TestLoadPerShard(t *testing.T) {
	t.Parallel()
	layouts := []loadLayout{
		{name: "hashed"},
		{name: "hashed, SeqBlock", seqBlock: 1000},
		{name: "ranges, SeqBlock", seqBlock: 1000, splitAt: []string{"4", "8", "c"}},
	}
	for _, shards := range mongotest.Scale(t, []int{1, 2, 4}, []int{4}) {
		t.Run(fmt.Sprint(shards), func(t *testing.T) {
			cluster := mongotest.StartSharded(t, mongotest.ShardedOptions{Shards: shards, Routers: 1})
			for _, layout := range mongotest.Scale(t, layouts, layouts[2:]) {
				t.Run(layout.name, func(t *testing.T) { measureLoad(t, cluster, shards, layout) })
			}
		})
	}
}

type loadLayout struct {
	name     string
	seqBlock int
	splitAt  []string // one range for each process; nil for a hashed key
}

const loadProcesses, loadWriters, loadRounds = 4, 4, 8

// measureLoad logs the highest count of any shard and the sum over all shards, per 1,000 steps.
func measureLoad(t *testing.T, cluster *mongotest.ShardedCluster, shards int, layout loadLayout) {
	executions := mongotest.Scale(t, 512, 128)
	c := &executionsCluster{ShardedCluster: cluster, t: t, db: cluster.Database(0)}
	w := startLoadWorkload(t, c, layout)
	w.run(t, executions, 0, 1) // creates the executions and the counter
	w.sent.Reset()
	before := readShardLoads(t, cluster, shards)
	w.run(t, executions, 1, 1+loadRounds)

	scale := 1000 / float64(executions*loadRounds)
	var busiest, total shardLoad
	for i, after := range readShardLoads(t, cluster, shards) {
		l := after.combine(before[i], func(a, b float64) float64 { return (a - b) * scale })
		busiest = busiest.combine(l, func(a, b float64) float64 { return max(a, b) })
		total = total.combine(l, func(a, b float64) float64 { return a + b })
		require.GreaterOrEqual(t, l.documents, 1000/float64(shards), "shard %d lacks its share", i)
	}
	polls, counters, bell := w.sharedCommands()
	// The capacity model of the docs takes these counts from four shards. Its `primary` is the counter writes plus the bell commands, and its
	// `own` is the operations of all shards, minus `primary` and four times the polls. With ranges, a poll reaches one shard, so it is `own`.
	t.Logf("busiest shard: %.0f; all shards: %.0f; sent: %.0f polls, %.1f counter writes, %.0f bell commands",
		busiest, total, float64(len(polls))*scale, counters*scale, bell*scale)
	if layout.seqBlock > 0 {
		require.LessOrEqual(t, counters*scale, 10.0)
	}
	if layout.splitAt != nil {
		requireEachPollReachesOneShard(t, cluster.Client().Database(c.db), polls)
	}
}

func requireEachPollReachesOneShard(t *testing.T, db *mongo.Database, polls []bson.Raw) {
	polls = slices.DeleteFunc(polls, func(poll bson.Raw) bool { return poll.Lookup("sort", "due_at").IsZero() })
	require.NotEmpty(t, polls)
	for _, poll := range polls[:min(len(polls), 50)] {
		require.True(t, mongotest.Explain(t, db, poll).Stages["SINGLE_SHARD"], "%s", poll)
	}
}

// loadWorkload is four processes, each with four writers and a relay with default settings.
type loadWorkload struct {
	stores    []*mongostore.Store
	sent      *mongotest.Commands
	delivered chan struct{}
}

func startLoadWorkload(t *testing.T, c *executionsCluster, layout loadLayout) *loadWorkload {
	w := &loadWorkload{sent: &mongotest.Commands{IncludeNotifier: true}, delivered: make(chan struct{}, 1<<16)}
	require.NoError(t, c.open().Shard(patientContext(t), mongostore.ShardOptions{SplitAt: layout.splitAt}))
	bounds := slices.Concat([]string{""}, layout.splitAt, []string{""})
	for i := range loadProcesses {
		store := c.openOn(c.Client(options.Client().SetMonitor(w.sent.Monitor())), mongostore.Config{SeqBlock: layout.seqBlock})
		var cfg mongostore.RelayConfig
		if layout.splitAt != nil {
			cfg.IDRange = mongostore.IDRange{From: bounds[i], To: bounds[i+1]}
		}
		runRelay(t, store, cfg, func(context.Context, mongostore.OutboxEntry) error {
			w.delivered <- struct{}{}
			return nil
		})
		w.stores = append(w.stores, store)
	}
	return w
}

// run takes one step per round in each execution, and waits for the deliveries. A step loads the execution and
// commits an event. The processes take turns on an execution.
func (w *loadWorkload) run(t *testing.T, executions, fromRound, toRound int) {
	var wg sync.WaitGroup
	for writer := range loadProcesses * loadWriters {
		wg.Go(func() {
			for round := fromRound; round < toRound; round++ {
				for i := writer; i < executions; i += loadProcesses * loadWriters {
					id := fmt.Sprintf("%x-%d", (i+i/16*5)%16, i) // each writer visits the ranges in turn
					_, err := w.stores[(writer+round)%loadProcesses].Update(patientContext(t), id, &execution{}, mongostore.UpdateOptions{Create: true},
						func(ch *mongostore.Changes) error {
							ch.Emits = []mongostore.Emit{{Event: round}}
							return nil
						})
					assert.NoError(t, err)
				}
			}
		})
	}
	wg.Wait()
	for range executions * (toRound - fromRound) {
		mongotest.Receive(t, w.delivered)
	}
}

// sharedCommands returns or counts the commands that need not go to the shard of one execution.
func (w *loadWorkload) sharedCommands() (polls []bson.Raw, counters, bell float64) {
	for _, command := range w.sent.Commands() {
		collection, _ := command.Body.Lookup(command.Name).StringValueOK()
		switch {
		case !command.Body.Lookup("allowPartialResults").IsZero():
			polls = append(polls, command.Body)
		case collection == "counters":
			counters++
		case collection == "bell" || command.Name == "getMore":
			bell++
		}
	}
	return polls, counters, bell
}

// shardLoad is the work of a shard. An operation is a read command or one statement of a write command.
type shardLoad struct{ commands, operations, documents float64 }

func (l shardLoad) combine(other shardLoad, f func(a, b float64) float64) shardLoad {
	return shardLoad{f(l.commands, other.commands), f(l.operations, other.operations), f(l.documents, other.documents)}
}

func readShardLoads(t *testing.T, cluster *mongotest.ShardedCluster, shards int) []shardLoad {
	loads := make([]shardLoad, shards)
	for i := range loads {
		status, err := cluster.Shard(i).Client().Database("admin").RunCommand(t.Context(), bson.D{{Key: "serverStatus", Value: 1}}).Raw()
		require.NoError(t, err)
		count := func(path ...string) float64 { return float64(status.Lookup(path...).AsInt64()) }
		commands := func(name string) float64 { return count("metrics", "commands", name, "total") }
		unbatched := commands("find") + commands("aggregate") + commands("getMore") + commands("killCursors") + commands("findAndModify")
		loads[i] = shardLoad{
			commands:   unbatched + commands("insert") + commands("update") + commands("delete"),
			operations: unbatched + count("opcounters", "insert") + count("opcounters", "update") + count("opcounters", "delete"),
			documents:  count("metrics", "queryExecutor", "scannedObjects"),
		}
	}
	return loads
}

package flow_test

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

const (
	explainedRuns  = 20
	explainedSteps = 3
)

// checkpointQueries is a database in which a few runs are surrounded by many checkpoints of other runs.
type checkpointQueries struct {
	*fixture
	e   *flow.Engine
	rec *mongotest.Commands
}

func TestCheckpointQueryCostIsProportionalToResult(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		f.client, f.db = f.server.Database(t)
		e, rec := engineWithRecorder(f, flow.Options{Retention: 24 * time.Hour})
		if f.server.IsSharded() {
			require.NoError(t, e.Shard(t.Context()))
		}
		w := registerProcedure(e, "w", func(c *flow.Context) error {
			return flow.ForEach(c, make([]int, explainedSteps), 1, func(c *flow.Context, i, _ int) error {
				return new(stepJournal).do(c, fmt.Sprint(i))
			})
		})
		for i := range explainedRuns {
			start(f, w, fmt.Sprint(i), 0)
		}
		f.drain(e)
		for _, offset := range []time.Duration{-time.Hour, time.Hour} { // other generations of an ID that is read
			insertOrphanedCheckpoints(f, "0", f.clock.Now().Add(offset), 3000)
		}

		q := checkpointQueries{f, e, rec}
		q.explainRead()
		q.explainBatchedRead()
		q.explainDelete()
		q.explainDuplicateRead()
		q.explainGenerationScan()
		q.explainFullScan()
		q.explainPurge()
		q.explainReadOfActions()
	})
}

func TestRepeatedSignalReadsOnlyItsRun(t *testing.T) {
	mongotest.SkipIfShort(t, "a variant")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		f.client, f.db = f.server.Database(t)
		e, rec := engineWithRecorder(f, flow.Options{})
		w := registerProcedure(e, "w", waitFor("go"))
		for _, id := range []string{"a", "b", "c"} {
			start(f, w, id, 0)
			require.NoError(t, e.Signal(f.ctx(), id, "go", 1, "key"))
		}

		cost := explainCall(f, rec, func() { require.NoError(t, e.Signal(f.ctx(), "b", "go", 1, "key")) })

		require.EqualValues(t, 2, cost.commands)
		require.EqualValues(t, 2, cost.documents)
	})
}

// requireCost allows one more key for each range on each of two shards.
func (q checkpointQueries) requireCost(command bson.Raw, ranges, documents int) mongotest.ExplainTotals {
	q.t.Helper()
	cost := mongotest.Explain(q.t, q.client.Database(q.db), command)
	require.False(q.t, cost.CollectionScan(), "%s", command)
	require.LessOrEqual(q.t, int(cost.KeysExamined), documents+2*ranges, "%s", command)
	require.LessOrEqual(q.t, int(cost.DocsExamined), documents, "%s", command)
	return cost
}

func (q checkpointQueries) onlyCommand(target string) bson.Raw {
	q.t.Helper()
	commands := commandsTo(q.rec, target)
	require.Len(q.t, commands, 1, target)
	return commands[0]
}

func (q checkpointQueries) explainRead() {
	q.rec.Reset()
	q.describe(q.e, "0")
	require.EqualValues(q.t, explainedSteps, q.requireCost(q.onlyCommand("find flow_checkpoints"), 1, explainedSteps).Returned)
}

func (q checkpointQueries) explainReadOfActions() {
	var steps stepJournal
	start(q.fixture, registerProcedure(q.e, "waits", inOrder(steps.step("a"), steps.step("b"), steps.step("c"), waitFor("go"))), "waits", 0)
	q.drain(q.e)
	q.rec.Reset()
	require.NoError(q.t, q.e.Terminate(q.ctx(), "waits", ""))
	q.requireCost(q.onlyCommand("find flow_checkpoints"), 1, 0)
}

func (q checkpointQueries) explainBatchedRead() {
	var batches []bson.Raw
	pollUntil(q.fixture, "two reads share a command", func() bool {
		q.rec.Reset()
		var readers sync.WaitGroup
		for i := range explainedRuns {
			readers.Go(func() {
				if d, err := q.e.Describe(q.ctx(), fmt.Sprint(i)); assert.NoError(q.t, err) {
					assert.Len(q.t, d.Checkpoints, explainedSteps)
				}
			})
		}
		readers.Wait()
		batches = slices.DeleteFunc(commandsTo(q.rec, "find flow_checkpoints"), func(find bson.Raw) bool {
			return find.Lookup("filter", "$or").Type == 0
		})
		return len(batches) > 0
	})
	for _, find := range batches {
		runs, err := find.Lookup("filter", "$or").Array().Values()
		require.NoError(q.t, err)
		require.EqualValues(q.t, len(runs)*explainedSteps, q.requireCost(find, len(runs), len(runs)*explainedSteps).Returned)
	}
}

func (q checkpointQueries) explainDelete() {
	coll := q.client.Database(q.db).Collection("flow_checkpoints")
	cursor, err := coll.Find(q.ctx(), bson.M{"_id.run": "1"})
	require.NoError(q.t, err)
	var docs []bson.Raw
	require.NoError(q.t, cursor.All(q.ctx(), &docs))
	q.rec.Reset()
	require.NoError(q.t, q.e.Delete(q.ctx(), "1"))
	_, err = coll.InsertMany(q.ctx(), docs) // so that the explained command has work to do
	require.NoError(q.t, err)

	require.EqualValues(q.t, explainedSteps, q.requireCost(q.onlyCommand("delete flow_checkpoints"), 1, explainedSteps).DocsExamined)
}

// explainDuplicateRead stores a checkpoint while its step runs, as a former holder of the lease could.
func (q checkpointQueries) explainDuplicateRead() {
	coll := q.client.Database(q.db).Collection("flow_checkpoints")
	storeSecond := func() {
		var first struct {
			ID bson.D `bson:"_id"`
		}
		if assert.NoError(q.t, coll.FindOne(q.ctx(), bson.M{"_id.run": "duplicate"}).Decode(&first)) {
			first.ID[2].Value = "step second"
			_, err := coll.InsertOne(q.ctx(), bson.M{"_id": first.ID, "kind": "result"})
			assert.NoError(q.t, err)
		}
	}
	start(q.fixture, registerProcedure(q.e, "duplicate", func(c *flow.Context) error {
		var steps stepJournal
		return errors.Join(steps.do(c, "first"), steps.do(c, "second", storeSecond), steps.do(c, "third"))
	}), "duplicate", 0)
	q.rec.Reset()
	q.drain(q.e)

	read := q.onlyCommand("findAndModify flow_checkpoints")
	require.True(q.t, read.Lookup("writeConcern", "j").Boolean(), "the read must wait until the checkpoint is durable")
	require.EqualValues(q.t, 1, q.requireCost(read, 1, 1).DocsExamined)
}

func (q checkpointQueries) explainGenerationScan() {
	const pageSize = 1000
	q.clock.Advance(2 * time.Hour)
	q.rec.Reset()
	q.drain(q.e)
	q.requireCost(q.onlyCommand("find flow_checkpoints"), 1, 0) // no generation is old enough

	oldest := q.clock.Now().Add(-3 * time.Hour)
	q.clock.Advance(21*time.Hour + 30*time.Minute)
	q.rec.Reset()
	q.drain(q.e)
	insertOrphanedCheckpoints(q.fixture, "again", oldest, 3*pageSize)
	pages := commandsTo(q.rec, "find flow_checkpoints")
	require.Len(q.t, pages, 2)
	for _, page := range pages {
		cost := q.requireCost(page, 1, pageSize)
		require.EqualValues(q.t, pageSize, cost.Returned)
		require.False(q.t, cost.Stages["SORT"] || cost.Stages["sort"])
	}
}

// explainFullScan uses a fresh engine that keeps the runs. Its first scan starts at the shared mark.
func (q checkpointQueries) explainFullScan() {
	e, rec := engineWithRecorder(q.fixture, flow.Options{Retention: -1})
	require.NoError(q.t, e.Setup(q.ctx()))
	rec.Reset()
	q.drain(e)
	q.rec = rec
	q.requireCost(q.onlyCommand("find flow_counters"), 1, 1)
	q.requireCost(q.onlyCommand("find flow_checkpoints"), 1, 0) // although there are checkpoints behind the mark

	q.clock.Advance(fullScanInterval)
	rec.Reset()
	q.drain(e)
	q.requireCost(q.onlyCommand("update flow_counters"), 1, 1)
	q.requireGenerationReads(1)
}

func (q checkpointQueries) explainPurge() {
	q.rec.Reset()
	_, err := q.e.Store().Purge(q.ctx(), mongostore.PurgeOptions{FinishedBefore: q.clock.Now(), Batch: 2})
	require.NoError(q.t, err)
	w := registerShortJob(q.e)
	for i := range explainedRuns { // so that the explained commands have work to do
		start(q.fixture, w, fmt.Sprint(i), 0)
	}
	q.requireGenerationReads(explainedRuns) // two for each batch
}

func (q checkpointQueries) requireGenerationReads(want int) {
	q.t.Helper()
	reads := slices.DeleteFunc(commandsTo(q.rec, "find flow_executions"), func(find bson.Raw) bool {
		return find.Lookup("projection", "member").Type == 0
	})
	require.Len(q.t, reads, want)
	for _, find := range reads {
		ids, err := find.Lookup("filter", "_id", "$in").Array().Values()
		require.NoError(q.t, err)
		q.requireCost(find, len(ids), len(ids))
	}
}

// cloneRuns stores the copies with the numbers in [from, to) of the given runs in turn. Each copy has started a second before the previous.
func (f *fixture) cloneRuns(from, to int, ids ...string) {
	f.t.Helper()
	runs := f.client.Database(f.db).Collection("flow_executions")
	originals := make([]struct {
		Run   bson.M `bson:"run"`
		Other bson.M `bson:",inline"`
	}, len(ids))
	for i, id := range ids {
		require.NoError(f.t, runs.FindOne(f.ctx(), bson.M{"_id": id}).Decode(&originals[i]))
	}
	var batch []any
	for i := from; i < to; i++ {
		clone := originals[i%len(ids)]
		clone.Run = maps.Clone(clone.Run)
		clone.Run["started_at"] = clone.Run["started_at"].(float64) - float64(i+1)
		clone.Other = maps.Clone(clone.Other)
		clone.Other["_id"] = fmt.Sprint(clone.Other["_id"], "-", i)
		batch = append(batch, clone)
		if len(batch) == 1000 || i == to-1 {
			_, err := runs.InsertMany(f.ctx(), batch)
			require.NoError(f.t, err)
			batch = nil
		}
	}
}

// readCost is the sum over the commands of one call.
type readCost struct{ commands, keys, documents int64 }

// requireCostIndependentOfRuns adds copies of the given runs. It explains each call at each size, and logs the figures.
func requireCostIndependentOfRuns(f *fixture, rec *mongotest.Commands, ids []string, calls map[string]func()) {
	stored := 0
	smallest := map[string]readCost{}
	for _, size := range []int{10_000, 100_000} {
		f.cloneRuns(stored, size, ids...)
		stored = size
		for _, name := range slices.Sorted(maps.Keys(calls)) {
			cost := explainCall(f, rec, calls[name])
			f.t.Logf("%s, %d runs: %+v, median %v", name, size, cost, medianDuration(calls[name]))
			first, isKnown := smallest[name]
			if !isKnown {
				smallest[name] = cost
				continue
			}
			// Behind a router, the counts vary a little with the runs that each shard has.
			require.Equal(f.t, first.commands, cost.commands, name)
			require.LessOrEqual(f.t, cost.keys, first.keys*5/4, name)
			require.LessOrEqual(f.t, cost.documents, first.documents*5/4, name)
		}
	}
}

func explainCall(f *fixture, rec *mongotest.Commands, call func()) (sum readCost) {
	rec.Reset()
	call()
	for _, command := range rec.Commands() {
		if command.Name != "find" && command.Name != "aggregate" {
			continue
		}
		cost := mongotest.Explain(f.t, f.client.Database(f.db), command.Body)
		require.False(f.t, cost.CollectionScan(), "%s", command.Body)
		sum.commands++
		sum.keys += cost.KeysExamined
		sum.documents += cost.DocsExamined
	}
	require.Positive(f.t, sum.commands)
	return sum
}

func medianDuration(call func()) time.Duration {
	durations := make([]time.Duration, 21)
	for i := range durations {
		began := time.Now()
		call()
		durations[i] = time.Since(began)
	}
	slices.Sort(durations)
	return durations[len(durations)/2].Round(100 * time.Microsecond)
}

// The copies are runs that are done and whose timer was cancelled, failed runs that are named like schedules, sleeping runs, and editable
// schedules, in equal parts.
func TestCostOfListAndOfAScrapeDoesNotGrowWithTheRuns(t *testing.T) {
	mongotest.SkipIfShort(t, "stores 100,000 runs")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		f.client, f.db = f.server.Database(t)
		e, rec := engineWithRecorder(f, flow.Options{})
		require.NoError(t, e.Setup(f.ctx()))
		if f.server.IsSharded() {
			require.NoError(t, e.Shard(f.ctx()))
		}
		c := newCalendar(f, e)
		startOrders(f, e)
		c.set(hourly)
		start(f, registerProcedure(e, "call", func(*flow.Context) error { return errors.New("busy") }), "schedule a call", 0)
		f.clock.RunFor(t, 2*time.Minute, e)
		list := func(opts flow.ListOptions, wantRuns int) func() {
			return func() {
				page, err := e.List(f.ctx(), opts)
				require.NoError(t, err)
				require.Len(t, page.Items, wantRuns)
			}
		}
		requireCostIndependentOfRuns(f, rec, []string{"done", "schedule a call", "waiting", acmeSchedule}, map[string]func(){
			"List":                        list(flow.ListOptions{}, 100),
			"List by workflow and status": list(flow.ListOptions{Workflow: "order", Statuses: []string{"WAITING"}}, 100),
			"List by time":                list(flow.ListOptions{StartedBefore: f.clock.Now().Add(-time.Hour)}, 100),
			"List by a common label":      list(flow.ListOptions{Workflow: "order", Labels: customer("7")}, 100),
			"List by a rare label":        list(flow.ListOptions{Workflow: "order", Labels: customer("8")}, 1),
			"List that is cut short":      list(flow.ListOptions{Statuses: []string{"FAILED"}, Labels: customer("7")}, 0),
			"a scrape":                    func() { scrape(f, e) },
		})
		exact := explainCall(f, rec, func() {
			_, err := e.Stats(f.ctx())
			require.NoError(t, err)
		})
		require.Greater(t, exact.documents, int64(50_000), "Stats counts the sleeping runs and schedules that a scrape skips")
	})
}

// scrape makes the calls of otelmongostore's WatchEngine, which is in another module.
func scrape(f *fixture, e *flow.Engine) flow.Stats {
	f.t.Helper()
	stats, err := e.Stats(admin.SkipSleepingRuns(f.ctx()))
	require.NoError(f.t, err)
	_, err = admin.ForStore(e.Store()).OldestFailure(f.ctx())
	require.NoError(f.t, err)
	return stats
}

func TestScrapeSkipsOnlySleepingRuns(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		w := registerProcedure(e, "w", func(c *flow.Context) error {
			_, _ = flow.WaitForSignal[int](c, "go", time.Minute)
			return flow.Sleep(c, "long", 24*time.Hour)
		})
		for _, id := range []string{"woken by a signal", "woken by its timer", "paused"} {
			start(f, w, id, 0)
		}
		f.drain(e)
		require.NoError(t, e.Signal(f.ctx(), "woken by a signal", "go", 0, ""))
		f.clock.RunFor(t, time.Minute, e)
		_, err := e.Store().Pause(f.ctx(), "paused")
		require.NoError(t, err)
		start(f, w, "leased for its timer", 0)
		f.drain(e)
		f.clock.Advance(time.Minute)
		start(f, w, "leased for its event", 0)
		leases, err := e.Store().Claim(f.ctx(), mongostore.ClaimOptions{})
		require.NoError(t, err)
		require.Len(t, leases, 2)
		start(f, w, "due", 0)

		want, err := e.Stats(f.ctx())
		require.NoError(t, err)
		require.Equal(t, mongostore.Stats{Pending: 6, Due: 1, Leased: 2, Paused: 1, OldestDue: want.OldestDue}, want.Stats)
		want.Pending -= 2
		require.Equal(t, want, scrape(f, e))
	})
}

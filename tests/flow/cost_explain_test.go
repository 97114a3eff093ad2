package flow_test

import (
	"errors"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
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
		return errors.Join(steps.do(c, "first"), steps.do(c, "second", storeSecond))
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

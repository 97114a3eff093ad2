package flow_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// TestCheckpointQueryCostIsProportionalToResult explains the orphan cleaner's read of snapshots, which also returns the periods.
func TestPeriodAndEraseQueryCostIsProportionalToTheRun(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		f.client, f.db = f.server.Database(t)
		e, rec := engineWithRecorder(f, flow.Options{KeepPeriods: 2})
		if f.server.IsSharded() {
			require.NoError(t, e.Shard(t.Context()))
		}
		child, steps := registerShortJob(e), new(stepJournal)
		start(f, registerProcedure(e, "other parent", func(c *flow.Context) error {
			return flow.ForEach(c, make([]int, explainedRuns), explainedRuns, func(c *flow.Context, i, _ int) error {
				_, err := flow.RunChild(c, child, fmt.Sprint(i), 0)
				return err
			})
		}), "other", 0)
		w := registerProcedure(e, "w", inOrder(steps.step("work"), awaitsChild(child, "child")))
		start(f, w, "r", 0)
		f.drain(e)
		for _, offset := range []time.Duration{-time.Hour, time.Hour} {
			insertOrphanedCheckpoints(f, "r", f.clock.Now().Add(offset), 200)
		}
		q := checkpointQueries{f, e, rec}

		rec.Reset()
		startWith(f, w, "r", rerun) // counts the period's checkpoints
		require.EqualValues(t, 3, q.requireCost(q.onlyCommand("find flow_checkpoints"), 1, 3).Returned)
		q.requireCost(q.onlyCommand("update flow_checkpoints"), 1, 1) // keeps its input

		rec.Reset()
		f.describePeriod(e, 1)
		require.EqualValues(t, 3, q.requireCost(q.onlyCommand("find flow_checkpoints"), 1, 3).Returned)

		require.NoError(t, e.Terminate(f.ctx(), "r", ""))
		f.drain(e)
		q.explainErase()
	})
}

// explainErase erases the run "r", which has one child and a kept period with three checkpoints.
func (q checkpointQueries) explainErase() {
	restore := repairSaveDocuments(q.fixture)
	q.rec.Reset()
	require.NoError(q.t, q.e.Erase(q.ctx(), "r"))
	restore() // so that the explained commands have work to do

	var children []int64
	for _, command := range q.rec.Commands() {
		_, collection, _ := strings.Cut(commandTarget(command.Body), " ")
		if command.Name == "listCollections" {
			continue
		}
		for _, statement := range repairSplitDeletes(q.t, command.Body) {
			cost := q.requireCost(statement, 1, map[string]int{"flow_executions": 1, "flow_checkpoints": 3}[collection])
			if statement.Lookup("filter", "parent_id").Type != 0 {
				children = append(children, cost.Returned)
			}
		}
	}
	require.Equal(q.t, []int64{1, 0}, children)
}

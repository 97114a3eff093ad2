package flow_test

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// registerEchoFamily adds a workflow that returns its input by way of the child "<run ID>/c", which also emits it.
func registerEchoFamily(e *flow.Engine, childWorkflow string) *flow.Workflow[string, string] {
	child := flow.Register(e, childWorkflow, func(c *flow.Context, in string) (string, error) { return in, say(c, "s", in) })
	return flow.Register(e, "parent", func(c *flow.Context, in string) (string, error) { return flow.RunChild(c, child, c.ChildID("c"), in) })
}

func TestChildOfADeletedRunIsReplaced(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		for i, childWorkflow := range []string{"child", "child", "renamed"} {
			e, in := f.engine(flow.Options{}), fmt.Sprint(i)
			run := start(f, registerEchoFamily(e, childWorkflow), "r", in)
			f.drain(e)

			require.Equal(t, in, result(f, run))
			require.Equal(t, 1, countChunks(f, "r/c"))
			require.NoError(t, e.Delete(f.ctx(), "r"))
		}
	})
}

func TestChildOfAPurgedRunIsReplaced(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{Retention: 3 * time.Hour})
		parent := registerParentOf(e, registerWaitingChild(e))
		start(f, parent, "r", "c")
		f.drain(e)
		require.NoError(t, e.Terminate(f.ctx(), "r", ""))
		f.clock.RunFor(t, 4*time.Hour, e)
		requireRunDeleted(f, e, "r")
		require.NoError(t, e.Signal(f.ctx(), "c", "end", "", "key"))
		f.drain(e)

		start(f, parent, "r", "c")
		f.drain(e)

		f.requireStatus(e, "c", "WAITING")
		require.NoError(t, e.Signal(f.ctx(), "c", "end", "", "key"))
		f.drain(e)
		f.requireStatus(e, "r", "DONE")
	})
}

func TestChildrenOfEachGenerationOfADeletedRunAreReplaced(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		parent := registerParentOf(e, registerProcedure(e, "child", func(*flow.Context) error { return nil }))
		rerun := func(childID string) *flow.StepError {
			run, err := parent.Start(f.ctx(), "r", childID, flow.StartOptions{Rerun: true})
			require.NoError(t, err)
			f.drain(e)
			return result(f, run)
		}
		for range 2 {
			for _, id := range []string{"r/c", "r/c~1", "custom"} {
				require.Nil(t, rerun(id), id)
			}
			require.ErrorContains(t, rerun("custom"), "did not start", "the run that started this child was not deleted")
			require.NoError(t, e.Delete(f.ctx(), "r"))

			asEarlierRelease := bson.M{"data": bson.M{"$replaceOne": bson.M{"input": "$data", "find": `,"restarts":1`, "replacement": ""}}}
			_, err := f.client.Database(f.db).Collection("flow_executions").UpdateByID(f.ctx(), "r/c~1", bson.A{bson.M{"$set": asEarlierRelease}})
			require.NoError(t, err)
		}
	})
}

func TestChildOfANamesakeInAnotherQueueIsNotReplaced(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		f.client, f.db = f.server.Database(t)
		e, other := f.engine(flow.Options{}), f.engine(flow.Options{Queue: "other"})
		child := registerProcedure(e, "child", func(*flow.Context) error { return nil })
		start(f, registerParentOf(e, child), "r", "c")
		f.drain(e)

		run := start(f, registerParentOf(other, child), "r", "c")
		f.clock.RunUntilIdle(t, e, other)

		require.ErrorContains(t, result(f, run), "did not start")
	})
}

func TestFormerLeaseHolderDeletesNoNewChild(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	t.Parallel()
	for name, command := range map[string][]string{"same run": {"deletes", "r/c"}, "deleted run": {"insert", "r/c", "parent_id"}} {
		t.Run(name, func(t *testing.T) {
			onAnyServer(t, func(t *testing.T, f *fixture) {
				p, e := newProcessFrozenAt(f, command...), f.engine(flow.Options{})
				registerEchoFamily(p.Engine, "child")
				parent := registerEchoFamily(e, "child")
				start(f, parent, "r", "old")
				f.drain(e)
				require.NoError(t, e.Delete(f.ctx(), "r"))
				start(f, parent, "r", "same run")
				require.True(t, p.drainUntilFrozen(1))
				if name == "deleted run" {
					require.NoError(t, e.Terminate(f.ctx(), "r", ""))
					require.NoError(t, e.Delete(f.ctx(), "r"))
					start(f, parent, "r", name)
				}
				f.drain(e)
				before := f.describe(e, "r/c").Summary

				p.thaw()

				require.Equal(t, before, f.describe(e, "r/c").Summary)
				require.Equal(t, []string{name}, follow(f, e, "r/c", 0).rest())
			})
		})
	}
}

func TestLeftoverChildIsKeptWhileItsStepUsesASlot(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	opts := flow.Options{Limits: map[string]flow.Limit{"runs": {Total: flow.Quota{Concurrency: 1}}}}
	f := newFixtureFor(t, mongotest.ReplicaSet(t), "flow with a limit for runs", opts)
	register := func(e *flow.Engine, step func()) *flow.Workflow[string, *flow.StepError] {
		withSlot := flow.StepOptions{Ticket: flow.Ticket{Limit: "runs"}}
		return registerParentOf(e, registerOneStep(e, func(context.Context) error { step(); return nil }, withSlot))
	}
	busy, e, gate, began := f.engine(opts), f.engine(opts), newStepGate(f), make(chan struct{}, 2)
	parent := register(e, func() {})
	start(f, register(busy, func() { began <- struct{}{}; gate.pass() }), "r", "c")
	stop := f.run(busy)
	mongotest.Receive(t, began)
	require.NoError(t, e.Terminate(f.ctx(), "r", ""))
	require.NoError(t, e.Terminate(f.ctx(), "c", ""))
	require.NoError(t, e.Delete(f.ctx(), "r"))

	run := start(f, parent, "r", "c")
	pollUntil(f, "the parent has tried to start its child", func() bool {
		f.drain(e)
		stored, err := e.Store().Inspect(f.ctx(), "r")
		require.NoError(t, err)
		return stored.Summary.Status != "RUNNING" || stored.Stuck != nil
	})
	f.requireStatus(e, "c", "FAILED")

	gate.open()
	stop()
	f.clock.RunUntilIdle(t, e)
	require.Nil(t, result(f, run))
}

func TestEndOfARunExaminesOnlyUnfinishedChildren(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		f.client, f.db = f.server.Database(t)
		e, rec := engineWithRecorder(f, flow.Options{Retention: -1})
		require.NoError(t, e.Setup(f.ctx()))
		runs := f.client.Database(f.db).Collection("flow_executions")
		var others []bson.M
		for i := range 1000 {
			others = append(others,
				bson.M{"_id": fmt.Sprint("earlier", i), "version": 1, "parent_id": "r", "status": "DONE", "finished_at": 1.0},
				bson.M{"_id": fmt.Sprint("other", i), "version": 1, "parent_id": "other", "status": "WAITING"})
		}
		_, err := runs.InsertMany(f.ctx(), others)
		require.NoError(t, err)
		child := registerProcedure(e, "child", func(c *flow.Context) error {
			_ = awaitBareSignal(c, "never")
			return awaitBareSignal(c, "cancelled")
		})
		parent := registerProcedure(e, "parent", func(c *flow.Context) error {
			_, err := flow.StartChild(c, child, c.ChildID("c"), 0)
			return err
		})
		rec.Reset()
		start(f, parent, "r", 0)
		f.drain(e)

		var found int
		for _, find := range commandsTo(rec, "find flow_executions") {
			if strings.Contains(find.Lookup("filter").String(), "parent_id") {
				found += int(checkpointQueries{f, e, rec}.requireCost(find, 2, 1).Returned)
			}
		}
		require.Equal(t, 1, found)

		require.NoError(t, runs.Indexes().DropOne(f.ctx(), "run_children")) // as before the first Setup of this release
		start(f, parent, "unindexed", 0)
		f.drain(e)
		for _, id := range []string{"r", "unindexed"} {
			f.requireStatus(e, id, "DONE")
			page, err := e.Store().List(f.ctx(), mongostore.ListOptions{IDPrefix: id + "/"})
			require.NoError(t, err)
			require.Contains(t, page.Items[0].ActivePath, "cancelled")
		}
	})
}

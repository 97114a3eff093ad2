package flow_test

import (
	"context"
	"encoding/json"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// deployFunc returns a new engine, as after a deploy, whose workflow "job" is fn.
func deployFunc[Out any](f *fixture, fn func(*flow.Context) (Out, error)) *flow.Engine {
	e := f.engine(flow.Options{})
	registerFunc(e, fn)
	return e
}

// startFunc is like deployFunc, and also starts a run with the ID "run".
func startFunc[Out any](f *fixture, fn func(*flow.Context) (Out, error)) (*flow.Engine, *flow.Handle[Out]) {
	f.t.Helper()
	e := f.engine(flow.Options{})
	return e, start(f, registerFunc(e, fn), "run", 0)
}

func registerFunc[Out any](e *flow.Engine, fn func(*flow.Context) (Out, error)) *flow.Workflow[int, Out] {
	return flow.Register(e, "job", func(c *flow.Context, _ int) (Out, error) { return fn(c) })
}

// stepLog lists the steps that have been executed. It is not safe for concurrent use.
type stepLog []string

// do calls a step that succeeds, for each name.
func (l *stepLog) do(c *flow.Context, names ...string) {
	for _, name := range names {
		_ = flow.Do(c, name, func(context.Context) error { *l = append(*l, name); return nil })
	}
}

// patchSnapshot sets fields in the stored snapshot of a run.
func patchSnapshot(f *fixture, e *flow.Engine, id string, patch func(fields map[string]any)) {
	f.t.Helper()
	fields := snapshotFields(f, e, id)
	patch(fields)
	data, err := json.Marshal(fields)
	require.NoError(f.t, err)
	runs := f.client.Database(f.db).Collection("flow_executions")
	_, err = runs.UpdateByID(f.ctx(), id, bson.M{"$set": bson.M{"data": string(data)}})
	require.NoError(f.t, err)
}

func snapshotFields(f *fixture, e *flow.Engine, id string) (fields map[string]any) {
	f.t.Helper()
	stored, err := e.Store().Inspect(f.ctx(), id)
	require.NoError(f.t, err)
	require.NoError(f.t, json.Unmarshal(stored.Data, &fields))
	return fields
}

func TestDeployMayAddRemoveReorderAndRenameSteps(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var executed stepLog
		version := func(names ...string) func(*flow.Context) (int, error) {
			return func(c *flow.Context) (int, error) {
				executed.do(c, names...)
				return 0, flow.Sleep(c, "pause", time.Hour)
			}
		}
		old, _ := startFunc(f, version("first", "second", "removed", "old name"))
		f.drain(old)

		executed = nil
		f.clock.RunUntilIdle(t, deployFunc(f, version("added", "second", "first", "new name")))

		f.requireStatus(old, "run", "DONE")
		require.Equal(t, stepLog{"added", "new name"}, executed)
	})
}

func TestCheckpointThatNoLongerDecodesBlocksUntilRollback(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var executed stepLog
		original := func(c *flow.Context) (string, error) {
			receipt, _ := flow.Step(c, "charge", func(context.Context) (string, error) {
				executed = append(executed, "charge")
				return "receipt-1", nil
			})
			return receipt, flow.Sleep(c, "pause", time.Hour)
		}
		old, run := startFunc(f, original)
		f.drain(old)

		f.clock.Advance(time.Hour)
		f.drain(deployFunc(f, func(c *flow.Context) (int, error) {
			receipt, err := flow.Step(c, "charge", func(context.Context) (int, error) {
				executed = append(executed, "charge again")
				return 1, nil
			})
			if err != nil {
				executed.do(c, "refund")
			}
			return receipt, err
		}))
		requireBlockedBy(f, old, "run", "step charge cannot be decoded into int")

		f.clock.RunUntilIdle(t, old)
		require.Equal(t, "receipt-1", result(f, run))
		require.Equal(t, stepLog{"charge"}, executed)
	})
}

func TestOldBinaryLeavesUnknownWorkflowToNewBinary(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		updated, run := startFunc(f, func(*flow.Context) (string, error) { return "done", nil })

		f.clock.RunFor(t, (1+2+4+8+25*10)*time.Second, f.engine(flow.Options{}))

		blocked := requireBlockedBy(f, updated, "run", `workflow "job" is not registered`)
		require.Equal(t, 30, blocked.Attempts)
		require.Equal(t, f.clock.Now().Add(10*time.Second), blocked.Until)
		f.clock.RunFor(t, 10*time.Second, updated)
		f.requireStatus(updated, "run", "DONE")
		require.Equal(t, "done", result(f, run))
	})
}

func TestSnapshotFieldsOfLaterReleaseSurviveEveryCommit(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, _ := startFunc(f, func(c *flow.Context) (int, error) {
			return 0, flow.Parallel(c,
				func(c *flow.Context) error { return flow.Sleep(c, "short", time.Minute) },
				func(c *flow.Context) error { return flow.Sleep(c, "long", time.Hour) },
			)
		})
		f.drain(e)
		longSleep := func(fields map[string]any) map[string]any {
			return fields["calls"].(map[string]any)["sleep long"].(map[string]any)
		}
		patchSnapshot(f, e, "run", func(fields map[string]any) { fields["priority"], longSleep(fields)["jitter"] = "high", "1s" })

		require.NoError(t, e.Signal(t.Context(), "run", "other", 1, ""))
		f.clock.RunFor(t, time.Minute, e)
		require.Equal(t, []string{"sleep short: result"}, f.checkpoints(e, "run"))
		require.Equal(t, "1s", longSleep(snapshotFields(f, e, "run"))["jitter"])

		require.NoError(t, e.Cancel(t.Context(), "run"))
		f.drain(e)
		f.requireStatus(e, "run", "CANCELLED")
		require.Equal(t, "high", snapshotFields(f, e, "run")["priority"])
	})
}

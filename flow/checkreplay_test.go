package flow_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"strings"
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

func TestDeployMayReorderStoredStepsAndChangeLaterOnes(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var executed stepLog
		version := func(beforePause []string, afterPause ...string) func(*flow.Context) (int, error) {
			return func(c *flow.Context) (int, error) {
				executed.do(c, beforePause...)
				err := flow.Sleep(c, "pause", time.Hour)
				executed.do(c, afterPause...)
				return 0, err
			}
		}
		old, _ := startFunc(f, version([]string{"first", "second"}, "removed", "old name"))
		f.drain(old)

		executed = nil
		f.clock.RunUntilIdle(t, deployFunc(f, version([]string{"second", "first"}, "added", "new name")))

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
			err = errors.Join(err, flow.Sleep(c, "pause", time.Hour)) // a missed sleep would block the run for another reason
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

func TestUnknownSnapshotFieldsSurviveEveryCommit(t *testing.T) {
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

// waitingJob is an engine with the workflow "job", whose code a test replaces to simulate a deploy.
type waitingJob struct {
	*flow.Engine
	code       call
	job, child intWorkflow
}

func withWaitingJob(t *testing.T, test func(t *testing.T, f *fixture, j *waitingJob)) {
	withLimits(t, func(t *testing.T, f *fixture) {
		j := &waitingJob{Engine: f.engine(concurrencyOf(1))}
		j.job = registerProcedure(j.Engine, "job", func(c *flow.Context) error { return j.code(c) })
		j.child = registerProcedure(j.Engine, "child", waitFor("finish"))
		enqueue(f, j.child, "holder of the only slot", "", 0)
		f.drain(j.Engine)
		test(t, f, j)
	})
}

func (j *waitingJob) suspend(f *fixture, id string, code call) {
	j.code = code
	start(f, j.job, id, 0)
	f.drain(j.Engine)
}

// selects starts a child, and waits for the signals. It also waits for the child if awaitsIt is true.
func (j *waitingJob) selects(awaitsIt bool, signals ...string) call {
	return func(c *flow.Context) error {
		child, err := flow.StartChild(c, j.child, c.ChildID("c"), 0)
		if err != nil {
			return err
		}
		var sources []flow.Source
		if awaitsIt {
			sources = append(sources, child)
		}
		for _, name := range signals {
			sources = append(sources, flow.OnSignal[int](name))
		}
		_, err = flow.Select(c, "s", 0, sources...)
		return err
	}
}

func awaitsSlot(name string) call {
	return func(c *flow.Context) error {
		return flow.Do(c, name, func(context.Context) error { return nil }, inLimit(""))
	}
}

func sleepsInMap(limit int) call {
	return func(c *flow.Context) error {
		_, err := flow.Map(c, "items", make([]int, 6), limit, func(c *flow.Context, i, _ int) (int, error) {
			return 0, flow.Sleep(c, fmt.Sprint(i), time.Hour)
		})
		return err
	}
}

func TestCheckReplayNamesEachChangedWait(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withWaitingJob(t, func(t *testing.T, f *fixture, j *waitingJob) {
		trial, other := sleepFor("trial", 30*24*time.Hour), sleepFor("other", time.Hour)
		for id, test := range map[string]struct {
			before, after  call
			removed, added string
		}{
			"renamed sleep":   {trial, other, "sleep trial", "sleep other"},
			"earlier wait":    {trial, inOrder(waitFor("card"), trial), "sleep trial", "signal card#1"},
			"removed sleep":   {trial, inOrder(), "sleep trial", ""},
			"added branch":    {trial, inParallel(trial, other), "", "sleep other"},
			"wait after step": {trial, inParallel(trial, inOrder(new(stepJournal).step("ask"), other)), "", "step ask"},
			"added signal":    {j.selects(true, "a"), j.selects(true, "a", "b"), "", "select s: signal b"},
			"added source":    {j.selects(false, "a"), j.selects(true, "a"), "", "child added source/c"},
			"removed source":  {j.selects(true, "a"), j.selects(false, "a"), "select s: child removed source/c", ""},
			"removed Wait":    {awaitsChild(j.child, "c"), startsChild(j.child, "c"), `Child.Wait", "child c`, ""},
			"removed Ticket":  {awaitsSlot("a"), new(stepJournal).step("a"), "limit l", ""},
			"slot":            {awaitsSlot("a"), awaitsSlot("b"), "step a", "step b"},
		} {
			j.suspend(f, id, test.before)
			require.NoError(t, j.CheckReplay(f.ctx(), id))

			j.code = test.after
			err := j.CheckReplay(f.ctx(), id)

			if assert.ErrorIs(t, err, mongostore.ErrConflict, id) {
				for phrase, name := range map[string]string{"does not reach ": test.removed, "does not wait for ": test.added} {
					conflict, _, _ := strings.Cut(err.Error(), "\n")
					_, rest, _ := strings.Cut(conflict, phrase)
					names, _, _ := strings.Cut(strings.TrimPrefix(rest, "the stored call "), ";")
					assert.Equal(t, name, strings.Trim(names, `"`), "%v", err)
				}
			}
		}
	})
}

func TestCheckReplayAcceptsUnchangedCodeInEachState(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withWaitingJob(t, func(t *testing.T, f *fixture, j *waitingJob) {
		retries := func(c *flow.Context) error {
			return flow.Do(c, "retry", failTimes(1), flow.StepOptions{Backoff: constantBackoff(time.Hour)})
		}
		waits := inParallel(sleepsInMap(2), retries, awaitsSlot("slot"), inOrder(j.selects(true, "a"), waitFor("b")),
			startsChild(j.child, "Doe"), awaitsChild(j.child, "Doe, Jo"))
		j.suspend(f, "run", func(c *flow.Context) error {
			c.ExpectSignals("unawaited")
			_ = waits(c)
			return flow.Sleep(c, "undo", time.Hour)
		})
		enqueue(f, j.job, "queued", "", 0)
		_, err := j.job.Start(f.ctx(), "delayed", 0, flow.StartOptions{At: f.clock.Now().AddDate(1, 0, 0)})
		require.NoError(t, err)
		for _, id := range []string{"run", "queued", "delayed"} {
			require.NoError(t, j.CheckReplay(f.ctx(), id))
		}
		for i, change := range []func() error{
			func() error { return j.Signal(f.ctx(), "run", "unawaited", 1, "") },
			func() error { return j.Signal(f.ctx(), "run", "a", 1, "") },
			func() error { _, err := j.Store().Pause(f.ctx(), "run"); return err },
			func() error { f.clock.Advance(time.Hour); return nil },
			func() error { _, err := j.Store().Resume(f.ctx(), "run"); return err },
			func() error { return j.Cancel(f.ctx(), "run") },
			func() error { f.clock.Advance(time.Hour); return nil },
		} {
			require.NoError(t, change())
			require.NoError(t, j.CheckReplay(f.ctx(), "run"), i)
			f.drain(j.Engine)
			require.NoError(t, j.CheckReplay(f.ctx(), "run"), i)
		}
		f.requireStatus(j.Engine, "run", "DONE")
	})
}

func TestCheckReplayAcceptsAMapWhoseLimitWasLowered(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withWaitingJob(t, func(t *testing.T, f *fixture, j *waitingJob) {
		j.suspend(f, "run", sleepsInMap(3))
		j.code = sleepsInMap(1)
		require.NoError(t, j.CheckReplay(f.ctx(), "run"))
		f.clock.RunFor(t, time.Hour, j.Engine)
		require.NoError(t, j.CheckReplay(f.ctx(), "run"))
	})
}

// A child and a former lease holder both insert checkpoints without a commit of the run. The test undoes the commit instead.
func TestCheckReplayAcceptsACheckpointThatTheRunHasNotSeen(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withWaitingJob(t, func(t *testing.T, f *fixture, j *waitingJob) {
		var many []call // their names do not fit the run's ActivePath
		for i := range 6 {
			many = append(many, awaitsChild(j.child, fmt.Sprint(strings.Repeat("a", 900), i)))
		}
		for id, test := range map[string]struct {
			code      call
			signalled string
		}{
			"select": {inOrder(j.selects(true, "finish"), waitFor("next")), "select"},
			"child":  {inOrder(awaitsChild(j.child, "y"), waitFor("next")), "y"},
			"many":   {inParallel(inParallel(many...), inOrder(awaitsChild(j.child, "z"), waitFor("next"))), "z"},
		} {
			j.suspend(f, id, test.code)
			require.NoError(t, j.CheckReplay(f.ctx(), id))
			runs := f.client.Database(f.db).Collection("flow_executions")
			before, err := runs.FindOne(f.ctx(), bson.M{"_id": id}).Raw()
			require.NoError(t, err)
			require.NoError(t, j.Signal(f.ctx(), test.signalled, "finish", 1, ""))
			f.drain(j.Engine)
			_, err = runs.ReplaceOne(f.ctx(), bson.M{"_id": id}, before)
			require.NoError(t, err)

			require.NoError(t, j.CheckReplay(f.ctx(), id))
		}
	})
}

func TestCheckReplayAcceptsEvictedBranches(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var mu sync.Mutex
		locked := func(name string) call {
			return func(c *flow.Context) error {
				mu.Lock()
				defer mu.Unlock()
				return flow.Sleep(c, name, time.Hour)
			}
		}
		e := f.engine(flow.Options{StuckAfter: time.Millisecond})
		start(f, registerProcedure(e, "job", inParallel(locked("a"), locked("b"))), "run", 0)
		f.drain(e)

		require.NoError(t, e.CheckReplay(f.ctx(), "run"))
	})
}

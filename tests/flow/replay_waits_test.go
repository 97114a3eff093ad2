package flow_test

import (
	"context"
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
			"removed source":  {j.selects(true, "a"), j.selects(false, "a"), "child removed source/c", ""},
			"removed Wait":    {awaitsChild(j.child, "c"), startsChild(j.child, "c"), "child c", ""},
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
					names, _, _ := strings.Cut(rest, ";")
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
		j.suspend(f, "run", func(c *flow.Context) error { _ = waits(c); return flow.Sleep(c, "undo", time.Hour) })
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

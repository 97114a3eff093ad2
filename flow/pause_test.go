package flow_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// pausable is an engine with the workflows "ship" and "mail", each of which has one step.
type pausable struct {
	*flow.Engine
	ship, mail *flow.Workflow[int, int]
	steps      *stepJournal
}

func newPausable(e *flow.Engine, steps *stepJournal, opts ...flow.StepOptions) pausable {
	body := func(c *flow.Context, n int) (int, error) {
		return n, flow.Do(c, "call", func(ctx context.Context) error {
			steps.add(c.RunID())
			return nil
		}, opts...)
	}
	return pausable{e, flow.Register(e, "ship", body), flow.Register(e, "mail", body), steps}
}

func (f *fixture) pauseWorkflow(e *flow.Engine, name string) {
	f.t.Helper()
	isNew, err := e.PauseWorkflow(f.ctx(), name, "the carrier is down")
	require.NoError(f.t, err)
	require.True(f.t, isNew)
}

func (f *fixture) resumeWorkflow(e *flow.Engine, name string) {
	f.t.Helper()
	wasPaused, err := e.ResumeWorkflow(f.ctx(), name)
	require.NoError(f.t, err)
	require.True(f.t, wasPaused)
}

func (f *fixture) pauses(e *flow.Engine) []flow.Pause {
	f.t.Helper()
	pauses, err := e.PausedWorkflows(f.ctx())
	require.NoError(f.t, err)
	return pauses
}

func TestPauseWorkflow_HoldsItsRunsInEveryProcess(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		steps := new(stepJournal)
		web := newPausable(f.engine(flow.Options{}), steps)
		worker := newPausable(f.engine(flow.Options{Workers: 1}), steps)
		operator := f.engine(flow.Options{})
		start(f, web.ship, "ship-1", 0)

		f.pauseWorkflow(operator, "ship")
		start(f, web.ship, "ship-2", 0)
		start(f, web.mail, "mail-1", 0)
		f.clock.RunUntilIdle(t, worker.Engine) // does not wait for paused work

		assert.Equal(t, []string{"mail-1"}, steps.all())
		assert.Equal(t, []flow.Pause{{Name: "ship", Reason: "the carrier is down", Since: f.clock.Now()}}, f.pauses(web.Engine))
		stats, err := web.Store().Stats(f.ctx())
		require.NoError(t, err)
		assert.Zero(t, stats.Due, "paused work is not overdue")

		f.resumeWorkflow(operator, "ship")
		f.drain(worker.Engine)

		assert.ElementsMatch(t, []string{"mail-1", "ship-1", "ship-2"}, steps.all()) // both are due at the same time
		assert.Empty(t, f.pauses(web.Engine))
		assert.Equal(t, 1, f.describe(operator, "ship-1").Checkpoints[0].Attempts)
	})
}

func TestPauseWorkflow_IsIndependentOfTheRunsOwnPause(t *testing.T) {
	mongotest.SkipIfShort(t, "a variant")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		p := newPausable(f.engine(flow.Options{}), new(stepJournal))
		change := func(fn func(context.Context, string) (bool, error), id string) {
			isChanged, err := fn(f.ctx(), id)
			require.NoError(t, err)
			require.True(t, isChanged)
			f.drain(p.Engine)
		}
		f.pauseWorkflow(p.Engine, "ship")
		start(f, p.ship, "kept", 0)
		start(f, p.ship, "freed", 0)
		f.drain(p.Engine)
		change(p.Store().Pause, "kept")
		change(p.Store().Pause, "freed")
		change(p.Store().Resume, "freed")
		require.NoError(t, p.Signal(f.ctx(), "kept", "note", 1, ""))
		f.drain(p.Engine)
		require.Empty(t, p.steps.all())

		change(p.ResumeWorkflow, "ship")
		assert.Equal(t, []string{"freed"}, p.steps.all())
		change(p.Store().Resume, "kept")
		assert.Equal(t, []string{"freed", "kept"}, p.steps.all())
	})
}

// The operator is another process, so the engine must find the pause by itself.
func TestPauseWorkflow_StopsARunBetweenItsSteps(t *testing.T) {
	mongotest.SkipIfShort(t, "waits for a second")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		worker := f.engine(flow.Options{})
		operator := f.engine(flow.Options{})
		steps := new(stepJournal)
		w := registerProcedure(worker, "ship", func(c *flow.Context) error {
			first := flow.Do(c, "first", func(context.Context) error {
				steps.add("first")
				_, err := operator.PauseWorkflow(t.Context(), "ship", "")
				time.Sleep(time.Second) // the promised bound
				return err
			})
			return errors.Join(first, steps.do(c, "second"))
		})
		start(f, w, "run", 0)
		f.drain(worker)
		require.Equal(t, []string{"first"}, steps.all())
		require.Equal(t, []string{"step first: result"}, f.checkpoints(worker, "run"))

		f.resumeWorkflow(operator, "ship")
		f.drain(worker)
		assert.Equal(t, []string{"first", "second"}, steps.all())
		f.requireStatus(worker, "run", "DONE")
	})
}

func TestPauseWorkflow_HoldsRetriesTimersAndSignals(t *testing.T) {
	mongotest.SkipIfShort(t, "a variant")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		attempts := 0
		w := registerProcedure(e, "ship", func(c *flow.Context) error {
			err := flow.Do(c, "book", func(context.Context) error {
				attempts++
				if attempts == 1 {
					return mongostore.RetryAfter(time.Minute, errors.New("503"))
				}
				return nil
			}, flow.StepOptions{MaxAttempts: 2})
			_, waitErr := flow.WaitForSignal[int](c, "picked up", 0)
			return errors.Join(err, waitErr)
		})
		start(f, w, "run", 0)
		f.drain(e)
		f.pauseWorkflow(e, "ship")
		require.NoError(t, e.Signal(f.ctx(), "run", "picked up", 1, ""))
		for range 3 {
			f.clock.Advance(20 * time.Minute)
			f.drain(e)
		}
		require.Equal(t, 1, attempts)

		f.resumeWorkflow(e, "ship")
		f.drain(e)
		assert.Equal(t, 2, attempts)
		f.requireStatus(e, "run", "DONE")
	})
}

func TestPauseWorkflow_LeavesASharedLimitToOtherWorkflows(t *testing.T) {
	mongotest.SkipIfShort(t, "a variant")
	ticket := flow.Ticket{Limit: "calls"}
	opts := flow.Options{Limits: map[string]flow.Limit{"calls": {Total: flow.Quota{Concurrency: 1}}}}
	for _, kind := range []string{"run", "step"} {
		t.Run(kind, func(t *testing.T) {
			t.Parallel()
			f := newFixtureFor(t, mongotest.AnyServer(t), "flow with limits", opts)
			var startOpts flow.StartOptions
			var stepOpts flow.StepOptions
			if kind == "run" {
				startOpts.Ticket = ticket
			} else {
				stepOpts.Ticket = ticket
			}
			p := newPausable(f.engine(opts), new(stepJournal), stepOpts)
			operator := f.engine(flow.Options{})
			f.pauseWorkflow(p.Engine, "ship")
			for i, w := range []*flow.Workflow[int, int]{p.ship, p.ship, p.ship, p.mail} {
				_, err := w.Start(f.ctx(), fmt.Sprint(i), 0, startOpts)
				require.NoError(t, err)
				f.clock.Advance(time.Second)
			}
			f.drain(p.Engine)
			require.Equal(t, []string{"3"}, p.steps.all())

			f.resumeWorkflow(operator, "ship")
			f.drain(p.Engine)
			assert.ElementsMatch(t, []string{"3", "0", "1", "2"}, p.steps.all())
			if kind == "run" {
				assert.Equal(t, []string{"3", "0", "1", "2"}, p.steps.all())
			}
		})
	}
}

func TestPauseWorkflow_RepeatedCallsAndBadInput(t *testing.T) {
	mongotest.SkipIfShort(t, "a variant")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		registerProcedure(e, "$workflows", func(*flow.Context) error { return nil })
		first := flow.Pause{Name: "$workflows", Reason: "$since", Since: f.clock.Now()}
		for i, reason := range []string{first.Reason, "another reason"} {
			isNew, err := e.PauseWorkflow(f.ctx(), first.Name, reason)
			require.NoError(t, err)
			assert.Equal(t, i == 0, isNew)
			f.clock.Advance(time.Minute)
		}
		wasPaused, err := e.ResumeWorkflow(f.ctx(), "other")
		require.NoError(t, err)
		assert.False(t, wasPaused)

		_, err = e.PauseWorkflow(f.ctx(), "misspelt", "")
		require.ErrorIs(t, err, mongostore.ErrNotFound)
		_, err = e.PauseWorkflow(f.ctx(), "", "")
		requireInvalidField(t, err, "workflow")
		_, err = e.PauseWorkflow(f.ctx(), first.Name, strings.Repeat("x", 5000))
		requireInvalidField(t, err, "reason")
		_, err = e.ResumeWorkflow(f.ctx(), "\x00")
		requireInvalidField(t, err, "workflow")
		assert.Equal(t, []flow.Pause{first}, f.pauses(e))
	})
}

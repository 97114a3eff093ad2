package flow_test

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func startWith[Out any](f *fixture, w *flow.Workflow[int, Out], id string, opts flow.StartOptions) *flow.Handle[Out] {
	f.t.Helper()
	h, err := w.Start(f.ctx(), id, 0, opts)
	require.NoError(f.t, err)
	return h
}

func TestDelayedRunBeginsAtItsTime(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		e, at := f.engine(flow.Options{}), f.clock.Now().Add(time.Hour)
		w := registerProcedure(e, "reminder", inOrder(waitFor("note"), steps.step("remind")))
		startWith(f, w, "r", flow.StartOptions{At: at})
		startWith(f, w, "past", flow.StartOptions{At: f.clock.Now().Add(-time.Hour)})
		require.NoError(t, e.Signal(f.ctx(), "r", "note", 1, ""))
		require.NoError(t, e.Resume(f.ctx(), "r"))

		f.clock.RunFor(t, time.Hour-time.Second, e)

		requireWaitsFor(f, e, "past", "signal note#1")
		requireWaitsFor(f, e, "r", "start")
		require.WithinDuration(t, at, f.describe(e, "r").Pending[0].Until, 0)
		require.Empty(t, f.checkpoints(e, "r"))
		f.clock.RunFor(t, time.Second, e)
		f.requireStatus(e, "r", "DONE")
		require.Equal(t, []string{"remind"}, steps.all())
	})
}

func TestLimitGivesADelayedRunNoSlot(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		e := f.engine(concurrencyOf(1))
		w := registerProcedure(e, "w", waitFor("go"))
		startWith(f, w, "later", flow.StartOptions{At: f.clock.Now().Add(time.Hour), Ticket: flow.Ticket{Limit: "l"}})
		enqueue(f, w, "now", "", 0)
		f.drain(e)
		requireWaitsFor(f, e, "now", "signal go#1")

		f.clock.RunFor(t, time.Hour, e)
		require.Equal(t, 1, statsOf(f, e).Waiting)
		require.NoError(t, e.Signal(f.ctx(), "now", "go", 1, ""))
		f.drain(e)
		requireWaitsFor(f, e, "later", "signal go#1")
	})
}

func TestCancelFinishesADelayedRunWithoutCallingIt(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		w := registerProcedure(e, "reminder", func(c *flow.Context) error {
			return flow.Do(c, "remind", func(context.Context) error { t.Error("the step ran"); return nil }, flow.StepOptions{IgnoreCancel: true})
		})
		run := startWith(f, w, "r", flow.StartOptions{At: f.clock.Now().Add(time.Hour)})

		require.NoError(t, e.Cancel(f.ctx(), "r"))

		_, err := run.Result(f.ctx())
		require.ErrorIs(t, err, flow.ErrCancelled)
		require.NotErrorIs(t, err, flow.ErrTimeout)
		stored, err := e.Store().Inspect(f.ctx(), "r")
		require.NoError(t, err)
		require.Empty(t, stored.Timers)
		f.clock.RunFor(t, 2*time.Hour, e)
	})
}

func TestInvalidStartOptionsAreRejectedBeforeAnyCommand(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		w := registerProcedure(silentEngine(f, mongostore.Config{}), "w", waitFor("go"))
		lastYear := time.Date(9999, 1, 1, 0, 0, 0, 0, time.UTC)
		for _, test := range []struct {
			field string
			opts  flow.StartOptions
		}{
			{"StartOptions.At", flow.StartOptions{At: lastYear.AddDate(1, 0, 0)}},
			{"StartOptions.At", flow.StartOptions{At: lastYear.AddDate(1e9, 0, 0)}},
			{"StartOptions.Timeout", flow.StartOptions{Timeout: -1}},
			{"StartOptions.Timeout", flow.StartOptions{At: lastYear, Timeout: 400 * 24 * time.Hour}},
		} {
			_, err := w.Start(f.ctx(), "r", 0, test.opts)
			requireInvalidField(t, err, test.field)
			_, err = w.SignalWithStart(f.ctx(), "r", 0, "go", 1, "", test.opts)
			requireInvalidField(t, err, test.field)
		}
		for _, name := range invalidNames {
			_, err := w.SignalWithStart(f.ctx(), name, 0, "go", 1, "")
			requireInvalidField(t, err, "id")
			_, err = w.SignalWithStart(f.ctx(), "r", 0, name, 1, "")
			requireInvalidField(t, err, "name")
		}
	})
}

package flow_test

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
)

var inAnHour = flow.StartOptions{Timeout: time.Hour}

// deadlineOf returns the zero time if the run has no pending deadline.
func deadlineOf(f *fixture, e *flow.Engine, id string) time.Time {
	f.t.Helper()
	for _, call := range f.describe(e, id).Pending {
		if call.Name == "deadline" {
			return call.Until
		}
	}
	return time.Time{}
}

func requireTimedOut[Out any](f *fixture, e *flow.Engine, id string, run *flow.Handle[Out]) {
	f.t.Helper()
	f.requireStatus(e, id, "CANCELLED")
	require.Equal(f.t, "timed out: flow: cancelled", f.describe(e, id).Summary.Outcome)
	_, err := run.Result(f.ctx())
	require.ErrorIs(f.t, err, flow.ErrCancelled)
	require.ErrorIs(f.t, err, flow.ErrTimeout)
}

func TestTimeoutCancelsOnceAndCompensationHasNoDeadline(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		e := f.engine(flow.Options{})
		run := startWith(f, registerProcedure(e, "order", func(c *flow.Context) error {
			err := inOrder(steps.step("charge"), waitFor("shipped"))(c)
			return errors.Join(err, inOrder(sleepFor("bank opens", 24*time.Hour), steps.step("refund"))(c))
		}), "r", inAnHour)
		f.clock.RunFor(t, time.Hour-time.Second, e)
		requireWaitsFor(f, e, "r", "deadline", "signal shipped#1")
		require.Equal(t, "signal shipped#1", f.describe(e, "r").Summary.ActivePath)

		f.clock.RunFor(t, time.Second, e)
		requireWaitsFor(f, e, "r", "sleep bank opens")
		f.clock.RunUntilIdle(t, e)

		requireTimedOut(f, e, "r", run)
		require.Equal(t, []string{"charge", "refund"}, steps.all())
	})
}

func TestTimeoutIsStoredBeforeACallSeesIt(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		slowClock := mongostoretest.NewClock(f.clock.Now())
		fn := inParallel(steps.order(waitFor("a")), func(c *flow.Context) error {
			err := awaitBareSignal(c, "b")
			return errors.Join(err, awaitBareSignal(c, "undone"))
		})
		e := f.engine(flow.Options{})
		run := startWith(f, registerProcedure(e, "w", fn), "r", inAnHour)
		f.clock.RunFor(t, time.Hour, e)
		require.Equal(t, true, snapshotFields(f, e, "r")["cancel"])

		slow := f.engineOn(f.client, mongostore.Config{Clock: slowClock}, flow.Options{})
		registerProcedure(slow, "w", fn)
		require.NoError(t, slow.Signal(f.ctx(), "r", "undone", 1, ""))
		f.drain(slow)

		requireTimedOut(f, e, "r", run)
		require.Equal(t, []string{"charge", "refund"}, steps.all())
	})
}

func TestDeadlineCountsFromAtAndSurvivesCrashesAndContinueAsNew(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		at := f.clock.Now().Add(24 * time.Hour)
		loop := func(step func()) call {
			return func(c *flow.Context) error {
				work := func(c *flow.Context) error { return new(stepJournal).do(c, "work", step) }
				if err := inOrder(work, sleepFor("nap", time.Hour))(c); err != nil {
					return err
				}
				return flow.ContinueAsNew(0)
			}
		}
		e := f.engine(flow.Options{})
		run := startWith(f, registerProcedure(e, "w", loop(func() {})), "r", flow.StartOptions{At: at, Timeout: 5 * time.Hour})
		f.clock.Advance(24*time.Hour + time.Minute)
		crashed := newFreezingProcess(f)
		registerProcedure(crashed.Engine, "w", loop(crashed.freeze))
		require.True(t, crashed.drainUntilFrozen(1))

		f.clock.RunFor(t, 3*time.Hour, e)
		require.WithinDuration(t, at.Add(5*time.Hour), deadlineOf(f, e, "r"), 0)
		f.clock.RunFor(t, time.Hour, e)
		requireTimedOut(f, e, "r", run)
	})
}

func TestRunThatContinuesAfterItsTimeoutHasNoDeadline(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		startWith(f, flow.Register(e, "w", func(c *flow.Context, generation int) (int, error) {
			if err := awaitBareSignal(c, "go"); generation > 0 {
				return 0, err
			}
			return 0, flow.ContinueAsNew(1)
		}), "r", inAnHour)

		f.clock.RunFor(t, 3*time.Hour, e)

		requireWaitsFor(f, e, "r", "signal go#1")
		require.NoError(t, e.Cancel(f.ctx(), "r"))
		f.drain(e)
		require.Equal(t, "flow: cancelled", f.describe(e, "r").Summary.Outcome)
	})
}

func TestLimitBacklogDoesNotCountAgainstTheTimeout(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		e := f.engine(concurrencyOf(1))
		w := registerProcedure(e, "w", waitFor("go"))
		enqueue(f, w, "first", "", 0)
		f.drain(e)
		run := startWith(f, w, "r", flow.StartOptions{Timeout: time.Hour, Ticket: flow.Ticket{Limit: "l"}})
		f.clock.RunFor(t, 2*time.Hour, e)
		require.Zero(t, deadlineOf(f, e, "r"))

		require.NoError(t, e.Signal(f.ctx(), "first", "go", 1, ""))
		f.drain(e)

		require.WithinDuration(t, f.clock.Now().Add(time.Hour), deadlineOf(f, e, "r"), 0)
		f.clock.RunFor(t, time.Hour, e)
		requireTimedOut(f, e, "r", run)
		require.Zero(t, statsOf(f, e).Holders)
	})
}

func TestResumeCountsTheTimeoutAgain(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, fails := f.engine(flow.Options{LeaseFor: 24 * time.Hour}), true
		startWith(f, registerProcedure(e, "w", inOrder(func(c *flow.Context) error {
			return flow.Do(c, "slow", func(context.Context) error {
				if !fails {
					return nil
				}
				f.clock.Advance(2 * time.Hour)
				pollUntil(f, "the timeout is stored", func() bool { return deadlineOf(f, e, "r").IsZero() })
				return mongostore.Permanent(errors.New("declined"))
			})
		}, waitFor("go"))), "r", inAnHour)
		f.drain(e)
		f.requireStatus(e, "r", "FAILED")

		fails = false
		require.NoError(t, e.Resume(f.ctx(), "r"))
		f.drain(e)

		requireWaitsFor(f, e, "r", "deadline", "signal go#1")
		require.WithinDuration(t, f.clock.Now().Add(time.Hour), deadlineOf(f, e, "r"), 0)
	})
}

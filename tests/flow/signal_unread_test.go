package flow_test

import (
	"context"
	"errors"
	"log/slog"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func waitForNumber(timeout time.Duration) func(*flow.Context) (int, error) {
	return func(c *flow.Context) (int, error) { return flow.WaitForSignal[int](c, "n", timeout) }
}

func TestWaitPassesOverASignalThatDoesNotDecode(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		w := registerFunc(e, waitForNumber(time.Hour))
		for _, id := range []string{"good signal", "timeout", "cancel", "deploy"} {
			start(f, w, id, 0)
			require.NoError(t, e.Signal(t.Context(), id, "n", "4", ""))
			f.drain(e)
			f.requireStatus(e, id, "WAITING")
		}

		require.NoError(t, e.Signal(t.Context(), "good signal", "n", 4, ""))
		require.NoError(t, e.Cancel(t.Context(), "cancel"))
		f.drain(e)
		require.Equal(t, 4, result(f, w.Handle("good signal")))
		f.requireStatus(e, "cancel", "CANCELLED")

		f.clock.RunUntilIdle(t, deployFunc(f, func(c *flow.Context) (int, error) {
			if c.RunID() == "timeout" {
				return waitForNumber(time.Hour)(c)
			}
			text, err := flow.WaitForSignal[string](c, "n", time.Hour)
			return len(text), err
		}))
		require.Equal(t, "flow: timeout", f.describe(e, "timeout").Summary.Outcome)
		require.Equal(t, 1, result(f, w.Handle("deploy")))
	})
}

func TestSignalThatDoesNotDecodeStaysVisibleAndMakesSpace(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withTransactions(t, func(t *testing.T, f *fixture) {
		e, run := startFunc(f, waitForNumber(0))
		large := strings.Repeat("x", 600<<10)
		for range 2 {
			require.NoError(t, e.Signal(t.Context(), "run", "n", large, ""))
			f.drain(e)
		}
		require.NoError(t, e.Signal(t.Context(), "run", "n", 4, ""))
		f.drain(e)

		require.Equal(t, 4, result(f, run))
		d := f.describe(e, "run")
		reason := "cannot be decoded into int: json: cannot unmarshal string into Go value of type int"
		require.Equal(t, []flow.RejectedSignal{
			{Name: "n", Error: reason, At: f.clock.Now(), Dropped: true}, {Name: "n", Error: reason, At: f.clock.Now()},
		}, d.RejectedSignals)
		require.Equal(t, 1, d.UnreadSignals)
	})
}

func TestLateSignalLosesWhetherOrNotAnEngineRan(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		w := registerFunc(e, func(c *flow.Context) ([]any, error) {
			_, first := waitForNumber(15 * time.Minute)(c)
			second, err := waitForNumber(0)(c)
			return []any{errors.Is(first, flow.ErrTimeout), second}, err
		})
		for id, pass := range map[string]func(time.Duration){
			"engine ran": func(d time.Duration) { f.clock.RunFor(t, d, e) }, "no engine ran": func(d time.Duration) { f.clock.Advance(d) },
		} {
			run := start(f, w, id, 0)
			f.drain(e)
			pass(3 * time.Hour)
			require.NoError(t, e.Signal(t.Context(), id, "n", 7, ""))
			f.drain(e)

			f.requireStatus(e, id, "DONE")
			require.Equal(t, []any{true, 7.0}, result(f, run), id)
		}
	})
}

func TestSignalThatWasReadDoesNotCountAgainstTheLimit(t *testing.T) {
	withTransactions(t, func(t *testing.T, f *fixture) {
		sender, large := f.engine(flow.Options{}), strings.Repeat("x", 600<<10)
		e, run := startFunc(f, func(c *flow.Context) (int, error) {
			first, _ := flow.WaitForSignal[string](c, "page", 0)
			err := flow.Do(c, "process", func(ctx context.Context) error {
				err := sender.Signal(ctx, "run", "page", large+"!", "")
				assert.ErrorIs(t, sender.Signal(ctx, "run", "page", large, ""), flow.ErrTooManySignals)
				return err
			}, flow.StepOptions{MaxAttempts: 1})
			if err != nil {
				return 0, err
			}
			second, err := flow.WaitForSignal[string](c, "page", 0)
			return len(second) - len(first), err
		})
		require.NoError(t, sender.Signal(t.Context(), "run", "page", large, ""))
		f.drain(e)

		require.Equal(t, 1, result(f, run))
	})
}

// Write makes a stepJournal the output of a logger.
func (j *stepJournal) Write(line []byte) (int, error) {
	j.add(string(line))
	return len(line), nil
}

func TestRunThatFinishesWithUnreadSignalsLogsAWarning(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var log stepJournal
		e := f.engineOn(f.client, mongostore.Config{Clock: f.clock, Logger: slog.New(slog.NewTextHandler(&log, nil))}, flow.Options{})
		w := registerFunc(e, waitForNumber(0))
		for id, signals := range map[string]int{"all-read": 1, "surplus": 3, "terminated": 1} {
			start(f, w, id, 0)
			for range signals {
				require.NoError(t, e.Signal(t.Context(), id, "n", 1, ""))
			}
		}
		require.NoError(t, e.Terminate(t.Context(), "terminated", ""))
		f.drain(e)

		text := strings.Join(log.all(), "")
		require.Equal(t, 2, strings.Count(text, `level=WARN msg="flow: a run has finished with unread signals"`), text)
		require.Regexp(t, `run=surplus .*unread=2 oldest=n`, text)
		require.Regexp(t, `run=terminated .*unread=1 oldest=n`, text)
	})
}

func TestWaitWithoutTimeoutTakesASignalOnceADeployHasFixedItsType(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		w := registerFunc(e, waitForNumber(0))
		fixed := deployFunc(f, func(c *flow.Context) (int, error) {
			text, err := flow.WaitForSignal[string](c, "n", 0)
			return len(text), err
		})
		start(f, w, "old", 0)
		require.NoError(t, e.Signal(t.Context(), "old", "n", "4", ""))
		f.drain(e)
		f.clock.Advance(8 * 24 * time.Hour)
		f.clock.RunUntilIdle(t, e)
		start(f, w, "recent", 0)
		require.NoError(t, e.Signal(t.Context(), "recent", "n", "4", ""))
		f.clock.RunFor(t, 3*time.Hour, e)

		f.clock.RunFor(t, time.Hour, fixed)
		f.requireStatus(e, "recent", "DONE")
		require.NoError(t, e.Resume(t.Context(), "old"))
		f.drain(fixed)
		f.requireStatus(e, "old", "DONE")
	})
}

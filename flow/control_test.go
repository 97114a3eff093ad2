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
)

func TestDeleteRemovesOnlyAFinishedRunAndItsCheckpoints(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		w := registerStepThenSleep(e, new(stepJournal))
		start(f, w, "r", time.Hour)
		start(f, w, "r2", 0)
		require.ErrorIs(t, e.Delete(t.Context(), "r"), mongostore.ErrConflict)
		f.drain(e)
		require.ErrorIs(t, e.Delete(t.Context(), "r"), mongostore.ErrConflict)
		require.Len(t, f.checkpoints(e, "r"), 1)
		f.clock.RunUntilIdle(t, e)

		require.NoError(t, e.Delete(t.Context(), "r"))

		requireRunDeleted(f, e, "r")
		require.Len(t, f.checkpoints(e, "r2"), 1)
		require.ErrorIs(t, e.Delete(t.Context(), "r"), mongostore.ErrNotFound)
	})
}

func TestDeleteWaitsUntilAChildHasNotifiedItsParent(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		start(f, registerParentOf(e, registerWaitingChild(e)), "r", "c")
		f.drain(e)
		require.NoError(t, e.Terminate(t.Context(), "c", ""))

		require.ErrorIs(t, e.Delete(t.Context(), "c"), mongostore.ErrConflict)
		f.drain(e)

		f.requireStatus(e, "r", "DONE")
		require.NoError(t, e.Delete(t.Context(), "c"))
	})
}

func TestIDIsReusableAfterACrashInDelete(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var keys stepJournal
		e := f.engine(flow.Options{Retention: time.Hour})
		w := registerProcedure(e, "w", func(c *flow.Context) error {
			record := func(ctx context.Context) error { keys.add(flow.IdempotencyKey(ctx)); return nil }
			return errors.Join(flow.Do(c, "a", record), flow.Do(c, "b", record), awaitBareSignal(c, "end"))
		})
		start(f, w, "r", 0)
		f.drain(e)
		require.NoError(t, e.Terminate(t.Context(), "r", ""))
		crashing, proxy := engineBehindProxy(f, flow.Options{})
		cutCommandsTo(proxy, "delete flow_checkpoints")

		require.Error(t, crashing.Delete(t.Context(), "r"))
		require.Equal(t, 2, countStoredCheckpoints(f, "r"))
		start(f, w, "r", 0) // at the same time by the clock
		f.drain(e)

		all := keys.all()
		require.Len(t, all, 4)
		require.NotContains(t, all[:2], all[2])
		require.NotContains(t, all[:2], all[3])
		f.clock.Advance(2 * time.Hour)
		f.drain(e)
		require.Equal(t, 2, countStoredCheckpoints(f, "r"))
		require.Len(t, f.checkpoints(e, "r"), 2)
	})
}

// The new run has the same ID and version as the run that the old activation loaded.
func TestActivationOfADeletedRunCannotFinishItsSuccessor(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		deploy := func(e *flow.Engine, during func()) *flow.Workflow[string, string] {
			return flow.Register(e, "w", func(c *flow.Context, in string) (string, error) {
				return flow.Step(c, "echo", func(context.Context) (string, error) { during(); return in, nil })
			})
		}
		old, e := newFreezingProcess(f), f.engine(flow.Options{})
		start(f, deploy(old.Engine, old.freeze), "r", "old")
		require.True(t, old.drainUntilFrozen(1))
		require.NoError(t, e.Terminate(t.Context(), "r", ""))
		require.NoError(t, e.Delete(t.Context(), "r"))
		run := start(f, deploy(e, func() {}), "r", "new")

		old.thaw()
		f.drain(e)

		require.Equal(t, "new", result(f, run))
	})
}

func TestPauseHoldsARunBeforeItsNextStep(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		run := start(f, flow.Register(e, "w", func(c *flow.Context, _ int) (int, error) {
			_, _ = flow.Step(c, "hold", func(ctx context.Context) (bool, error) {
				defer f.clock.Advance(2 * time.Second)
				return e.Store().Pause(ctx, c.RunID())
			})
			_ = flow.Do(c, "next", func(context.Context) error { return nil })
			return 7, flow.Sleep(c, "nap", time.Hour)
		}), "run", 0)
		f.clock.RunFor(t, 2*time.Hour, e)
		require.NoError(t, e.Resume(t.Context(), "run"))
		f.clock.RunUntilIdle(t, e)
		require.Len(t, f.checkpoints(e, "run"), 1)
		f.requireStatus(e, "run", "RUNNING")

		_, err := e.Store().Resume(t.Context(), "run")
		require.NoError(t, err)
		f.clock.RunUntilIdle(t, e)
		require.Equal(t, 7, result(f, run))
	})
}

func TestPausedRunCanBeTerminatedAndOutlastsTheRetention(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{Retention: time.Hour})
		w := flow.Register(e, "w", func(*flow.Context, int) (int, error) { return 7, nil })
		run := start(f, w, "run", 0)
		_, err := e.Store().Pause(t.Context(), "run")
		require.NoError(t, err)
		require.NoError(t, e.Terminate(t.Context(), "run", "no longer needed"))
		f.clock.RunFor(t, 3*time.Hour, e)
		_, err = run.Result(f.ctx())
		require.ErrorContains(t, err, "no longer needed")

		require.NoError(t, e.Delete(t.Context(), "run"))
		_, err = e.Describe(t.Context(), "run")
		require.ErrorIs(t, err, mongostore.ErrNotFound)
		run = start(f, w, "run", 0)
		f.drain(e)
		require.Equal(t, 7, result(f, run))
	})
}

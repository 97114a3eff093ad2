package flow_test

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
)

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

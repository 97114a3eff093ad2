package flow_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestLongSeriesOfStepsStoresItsLabelsOnTheWay(t *testing.T) {
	onEachServer(t, func(t *testing.T, f *fixture) {
		const slice = 200 * time.Millisecond
		e := f.engine(flow.Options{})
		e.SetTimeSlice(slice)
		w := flow.Register(e, "import", func(c *flow.Context, _ int) (string, error) {
			c.SetLabel("stage", "copying")
			if err := flow.Do(c, "copy", func(context.Context) error { time.Sleep(slice); return nil }); err != nil {
				return "", err
			}
			return flow.Step(c, "read label", func(ctx context.Context) (string, error) {
				d, err := e.Describe(ctx, c.RunID())
				if err != nil {
					return "", err
				}
				return d.Summary.Labels()["stage"], nil
			})
		})
		run := start(f, w, "import-1", 0)
		f.drain(e)
		require.Equal(t, "copying", result(f, run))
	})
}

func TestBranchesThatOnlyRetryGiveUpTheirWorker(t *testing.T) {
	onEachServer(t, func(t *testing.T, f *fixture) {
		e := f.engineOn(f.client, mongostore.Config{}, flow.Options{Workers: 1, Step: flow.StepOptions{Backoff: func(int) time.Duration { return 20 * time.Millisecond }}})
		e.SetTimeSlice(100 * time.Millisecond)
		w := flow.Register(e, "fan out", func(c *flow.Context, _ int) (int, error) {
			return 0, flow.ForEach(c, make([]int, 3), 3, func(c *flow.Context, i, _ int) error {
				return flow.Do(c, fmt.Sprint("call ", i), func(context.Context) error { return errors.New("unavailable") })
			})
		})
		start(f, w, "run-1", 0)
		f.run(e)
		require.Eventually(t, func() bool {
			d, err := e.Describe(t.Context(), "run-1")
			return err == nil && len(d.Pending) == 3 && d.Pending[0].Error == "unavailable"
		}, mongotest.Timeout, 20*time.Millisecond)
	})
}

func TestRetryStateOfManyBranchesFitsTheRun(t *testing.T) {
	mongotest.SkipIfShort(t, "runs 4,200 branches")
	withTransactions(t, func(t *testing.T, f *fixture) {
		e, page := f.engine(flow.Options{}), errors.New(strings.Repeat("x", 4096))
		start(f, flow.Register(e, "w", func(c *flow.Context, n int) (int, error) {
			return 0, flow.ForEach(c, make([]int, n), n, func(c *flow.Context, i, _ int) error {
				return flow.Do(c, fmt.Sprint(i), func(context.Context) error { return mongostore.RetryAfter(time.Hour, page) })
			})
		}), "r", 4200)
		f.drain(e)
		f.requireStatus(e, "r", "RETRYING")
	})
}

package flow_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestLongSeriesOfStepsStoresItsLabelsOnTheWay(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		const slice = 200 * time.Millisecond
		e := f.engine(flow.Options{})
		*internalsOf(e).TimeSlice = slice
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
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engineOn(f.client, mongostore.Config{}, flow.Options{
			Workers: 1, Step: flow.StepOptions{Backoff: func(int) time.Duration { return 20 * time.Millisecond }},
		})
		*internalsOf(e).TimeSlice = 100 * time.Millisecond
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

func TestCancelEndsTheRetriesOfAStepWhoseAttemptsOutlastTheTimeSlice(t *testing.T) {
	withTransactions(t, func(t *testing.T, f *fixture) {
		const slice = 200 * time.Millisecond
		e := f.engine(flow.Options{Step: flow.StepOptions{Backoff: func(int) time.Duration { return time.Minute }}})
		*internalsOf(e).TimeSlice = slice
		start(f, flow.Register(e, "w", func(c *flow.Context, _ int) (int, error) {
			return 0, flow.Do(c, "export", func(context.Context) error { time.Sleep(slice); return errors.New("timed out") })
		}), "r", 0)
		require.NoError(t, e.Cancel(f.ctx(), "r"))
		f.clock.RunFor(t, 5*time.Minute, e)
		f.requireStatus(e, "r", "CANCELLED")
	})
}

func TestBranchKeepsRetryingWhileASiblingThatOnceFailedWorks(t *testing.T) {
	withTransactions(t, func(t *testing.T, f *fixture) {
		const slice = 300 * time.Millisecond
		e := f.engineOn(f.client, mongostore.Config{}, flow.Options{Step: flow.StepOptions{Backoff: constantBackoff(10 * time.Millisecond)}})
		*internalsOf(e).TimeSlice = slice
		var copies, pings atomic.Int32
		copying, pinged := make(chan struct{}), make(chan struct{})
		run := start(f, flow.Register(e, "w", func(c *flow.Context, _ int) (retried bool, err error) {
			err = flow.Parallel(c, func(c *flow.Context) error {
				err := flow.Do(c, "connect", func(context.Context) error {
					if copies.Add(1) == 1 {
						time.Sleep(slice)
						return errors.New("503")
					}
					close(copying)
					time.Sleep(100 * time.Millisecond)
					return nil
				})
				if err != nil {
					return err
				}
				retried, err = flow.Step(c, "long copy", func(context.Context) (bool, error) {
					select {
					case <-pinged:
						return true, nil
					case <-f.ctx().Done():
						return false, nil
					}
				})
				return err
			}, func(c *flow.Context) error {
				return flow.Do(c, "ping", func(context.Context) error {
					if <-copying; pings.Add(1) == 1 {
						return errors.New("503")
					}
					close(pinged)
					return nil
				})
			})
			return retried, err
		}), "r", 0)
		f.run(e)
		require.True(t, result(f, run), "a backoff of 10 ms lasted until the sibling had finished")
	})
}

func TestBugBlocksARunWhosePendingCallsDoNotFit(t *testing.T) {
	mongotest.SkipIfShort(t, "runs 17,000 branches")
	withTransactions(t, func(t *testing.T, f *fixture) {
		const n = 17000
		e := f.engine(flow.Options{})
		start(f, flow.Register(e, "w", func(c *flow.Context, _ int) (int, error) {
			var asleep sync.WaitGroup
			asleep.Add(n)
			return 0, flow.ForEach(c, make([]int, n+1), n+1, func(c *flow.Context, i, _ int) error {
				if i == n {
					asleep.Wait()
					panic("bug")
				}
				defer asleep.Done()
				return flow.Sleep(c, fmt.Sprint(i, strings.Repeat("x", 1000)), time.Hour)
			})
		}), "r", 0)
		_, err := e.Drain(t.Context()) // under -race, this can outlast mongotest.Timeout
		require.NoError(t, err)
		f.requireStatus(e, "r", "RETRYING")
	})
}

func TestRunWhoseReplayOutlastsTheTimeSliceStillFinishes(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		*internalsOf(e).TimeSlice = 0
		activations := 0
		run := start(f, flow.Register(e, "w", func(c *flow.Context, _ int) (int, error) {
			if activations++; activations > 10 {
				return 0, errors.New("the run yields without progress")
			}
			if err := flow.Sleep(c, "none", 0); err != nil {
				return 0, err
			}
			return flow.Step(c, "answer", func(context.Context) (int, error) { return 42, nil })
		}), "run-1", 0)
		f.drain(e)
		require.Equal(t, 42, result(f, run))
	})
}

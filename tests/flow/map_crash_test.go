package flow_test

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// crashInMap leaves a run of nine items, of which 0 and 4 are in progress and those between them have succeeded.
func crashInMap(f *fixture, steps *stepJournal) {
	crashed := newFreezingProcess(f)
	start(f, registerFunc(crashed.Engine, func(c *flow.Context) ([]int, error) {
		return mapOver(c, 9, 2, func(c *flow.Context, i int) error {
			if i == 0 || i == 4 {
				return steps.do(c, fmt.Sprint(i), crashed.freeze)
			}
			return steps.do(c, fmt.Sprint(i))
		})
	}), "run", 0)
	require.True(f.t, crashed.drainUntilFrozen(2))
}

// finishFailingMap lets item 0 fail, and returns the results of the Map.
func finishFailingMap(f *fixture, limit int, item func(c *flow.Context, i int) error) (results []int) {
	e := deployFunc(f, func(c *flow.Context) (_ []int, err error) {
		results, err = mapOver(c, 9, limit, func(c *flow.Context, i int) error {
			if i == 0 {
				return errors.New("declined")
			}
			return item(c, i)
		})
		return nil, err
	})
	f.clock.RunUntilIdle(f.t, e)
	f.requireStatus(e, "run", "FAILED")
	return results
}

func TestMapFinishesTheItemsOfACrashedProcessAfterAnError(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	addedStep := func(i int) call { return new(stepJournal).step(fmt.Sprint("added ", i)) }
	addedSleep := func(i int) call { return sleepFor(fmt.Sprint(i), time.Hour) }
	nothing := func(int) call { return inOrder() }
	for name, deploy := range map[string]struct {
		limit, begun  int
		before, after func(int) call
	}{
		"same calls":  {2, 5, nothing, nothing},
		"lower limit": {1, 5, nothing, nothing},
		"step before": {2, 6, addedStep, nothing},
		"step after":  {2, 6, nothing, addedStep},
		"sleep after": {2, 6, nothing, addedSleep},
	} {
		t.Run(name, func(t *testing.T) {
			onAnyServer(t, func(t *testing.T, f *fixture) {
				var steps stepJournal
				crashInMap(f, &steps)

				results := finishFailingMap(f, deploy.limit, func(c *flow.Context, i int) error {
					return inOrder(deploy.before(i), steps.step(fmt.Sprint(i)), deploy.after(i))(c)
				})

				require.Equal(t, append([]int{0, 2, 3, 4, 5, 6}[:deploy.begun], make([]int, 9-deploy.begun)...), results)
				require.ElementsMatch(t, []string{"0", "1", "2", "3", "4", "4", "5"}[:deploy.begun+1], steps.all())
			})
		})
	}
}

func TestMapFindsItsLastItemAfterACrashAndADeploy(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		items := func(all ...call) call {
			return func(c *flow.Context) error {
				_, err := mapOver(c, len(all), 1, func(c *flow.Context, i int) error { return all[i](c) })
				return err
			}
		}
		crashed := newFreezingProcess(f)
		crashes := func(c *flow.Context) error { return steps.do(c, "2", crashed.freeze) }
		start(f, registerProcedure(crashed.Engine, "job", items(steps.step("0"), steps.step("1"), crashes)), "run", 0)
		require.True(t, crashed.drainUntilFrozen(1))
		declines := func(c *flow.Context) error {
			return flow.Do(c, "check", func(context.Context) error { return mongostore.Permanent(errors.New("declined")) })
		}

		f.drain(deployCall(f, items(inOrder(steps.step("0"), steps.step("added")), inOrder(steps.step("1"), declines), steps.step("2"))))

		require.Equal(t, []string{"0", "1", "2", "added", "2"}, steps.all())
	})
}

func TestFormerLeaseHolderBeginsNoItemOfAStoppedMap(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		former := newFreezingProcess(f)
		start(f, registerFunc(former.Engine, func(c *flow.Context) ([]int, error) {
			return mapOver(c, 2, 1, func(c *flow.Context, i int) error { return steps.do(c, fmt.Sprint(i), former.freeze) })
		}), "run", 0)
		require.True(t, former.drainUntilFrozen(1))
		e := deployFunc(f, func(c *flow.Context) ([]int, error) {
			return mapOver(c, 2, 1, func(*flow.Context, int) error { return errors.New("declined") })
		})
		f.drain(e)
		f.requireStatus(e, "run", "FAILED")

		former.thaw()

		require.Equal(t, []string{"0"}, steps.all())
	})
}

// cancelAfterCrash freezes that many steps of the old code, and cancels the run. The current code may come to rest first.
func cancelAfterCrash(f *fixture, frozen int, old func(freeze func()) call, current call, restsFirst bool) {
	crashed := newFreezingProcess(f)
	start(f, registerProcedure(crashed.Engine, "job", old(crashed.freeze)), "run", 0)
	require.True(f.t, crashed.drainUntilFrozen(frozen))
	e := deployCall(f, current)
	if restsFirst {
		f.drain(e)
	}
	require.NoError(f.t, e.Cancel(f.ctx(), "run"))
	f.drain(e)
	f.requireStatus(e, "run", "CANCELLED")
}

// chargeUntilShipped refunds its charge if it is cancelled.
func chargeUntilShipped(steps *stepJournal, i int, during ...func()) call {
	return func(c *flow.Context) (err error) {
		if err = steps.do(c, fmt.Sprint("charge ", i), during...); err != nil {
			return err
		}
		if err = awaitBareSignal(c, fmt.Sprint("shipped ", i)); err != nil {
			return errors.Join(err, steps.do(c, fmt.Sprint("refund ", i)))
		}
		return nil
	}
}

func TestCrashAfterAMapWhoseLastItemMakesNoCallHidesNoStep(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		code := func(duringCharge func()) call {
			return inOrder(func(c *flow.Context) error {
				_, err := mapOver(c, 2, 1, func(c *flow.Context, i int) error { return []call{steps.step("item"), inOrder()}[i](c) })
				return err
			}, chargeUntilShipped(&steps, 0, duringCharge))
		}

		cancelAfterCrash(f, 1, code, code(func() {}), false)

		require.Equal(t, []string{"item", "charge 0", "charge 0", "refund 0"}, steps.all())
	})
}

func TestRollbackOfARaisedLimitAfterACrashHidesNoStepFromCancel(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		e := startCall(f, chargeAll(&steps, 1))
		f.drain(e)
		require.NoError(t, e.Signal(f.ctx(), "run", "shipped 0", 1, ""))

		cancelAfterCrash(f, 2, func(freeze func()) call { return chargeAll(&steps, 2, freeze) }, chargeAll(&steps, 1), true)

		require.ElementsMatch(t, []string{"charge 1", "refund 1", "charge 2", "refund 2"}, steps.all()[3:])
	})
}

func chargeAll(steps *stepJournal, limit int, during ...func()) call {
	return func(c *flow.Context) error {
		_, err := mapOver(c, 4, limit, func(c *flow.Context, i int) error { return chargeUntilShipped(steps, i, during...)(c) })
		return err
	}
}

func TestLowerLimitOfAMapAfterACrashHidesNoStepFromCancel(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal

		cancelAfterCrash(f, 2, func(freeze func()) call { return chargeAll(&steps, 2, freeze) }, chargeAll(&steps, 1), true)

		require.ElementsMatch(t, []string{"charge 0", "refund 0", "charge 1", "refund 1"}, steps.all()[2:])
	})
}

package flow_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// mapOver is a Map of count items whose results are their indexes plus one.
func mapOver(c *flow.Context, count, limit int, item func(c *flow.Context, i int) error) ([]int, error) {
	return flow.Map(c, "items", make([]string, count), limit, func(c *flow.Context, i int, _ string) (int, error) { return i + 1, item(c, i) })
}

func TestMapBeginsTheNextItemAsSoonAsAnyHasEnded(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var running overlap
		last := make(chan struct{})
		e, run := startFunc(f, func(c *flow.Context) ([]int, error) {
			return mapOver(c, 8, 2, func(c *flow.Context, i int) error {
				return new(stepJournal).do(c, fmt.Sprint(i), func() {
					defer running.enter()()
					switch i {
					case 0:
						awaitClosed(f, last)
					case 7:
						close(last)
					}
				})
			})
		})

		f.drain(e)

		require.Equal(t, []int{1, 2, 3, 4, 5, 6, 7, 8}, result(f, run))
		require.Equal(t, 2, running.highest())
		require.Nil(t, snapshotFields(f, e, "run")["maps"])
	})
}

func TestItemThatComputesBeforeItsFirstCallDoesNotStallANewMap(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		last := make(chan struct{})
		e, run := startFunc(f, func(c *flow.Context) ([]int, error) {
			return mapOver(c, 3, 2, func(_ *flow.Context, i int) error {
				switch i {
				case 0:
					awaitClosed(f, last)
				case 2:
					close(last)
				}
				return nil
			})
		})

		f.drain(e)

		require.Equal(t, []int{1, 2, 3}, result(f, run))
	})
}

// A commit for each item would make Cancel and Signal lose their races.
func TestItemsOfAMapCostNoCommit(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		*internalsOf(e).TimeSlice = time.Hour
		start(f, registerFunc(e, func(c *flow.Context) ([]int, error) {
			return mapOver(c, 20, 2, func(c *flow.Context, i int) error { return new(stepJournal).do(c, fmt.Sprint(i)) })
		}), "run", 0)

		f.drain(e)

		f.requireStatus(e, "run", "DONE")
		require.Equal(t, int64(2), f.describe(e, "run").Summary.Version)
	})
}

func TestSuspendedItemOfMapKeepsItsPlace(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, _ := startFunc(f, func(c *flow.Context) ([]int, error) {
			return mapOver(c, 5, 2, func(c *flow.Context, i int) error { return awaitBareSignal(c, fmt.Sprint(i)) })
		})
		f.drain(e)
		requireWaitsFor(f, e, "run", "signal 0#1", "signal 1#1")
		for i := 1; i < 4; i++ {
			require.NoError(t, e.Signal(f.ctx(), "run", fmt.Sprint(i), 1, ""))
			f.drain(e)
			requireWaitsFor(f, e, "run", "signal 0#1", fmt.Sprintf("signal %d#1", i+1))
		}
	})
}

// Item 0 fails on a later activation, long before the replay has begun the last item again.
func TestMapFinishesTheBegunItemsAfterAnErrorOnEveryReplay(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var begun, replays stepJournal
		failed := make(chan struct{})
		var hasFailed atomic.Bool
		e, _ := startFunc(f, func(c *flow.Context) (int, error) {
			results, err := mapOver(c, 20, 3, func(c *flow.Context, i int) error {
				if i == 1 && f.clock.Now().Hour() > 0 && !flow.IsDryRun(c) {
					awaitClosed(f, failed)
				}
				_ = begun.do(c, fmt.Sprint(i))
				switch i {
				case 0:
					_ = flow.Sleep(c, "0", time.Hour)
					if !hasFailed.Swap(true) {
						close(failed)
					}
					return errors.New("declined")
				case 5, 6:
					return flow.Sleep(c, fmt.Sprint(i), time.Duration(i)*time.Hour)
				}
				return nil
			})
			replays.add(fmt.Sprint(results[:8], err))
			return 0, inOrder(sleepFor("a", time.Hour), sleepFor("b", time.Hour))(c)
		})
		require.Zero(t, f.clock.Now().Hour())

		f.clock.RunUntilIdle(t, e)

		f.requireStatus(e, "run", "DONE")
		require.ElementsMatch(t, []string{"0", "1", "2", "3", "4", "5", "6"}, begun.all())
		require.Equal(t, slices.Repeat([]string{"[0 2 3 4 5 6 7 0] declined"}, 5), replays.all(), "three replays and two dry runs")
	})
}

func TestMapBeginsNoItemAfterACancellation(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	for name, opts := range map[string]flow.StepOptions{"Interruptible": interruptible, "IgnoreCancel": {IgnoreCancel: true}} {
		t.Run(name, func(t *testing.T) {
			onAnyServer(t, func(t *testing.T, f *fixture) {
				var steps, replays stepJournal
				e := f.engine(flow.Options{})
				start(f, registerProcedure(e, "w", func(c *flow.Context) error {
					results, err := mapOver(c, 5, 1, func(c *flow.Context, i int) error {
						return flow.Do(c, fmt.Sprint(i), func(context.Context) error {
							if steps.add(fmt.Sprint(i)); i == 1 {
								cancelAndAge(f, e, "run")()
							}
							return nil
						}, opts)
					})
					replays.add(fmt.Sprint(results, err))
					return errors.Join(err, inOrder(sleepFor("nap", time.Hour), steps.step("undo"))(c))
				}), "run", 0)

				f.clock.RunUntilIdle(t, e)

				f.requireStatus(e, "run", "CANCELLED")
				require.Equal(t, []string{"0", "1", "undo"}, steps.all())
				require.Equal(t, []string{"[1 2 0 0 0] flow: cancelled"}, slices.Compact(replays.all()))
			})
		})
	}
}

func TestResumeContinuesAMapWithItsRemainingItems(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		declines := map[int]bool{1: true, 3: true}
		e, run := startFunc(f, func(c *flow.Context) ([]int, error) {
			return mapOver(c, 5, 1, func(c *flow.Context, i int) error {
				return flow.Do(c, fmt.Sprint(i), func(context.Context) error {
					if steps.add(fmt.Sprint(i)); declines[i] {
						declines[i] = false
						return mongostore.Permanent(errors.New("declined"))
					}
					return nil
				})
			})
		})
		for range 2 {
			f.drain(e)
			require.NoError(t, e.Resume(f.ctx(), "run"))
		}
		f.drain(e)

		require.Equal(t, []int{1, 2, 3, 4, 5}, result(f, run))
		require.Equal(t, []string{"0", "1", "1", "2", "3", "3", "4"}, steps.all())
	})
}

func TestMapNestsAndBlocksTheRunAfterAPanic(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		version := func(panics bool) func(*flow.Context) ([][]int, error) {
			return func(c *flow.Context) ([][]int, error) {
				return flow.Map(c, "rows", []int{2, 0, 3}, 2, func(c *flow.Context, row, count int) ([]int, error) {
					return flow.Map(c, fmt.Sprint("row ", row), make([]int, count), 2, func(c *flow.Context, i, _ int) (int, error) {
						assert.NoError(t, flow.Sleep(c, fmt.Sprint(row, i), time.Second))
						if panics && row == 2 {
							panic("nil map")
						}
						return 10*row + i, nil
					})
				})
			}
		}
		e, run := startFunc(f, version(true))
		f.clock.RunFor(t, time.Second, e)
		requireBlockedBy(f, e, "run", "panic: nil map")

		f.clock.RunUntilIdle(t, deployFunc(f, version(false)))

		require.Equal(t, [][]int{{0, 1}, {}, {20, 21, 22}}, result(f, run))
	})
}

func TestMapWithALowerLimitReportsItsBegunItems(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps, seen stepJournal
		version := func(limit int) func(*flow.Context) (int, error) {
			return func(c *flow.Context) (int, error) {
				results, err := mapOver(c, 6, limit, func(c *flow.Context, i int) error {
					if i == 0 {
						_, err := flow.WaitForSignal[int](c, "approval", time.Hour)
						return err
					}
					return steps.do(c, fmt.Sprint("charge ", i))
				})
				seen.add(fmt.Sprint(results))
				return 0, err
			}
		}
		e, _ := startFunc(f, version(2))
		f.drain(e)
		require.Len(t, steps.all(), 5)
		f.clock.RunUntilIdle(t, deployFunc(f, version(1)))
		require.Equal(t, []string{"[0 2 3 4 5 6]"}, seen.all())
	})
}

func TestMapBeginsNoItemIfAFailureArrivesTogetherWithSuccesses(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		w := registerUndoingChild(e, new(stepJournal))
		start(f, registerFunc(e, func(c *flow.Context) ([]int, error) {
			return mapOver(c, 12, 4, func(c *flow.Context, i int) error { return awaitsChild(w, fmt.Sprint(i))(c) })
		}), "run", 0)
		f.drain(e)
		_, err := e.Store().Pause(f.ctx(), "run")
		require.NoError(t, err)
		for i := range 3 {
			require.NoError(t, e.Signal(f.ctx(), fmt.Sprint(i), "go", 1, ""))
		}
		require.NoError(t, e.Terminate(f.ctx(), "3", "declined"))
		f.drain(e)

		_, err = e.Store().Resume(f.ctx(), "run")
		require.NoError(t, err)
		f.drain(e)

		f.requireStatus(e, "run", "FAILED")
		require.NotContains(t, f.checkpoints(e, "run"), "start 4: result")
	})
}

// An item with two branches has left its history in one, and is still replaying in the other.
func TestMapWithBranchesBeginsNoItemAfterCancel(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		e, _ := startFunc(f, func(c *flow.Context) ([]int, error) {
			return mapOver(c, 30, 2, func(c *flow.Context, i int) error {
				pay := func(context.Context) error { steps.add(fmt.Sprint(i)); return nil }
				_ = flow.Do(c, fmt.Sprint("pay ", i), pay, flow.StepOptions{IgnoreCancel: true})
				return inParallel(waitFor(fmt.Sprint(i)), func(c *flow.Context) error {
					if i == 1 {
						time.Sleep(100 * time.Millisecond) // stands for a long replay
					}
					return new(stepJournal).do(c, fmt.Sprint("mail ", i))
				})(c)
			})
		})
		f.drain(e)
		require.NoError(t, e.Cancel(f.ctx(), "run"))
		f.drain(e)
		require.ElementsMatch(t, []string{"0", "1"}, steps.all())
	})
}

func TestResumedMapBeginsNoItemAfterCancel(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var paid stepJournal
		var isUp atomic.Bool
		e := f.engine(flow.Options{})
		start(f, registerFunc(e, func(c *flow.Context) ([]int, error) {
			return mapOver(c, 9, 3, func(c *flow.Context, i int) error {
				return flow.Do(c, fmt.Sprint(i), func(context.Context) error {
					if !isUp.Load() {
						return mongostore.Permanent(errors.New("down"))
					}
					paid.add(fmt.Sprint(i))
					return nil
				}, flow.StepOptions{IgnoreCancel: true})
			})
		}), "run", 0)
		f.drain(e)
		isUp.Store(true)
		require.NoError(t, e.Resume(f.ctx(), "run"))
		require.NoError(t, e.Cancel(f.ctx(), "run"))
		f.drain(e)
		require.ElementsMatch(t, []string{"0", "1", "2"}, paid.all())
	})
}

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
		limit, begun int
		after        func(int) call
	}{
		"same calls":  {2, 5, nothing},
		"lower limit": {1, 5, nothing},
		"added step":  {3, 7, addedStep}, // with a lower limit, the dry run would not get to item 3
		"added sleep": {3, 7, addedSleep},
	} {
		t.Run(name, func(t *testing.T) {
			onAnyServer(t, func(t *testing.T, f *fixture) {
				var steps stepJournal
				crashInMap(f, &steps)

				results := finishFailingMap(f, deploy.limit, func(c *flow.Context, i int) error {
					return inOrder(steps.step(fmt.Sprint(i)), deploy.after(i))(c)
				})

				require.Equal(t, append([]int{0, 2, 3, 4, 5, 6, 7}[:deploy.begun], make([]int, 9-deploy.begun)...), results)
				require.ElementsMatch(t, []string{"0", "1", "2", "3", "4", "4", "5", "6"}[:deploy.begun+1], steps.all())
			})
		})
	}
}

func TestMapIsBlockedIfAnAddedCallKeepsItFromAFinishedItem(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		crashInMap(f, &steps)

		e := deployFunc(f, func(c *flow.Context) ([]int, error) {
			return mapOver(c, 9, 2, func(c *flow.Context, i int) error {
				return inOrder(steps.step(fmt.Sprint(i)), steps.step(fmt.Sprint("added ", i)))(c)
			})
		})
		f.drain(e)

		requireBlockedBy(f, e, "run", missesCall("step 2"))
		require.ElementsMatch(t, []string{"0", "1", "2", "3", "4"}, steps.all())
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

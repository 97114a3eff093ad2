package flow_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// cancelAfterAddedCheck cancels a charged order after a deploy has put a call before the charge. Unless that call
// returns good, the function returns decline.
func cancelAfterAddedCheck[T comparable](t *testing.T, good T, decline error) {
	type child = *flow.Workflow[int, T]
	step := func(c *flow.Context, try func(context.Context) error) (T, error) {
		return flow.Step(c, "check", func(ctx context.Context) (T, error) { return good, try(ctx) })
	}
	failsAfterCancel, failsBeforeCancel := failTimes(3), failTimes(3)
	for name, check := range map[string]func(*flow.Context, child) (T, error){
		"failing step":  func(c *flow.Context, _ child) (T, error) { return step(c, failsAfterCancel) },
		"retrying step": func(c *flow.Context, _ child) (T, error) { return step(c, failsBeforeCancel) },
		"child":         func(c *flow.Context, w child) (T, error) { return flow.RunChild(c, w, "child", 0) },
		"signal":        func(c *flow.Context, _ child) (T, error) { return flow.WaitForSignal[T](c, "approved", 0) },
		"signal and mail": func(c *flow.Context, _ child) (T, error) {
			got, err := flow.WaitForSignal[T](c, "approved", 0)
			if err == nil && got != good {
				err = new(stepJournal).do(c, "mail")
			}
			return got, err
		},
		"sleep and step": func(c *flow.Context, _ child) (T, error) {
			if err := flow.Sleep(c, "nap", time.Hour); err != nil {
				return good, err
			}
			return step(c, failTimes(0))
		},
	} {
		if strings.HasPrefix(name, "signal") && decline == nil && any(good) != true {
			continue // a dry run cannot tell this deploy from one that has replaced the charge with the wait
		}
		t.Run(fmt.Sprint(name, " ", good, " ", decline), func(t *testing.T) {
			withTransactions(t, func(t *testing.T, f *fixture) {
				var steps stepJournal
				order := steps.order(sleepFor("pack", time.Second), waitFor("shipped"))
				old, e := f.engine(flow.Options{}), f.engine(flow.Options{Step: flow.StepOptions{Backoff: constantBackoff(time.Second)}})
				start(f, registerProcedure(old, "w", order), "run", 0)
				f.drain(old)
				w := flow.Register(e, "child", func(*flow.Context, int) (T, error) { return good, nil })
				registerProcedure(e, "w", func(c *flow.Context) error {
					switch got, err := check(c, w); {
					case err != nil:
						return err
					case got != good:
						return decline
					}
					return order(c)
				})
				if name == "retrying step" {
					f.clock.RunFor(t, time.Second, e)
					f.requireStatus(e, "run", "RETRYING")
				}

				require.NoError(t, e.Cancel(t.Context(), "run"))
				f.clock.RunFor(t, 5*time.Second, e)
				if strings.HasPrefix(name, "signal") {
					require.NoError(t, e.Signal(t.Context(), "run", "approved", good, ""))
					f.drain(e)
				}

				require.Equal(t, []string{"charge", "refund"}, steps.all())
			})
		})
	}
}

func TestCancelGetsPastAnAddedCallWhoseResultIsChecked(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	cancelAfterAddedCheck(t, true, nil)
	cancelAfterAddedCheck(t, 5, nil)
	cancelAfterAddedCheck(t, "approved", errors.New("fraud"))
}

func TestCancelAfterADeployThatMovesOrGuardsAStoredStep(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	shipped, trial := waitFor("shipped"), sleepFor("trial", 24*time.Hour)
	for name, deploy := range map[string]func(j *stepJournal) (before, after call, want []string){
		"moved behind a sleep and a charge": func(j *stepJournal) (call, call, []string) {
			return inOrder(j.step("crm"), trial, j.step("charge")), inOrder(trial, j.step("charge"), j.step("crm")), []string{"crm"}
		},
		"moved behind two sleeps": func(j *stepJournal) (call, call, []string) {
			rest := inOrder(sleepFor("first", time.Minute), trial, j.step("charge"))
			return inOrder(j.step("crm"), rest), inOrder(rest, j.step("crm")), []string{"crm"}
		},
		"moved behind a wait": func(j *stepJournal) (call, call, []string) {
			return j.order(j.step("invoice"), shipped), j.order(shipped, j.step("invoice"), j.step("mail")), []string{"charge", "invoice", "refund"}
		},
		"charge moved behind a sleep": func(j *stepJournal) (call, call, []string) {
			return j.order(trial, shipped), inOrder(trial, j.order(shipped)), []string{"charge", "refund"}
		},
		"charge with IgnoreCancel moved behind a sleep": func(j *stepJournal) (call, call, []string) {
			charge := func(c *flow.Context) error {
				return flow.Do(c, "charge", func(context.Context) error { return nil }, flow.StepOptions{IgnoreCancel: true})
			}
			return inOrder(charge, trial), func(c *flow.Context) error {
				undone, err := "nothing", trial(c)
				if err == nil {
					undone, err = "charge", inOrder(charge, shipped)(c)
				}
				return errors.Join(err, flow.Do(c, "undo", func(context.Context) error { j.add("undo " + undone); return nil }))
			}, []string{"undo charge"}
		},
		"charge depends on an added result": func(j *stepJournal) (call, call, []string) {
			return j.order(shipped), func(c *flow.Context) error {
				switch price, err := flow.Step(c, "price", func(context.Context) (int, error) { return 5, nil }); {
				case err != nil:
					return err
				case price == 0:
					return shipped(c)
				}
				return j.order(shipped)(c)
			}, []string{"charge", "refund"}
		},
	} {
		t.Run(name, func(t *testing.T) {
			withTransactions(t, func(t *testing.T, f *fixture) {
				var steps stepJournal
				before, after, want := deploy(&steps)
				f.drain(startCall(f, before))
				e := deployCall(f, after)
				f.clock.RunFor(t, time.Hour, e)

				require.NoError(t, e.Cancel(t.Context(), "run"))
				f.drain(e)

				require.Equal(t, want, steps.all())
				f.requireStatus(e, "run", "CANCELLED")
			})
		})
	}
}

func TestCancelOfAParentAfterADeploy(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	for name, addsSleep := range map[string]bool{"moved step": false, "added sleep": true} {
		t.Run(name, func(t *testing.T) {
			withTransactions(t, func(t *testing.T, f *fixture) {
				var steps stepJournal
				deploy := func(calls ...string) *flow.Engine {
					e := f.engine(flow.Options{})
					child := registerProcedure(e, "child", sleepFor("work", time.Minute))
					start(f, registerProcedure(e, "w", func(c *flow.Context) (err error) {
						for i, name := range calls {
							switch name {
							case "child":
								_, err = flow.RunChild(c, child, "child", 0)
							case "sleep":
								err = flow.Sleep(c, name, 24*time.Hour)
							default:
								err = steps.do(c, name)
							}
							if err != nil { // one step undoes everything, so its name does not show what the function has learned
								return errors.Join(err, flow.Do(c, "undo", func(context.Context) error { steps.add(fmt.Sprint(calls[:i])); return nil }))
							}
						}
						return nil
					}), "run", 0)
					return e
				}
				f.drain(deploy("charge", "child", "ship"))
				e, want := deploy("child", "charge", "ship"), "[child charge]"
				if addsSleep {
					e, want = deploy("sleep", "charge", "child", "ship"), "[sleep charge child]"
					f.clock.RunFor(t, time.Hour, e)
				}

				require.NoError(t, e.Cancel(t.Context(), "run"))
				f.clock.RunFor(t, time.Hour, e)

				require.Equal(t, []string{"charge", want}, steps.all())
			})
		})
	}
}

func TestRemovedCallsDoNotDisableCancel(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withTransactions(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		f.drain(startCall(f, inOrder(steps.step("preview"), sleepFor("review", time.Hour))))
		cancel, sent := cancelAndAge(f, f.engine(flow.Options{}), "run"), 0
		e := deployCall(f, func(c *flow.Context) (err error) {
			for i := 0; i < 50 && err == nil; i++ {
				_, err = flow.Step(c, fmt.Sprint("mail ", i), func(context.Context) (string, error) {
					if sent++; sent == 10 {
						cancel()
					}
					return "id", nil
				})
			}
			return err
		})

		f.clock.RunFor(t, 2*time.Hour, e)

		require.Equal(t, 10, sent)
		f.requireStatus(e, "run", "CANCELLED")
	})
}

func TestCancelEndsTheRetriesOfAStepAfterADeploy(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	failing := func(name string) call {
		return func(c *flow.Context) error {
			id, err := flow.Step(c, name, func(context.Context) (string, error) {
				return "", mongostore.RetryAfter(time.Minute, errors.New("503"))
			})
			if err == nil && id == "" {
				err = errors.New("not booked")
			}
			return err
		}
	}
	for name, test := range map[string]struct {
		before, after call
		within        time.Duration
	}{
		"removed step": {inOrder(new(stepJournal).step("removed"), failing("a")), failing("a"), 0},
		"renamed step": {failing("a"), failing("b"), 0},
		"replaced step": {inOrder(new(stepJournal).step("removed"), waitFor("go")), func(c *flow.Context) error {
			if err := failing("added")(c); errors.Is(err, flow.ErrCancelled) {
				return err
			}
			return awaitBareSignal(c, "go")
		}, 20 * time.Minute},
	} {
		t.Run(name, func(t *testing.T) {
			withTransactions(t, func(t *testing.T, f *fixture) {
				f.drain(startCall(f, test.before))
				e := deployCall(f, test.after)

				require.NoError(t, e.Cancel(t.Context(), "run"))
				f.clock.RunFor(t, test.within, e)

				f.requireStatus(e, "run", "CANCELLED")
			})
		})
	}
}

func TestCancelGetsPastAddedCallsToAChargeThatHasBegun(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	cancelBegunChargeAfterAddedCheck(t, sleepFor("nap", 24*time.Hour), true)
	cancelBegunChargeAfterAddedCheck(t, new(stepJournal).step("log"), "approved")
}

func cancelBegunChargeAfterAddedCheck[T comparable](t *testing.T, added call, good T) {
	for name, isShutDown := range map[string]bool{"in its backoff": false, "ended by a shutdown": true} {
		t.Run(fmt.Sprint(name, " ", good), func(t *testing.T) {
			withTransactions(t, func(t *testing.T, f *fixture) {
				var steps stepJournal
				stopping, shutDown := context.WithCancel(f.ctx())
				defer shutDown()
				charge := func(context.Context) error {
					switch steps.add("charge"); {
					case len(steps.all()) > 1:
						return nil
					case isShutDown:
						shutDown()
						return context.Canceled
					}
					return mongostore.RetryAfter(time.Minute, errors.New("the reply was lost"))
				}
				order := func(c *flow.Context) error {
					if err := flow.Do(c, "charge", charge, flow.StepOptions{IgnoreCancel: !isShutDown}); err != nil {
						return err
					}
					return errors.Join(awaitBareSignal(c, "shipped"), steps.do(c, "refund"))
				}
				check := func(c *flow.Context) error {
					got, err := flow.Step(c, "check", func(context.Context) (T, error) { steps.add("check"); return good, nil })
					if err == nil && got != good {
						err = errors.New("fraud")
					}
					return err
				}
				var earlier []call // they must not count against the limits of a doubt
				for i := range 6 {
					earlier = append(earlier, new(stepJournal).step(fmt.Sprint(i)))
				}
				_, _ = startCall(f, inOrder(inOrder(earlier...), order)).Drain(stopping)
				e := deployCall(f, inOrder(inOrder(earlier...), added, check, order))

				require.NoError(t, e.Cancel(t.Context(), "run"))
				f.clock.RunFor(t, time.Hour, e)

				require.Equal(t, []string{"charge", "check", "charge", "refund"}, steps.all())
			})
		})
	}
}

func TestRemovedStepThatHadBegunDoesNotDisableCancel(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	for name, test := range map[string]struct {
		first   call
		charges int
	}{"sleep": {sleepFor("cooling off", 24*time.Hour), 0}, "signal": {waitFor("go"), 0}, "steps": {inOrder(), 5}} {
		t.Run(name, func(t *testing.T) {
			withTransactions(t, func(t *testing.T, f *fixture) {
				f.drain(startCall(f, func(c *flow.Context) error {
					return flow.Do(c, "stuck", failTimes(1), flow.StepOptions{IgnoreCancel: true, Backoff: constantBackoff(time.Hour)})
				}))
				var steps stepJournal
				e := deployCall(f, inOrder(test.first, func(c *flow.Context) error {
					for i := range 10 {
						id, err := flow.Step(c, fmt.Sprint(i), func(context.Context) (string, error) { steps.add("charge"); return "id", nil })
						if id == "" {
							return errors.Join(err, errors.New("not charged"))
						}
					}
					return nil
				}))

				require.NoError(t, e.Cancel(t.Context(), "run"))
				f.drain(e)

				require.Len(t, steps.all(), test.charges)
				f.requireStatus(e, "run", "CANCELLED")
			})
		})
	}
}

type call = func(*flow.Context) error

// inOrder makes the calls until one returns an error.
func inOrder(calls ...call) call {
	return func(c *flow.Context) error {
		for _, call := range calls {
			if err := call(c); err != nil {
				return err
			}
		}
		return nil
	}
}

func (j *stepJournal) step(name string) call {
	return func(c *flow.Context) error { return j.do(c, name) }
}

// order charges, makes the calls, and refunds if one of them returns an error.
func (j *stepJournal) order(afterCharge ...call) call {
	return inOrder(j.step("charge"), func(c *flow.Context) error {
		err := inOrder(afterCharge...)(c)
		if err != nil {
			err = errors.Join(err, j.do(c, "refund"))
		}
		return err
	})
}

// check is a step with a result, on which the rest of the function depends.
func (j *stepJournal) check(c *flow.Context) error {
	isFine, err := flow.Step(c, "check", func(context.Context) (bool, error) { j.add("check"); return true, nil })
	if err == nil && !isFine {
		err = errors.New("fraud")
	}
	return err
}

func sleepFor(name string, d time.Duration) call {
	return func(c *flow.Context) error { return flow.Sleep(c, name, d) }
}

func waitFor(name string) call {
	return func(c *flow.Context) error { return awaitBareSignal(c, name) }
}

func inParallel(branches ...call) call {
	return func(c *flow.Context) error { return flow.Parallel(c, branches...) }
}

func deployCall(f *fixture, fn call) *flow.Engine {
	return deployFunc(f, func(c *flow.Context) (int, error) { return 0, fn(c) })
}

func startCall(f *fixture, fn call) *flow.Engine {
	e, _ := startFunc(f, func(c *flow.Context) (int, error) { return 0, fn(c) })
	return e
}

func TestCancelAfterADeployLetsTheFunctionLearnOfEveryStoredResult(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	shipped, nap := waitFor("shipped"), sleepFor("nap", time.Hour)
	for name, deploy := range map[string]func(j *stepJournal) (before, after call, want []string){
		"added sleep": func(j *stepJournal) (call, call, []string) {
			return j.order(shipped), inOrder(nap, j.order(shipped)), []string{"charge", "refund"}
		},
		"two added steps": func(j *stepJournal) (call, call, []string) {
			return j.order(shipped), inOrder(j.step("a"), j.step("b"), j.order(shipped)), []string{"charge", "a", "b", "refund"}
		},
		"added check": func(j *stepJournal) (call, call, []string) {
			return j.order(shipped), inOrder(j.step("a"), j.check, j.order(shipped)), []string{"charge", "a", "check", "refund"}
		},
		"added sleep and check": func(j *stepJournal) (call, call, []string) {
			return j.order(shipped), inOrder(nap, j.check, j.order(shipped)), []string{"charge", "check", "refund"}
		},
		"added check that declines without an error": func(j *stepJournal) (call, call, []string) {
			return j.order(shipped), func(c *flow.Context) error {
				if isInStock, err := flow.Step(c, "stock", func(context.Context) (bool, error) { return true, nil }); !isInStock {
					return err
				}
				return j.order(shipped)(c)
			}, []string{"charge", "refund"}
		},
		"added branches": func(j *stepJournal) (call, call, []string) {
			return j.order(shipped), inOrder(inParallel(nap, j.step("a")), j.order(shipped)), []string{"charge", "a", "refund"}
		},
		"sleep added in a branch": func(j *stepJournal) (call, call, []string) {
			return inParallel(waitFor("x"), j.order(shipped)), inParallel(waitFor("x"), inOrder(nap, j.order(shipped))), []string{"charge", "refund"}
		},
		"added between reordered steps": func(j *stepJournal) (call, call, []string) {
			return j.order(j.step("a"), shipped), inOrder(j.step("a"), nap, j.order(shipped)), []string{"charge", "a", "refund"}
		},
		"step added after the charge": func(j *stepJournal) (call, call, []string) {
			return j.order(shipped), j.order(j.step("a"), shipped), []string{"charge", "refund"}
		},
		"removed step and wait": func(j *stepJournal) (call, call, []string) {
			return j.order(j.step("ask"), waitFor("review")), j.order(j.step("ship"), shipped), []string{"charge", "ask", "refund"}
		},
		"removed step and added sleep": func(j *stepJournal) (call, call, []string) {
			return j.order(j.step("a"), shipped), inOrder(nap, j.order(j.step("ship"))), []string{"charge", "a", "refund"}
		},
	} {
		t.Run(name, func(t *testing.T) {
			withTransactions(t, func(t *testing.T, f *fixture) {
				var steps stepJournal
				before, after, want := deploy(&steps)
				f.drain(startCall(f, before))

				e := deployCall(f, after)
				require.NoError(t, e.Cancel(t.Context(), "run"))
				f.drain(e)

				require.Equal(t, want, steps.all())
				f.requireStatus(e, "run", "CANCELLED")
			})
		})
	}
}

func TestCancelEndsAnAddedSleepAtWhichTheRunAlreadyWaits(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		order := steps.order(sleepFor("pack", time.Minute), waitFor("shipped"))
		f.drain(startCall(f, order))
		e := deployCall(f, inOrder(sleepFor("added", 24*time.Hour), order))
		f.clock.RunFor(t, time.Hour, e)

		require.NoError(t, e.Cancel(t.Context(), "run"))
		f.drain(e)

		require.Equal(t, []string{"charge", "refund"}, steps.all())
	})
}

func TestAddedWaitAheadOfTheChargeBlocksACancelledRunUntilItsSignal(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		order := steps.order(waitFor("shipped"))
		f.drain(startCall(f, order))
		e := deployCall(f, inOrder(waitFor("approved"), order))
		require.NoError(t, e.Cancel(t.Context(), "run"))
		f.drain(e)
		requireBlockedBy(f, e, "run", `the wait for signal "approved" ahead of stored results`)

		require.NoError(t, e.Signal(t.Context(), "run", "approved", nil, ""))
		f.drain(e)

		require.Equal(t, []string{"charge", "refund"}, steps.all())
	})
}

func TestDeployDuringACompensationDoesNotCutItShort(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		order := inOrder(steps.step("charge"), func(c *flow.Context) error {
			return errors.Join(awaitBareSignal(c, "shipped"), flow.Sleep(c, "before the refund", time.Hour), steps.do(c, "refund"))
		})
		old := startCall(f, order)
		f.drain(old)
		require.NoError(t, old.Cancel(t.Context(), "run"))
		f.drain(old)

		f.clock.RunUntilIdle(t, deployCall(f, inOrder(sleepFor("added", time.Minute), order)))

		require.Equal(t, []string{"charge", "refund"}, steps.all())
	})
}

// checkEach makes n steps, each of which ends the function unless it returns true.
func (j *stepJournal) checkEach(n int) call {
	return func(c *flow.Context) error {
		for i := range n {
			isFine, err := flow.Step(c, strconv.Itoa(i), func(context.Context) (bool, error) { j.add("check"); return true, nil })
			if !isFine {
				return errors.Join(err, errors.New("declined"))
			}
		}
		return nil
	}
}

func TestCancelGetsPastManyAddedChecksToTheRefund(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	for name, isSuspended := range map[string]bool{"suspended": true, "stopped by a shutdown": false} {
		t.Run(name, func(t *testing.T) {
			withTransactions(t, func(t *testing.T, f *fixture) {
				var steps stepJournal
				stopping, shutDown := context.WithCancel(f.ctx())
				defer shutDown()
				order := steps.order(func(c *flow.Context) error {
					if isSuspended {
						return awaitBareSignal(c, "shipped")
					}
					shutDown()
					return steps.do(c, "ship")
				})
				_, _ = startCall(f, order).Drain(stopping)
				e := deployCall(f, inOrder(steps.checkEach(12), order))

				require.NoError(t, e.Cancel(t.Context(), "run"))
				f.drain(e)

				require.Equal(t, slices.Concat([]string{"charge"}, slices.Repeat([]string{"check"}, 12), []string{"refund"}), steps.all())
			})
		})
	}
}

func TestDoubtAboutARemovedStepEndsAtTheRunsOwnWait(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		nap := sleepFor("nap", time.Hour)
		f.drain(startCall(f, inOrder(steps.step("removed"), nap)))
		e := deployCall(f, inOrder(func(c *flow.Context) error {
			_, err := flow.Step(c, "added", func(context.Context) (int, error) { return 0, nil })
			return err
		}, nap, steps.checkEach(20)))
		require.NoError(t, e.Cancel(t.Context(), "run"))
		f.drain(e)

		f.requireStatus(e, "run", "CANCELLED")
		require.Equal(t, []string{"step removed: result", "step added: result", "sleep nap: cancelled"}, f.checkpoints(e, "run"))
	})
}

func TestCancelledLoopRefundsEveryChargeInAnyOrder(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var charges, refunds stepJournal
		items, isShuffled := []string{"a", "b", "c", "d"}, false
		e := startCall(f, func(c *flow.Context) (err error) {
			if isShuffled { // as in a loop over a map
				items = append(items[1:], items[0])
			}
			var charged []string
			for _, item := range slices.Clone(items) {
				if err = charges.do(c, item); err != nil {
					break
				}
				if charged, err = append(charged, item), flow.Sleep(c, item, time.Hour); err != nil {
					break
				}
			}
			for _, item := range charged {
				_ = flow.Do(c, "refund "+item, func(context.Context) error { refunds.add(item); return nil })
			}
			return err
		})
		f.clock.RunFor(t, 90*time.Minute, e)
		isShuffled = true

		require.NoError(t, e.Cancel(t.Context(), "run"))
		f.drain(e)

		require.ElementsMatch(t, charges.all(), refunds.all())
	})
}

func TestDryRunDoesNotOverlapTheFunction(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var mu sync.Mutex
		var steps stepJournal
		withLock := func(fn call) call {
			return func(c *flow.Context) error {
				if !mu.TryLock() {
					t.Error("the function was called twice at once")
					return errors.New("locked")
				}
				defer mu.Unlock()
				return fn(c)
			}
		}
		order := steps.order(waitFor("shipped"))
		f.drain(startCall(f, order))
		e := deployCall(f, withLock(inOrder(steps.check, order)))

		require.NoError(t, e.Cancel(t.Context(), "run"))
		f.drain(e)

		require.Equal(t, []string{"charge", "check", "refund"}, steps.all())
	})
}

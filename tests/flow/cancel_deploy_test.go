package flow_test

import (
	"context"
	"errors"
	"slices"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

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

package flow_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

type intWorkflow = *flow.Workflow[int, int]

// registerUndoingChild registers a workflow that returns the payload of the signal "go". It records its ID if it is cancelled.
func registerUndoingChild(e *flow.Engine, undone *stepJournal) intWorkflow {
	return flow.Register(e, "child", func(c *flow.Context, _ int) (int, error) {
		n, err := flow.WaitForSignal[int](c, "go", 0)
		if err != nil {
			err = errors.Join(err, undone.do(c, c.RunID()))
		}
		return n, err
	})
}

func startsChild(w intWorkflow, id string, opts ...flow.StartOptions) call {
	return func(c *flow.Context) error { _, err := flow.StartChild(c, w, id, 0, opts...); return err }
}

func awaitsChild(w intWorkflow, id string, between ...call) call {
	return func(c *flow.Context) error {
		child, err := flow.StartChild(c, w, id, 0)
		if err == nil {
			err = inOrder(between...)(c)
		}
		if err == nil {
			_, err = child.Wait(c)
		}
		return err
	}
}

func TestWaitReturnsTheSameInEveryCallAndBranch(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		e := f.engine(flow.Options{})
		w := registerUndoingChild(e, &steps)
		run := start(f, registerFunc(e, func(c *flow.Context) (got [3]int, _ error) {
			child, err := flow.StartChild(c, w, "child", 0, flow.StartOptions{Labels: map[string]string{"k": "v"}})
			wait := func(i int) call { return func(c *flow.Context) (err error) { got[i], err = child.Wait(c); return err } }
			err = errors.Join(err, inOrder(steps.step("meanwhile"), inParallel(wait(0), wait(1)), wait(2))(c))
			return got, err
		}), "run", 0)
		f.drain(e)
		requireWaitsFor(f, e, "run", "child child")
		require.Equal(t, []string{"child"}, idsWithLabel(f, e, "k", "v"))

		require.NoError(t, e.Signal(f.ctx(), "child", "go", 7, ""))
		f.drain(e)

		require.Equal(t, [3]int{7, 7, 7}, result(f, run))
		require.ElementsMatch(t, []string{"start child: result", "step meanwhile: result", "child child: result"}, f.checkpoints(e, "run"))
	})
}

func TestAttachedChildIsCancelledWhenItsParentEnds(t *testing.T) {
	signal := func(f *fixture, e *flow.Engine) error { return e.Signal(f.ctx(), "run", "end", 1, "") }
	for name, test := range map[string]struct {
		returns error
		end     func(*fixture, *flow.Engine) error
	}{
		"return":        {nil, signal},
		"error":         {errors.New("declined"), signal},
		"ContinueAsNew": {flow.ContinueAsNew(1), signal},
		"Cancel":        {nil, func(f *fixture, e *flow.Engine) error { return e.Cancel(f.ctx(), "run") }},
		"Terminate":     {nil, func(f *fixture, e *flow.Engine) error { return e.Terminate(f.ctx(), "run", "") }},
		"Timeout":       {nil, func(f *fixture, _ *flow.Engine) error { f.clock.Advance(time.Hour); return nil }},
	} {
		t.Run(name, func(t *testing.T) {
			onAnyServer(t, func(t *testing.T, f *fixture) {
				var undone stepJournal
				e := f.engine(flow.Options{})
				w, delay := registerUndoingChild(e, &undone), flow.StartOptions{At: f.clock.Now().Add(24 * time.Hour)}
				startWith(f, flow.Register(e, "parent", func(c *flow.Context, generation int) (int, error) {
					if generation > 0 {
						return 0, nil
					}
					if err := inOrder(startsChild(w, "child"), startsChild(w, "delayed", delay), waitFor("end"))(c); err != nil {
						return 0, err
					}
					return 0, test.returns
				}), "run", inAnHour)
				f.drain(e)

				require.NoError(t, test.end(f, e))
				f.drain(e)

				f.requireStatus(e, "child", "CANCELLED")
				f.requireStatus(e, "delayed", "CANCELLED")
				require.Equal(t, []string{"child"}, undone.all())
				require.NoError(t, e.Delete(f.ctx(), "run"))
			})
		})
	}
}

func TestCancelledParentWaitsForItsChildrenAndKeepsTheirResults(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		e := f.engine(flow.Options{})
		w := flow.Register(e, "child", func(c *flow.Context, _ int) (int, error) {
			err := awaitBareSignal(c, "go")
			if c.RunID() == "completes" {
				return 7, nil
			}
			return 0, errors.Join(err, inOrder(sleepFor("slowly", time.Hour), steps.step("undo child"))(c))
		})
		start(f, registerProcedure(e, "parent", func(c *flow.Context) error {
			completes, _ := flow.StartChild(c, w, "completes", 0)
			undoes, _ := flow.StartChild(c, w, "undoes", 0)
			n, err := completes.Wait(c)
			assert.NoError(t, err)
			_, err = undoes.Wait(c)
			assert.Same(t, flow.ErrCancelled, err)
			return errors.Join(err, steps.do(c, fmt.Sprint("undo parent ", n)))
		}), "run", 0)
		f.drain(e)

		require.NoError(t, e.Cancel(f.ctx(), "run"))
		f.clock.RunUntilIdle(t, e)

		f.requireStatus(e, "run", "CANCELLED")
		require.Equal(t, []string{"undo child", "undo parent 7"}, steps.all())
	})
}

func TestChildThatCompensatesIsCancelledOnlyWhenItsParentEnds(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var undone stepJournal
		e := f.engine(flow.Options{})
		w := registerUndoingChild(e, &undone)
		startWith(f, registerProcedure(e, "parent", func(c *flow.Context) error {
			return errors.Join(awaitBareSignal(c, "never"), inOrder(startsChild(w, "leftover"), awaitsChild(w, "refund"))(c))
		}), "run", inAnHour)
		f.clock.RunFor(t, 2*time.Hour, e)
		require.NoError(t, e.Cancel(f.ctx(), "run"))
		f.drain(e)
		require.Empty(t, undone.all())

		require.NoError(t, e.Signal(f.ctx(), "refund", "go", 1, ""))
		f.drain(e)

		f.requireStatus(e, "run", "CANCELLED")
		require.Equal(t, []string{"leftover"}, undone.all())
	})
}

func TestCancelSparesChildrenOfRunChildAndRunsThatReuseAnID(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var undone stepJournal
		e := f.engine(flow.Options{})
		w := registerUndoingChild(e, &undone)
		start(f, registerProcedure(e, "parent", inOrder(awaitsChild(w, "reused"), startsChild(w, "attached"), func(c *flow.Context) error {
			_, err := flow.RunChild(c, w, "detached", 0)
			return err
		})), "run", 0)
		f.drain(e)
		require.NoError(t, e.Signal(f.ctx(), "reused", "go", 1, ""))
		f.drain(e)
		require.NoError(t, e.Delete(f.ctx(), "reused"))
		start(f, w, "reused", 0)

		require.NoError(t, e.Cancel(f.ctx(), "run"))
		f.drain(e)

		f.requireStatus(e, "run", "CANCELLED")
		require.Equal(t, []string{"attached"}, undone.all())
	})
}

func TestTerminateFindsAChildWhoseStartHasNoCheckpoint(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var undone stepJournal
		register := func(e *flow.Engine) intWorkflow {
			return registerProcedure(e, "parent", awaitsChild(registerUndoingChild(e, &undone), "child"))
		}
		var crashed *freezingProcess
		crashed = newFreezingProcessOn(f, clientWithCommandHook(f, "insert flow_checkpoints", func() { crashed.freeze() }), 1)
		start(f, register(crashed.Engine), "run", 0)
		require.True(t, crashed.drainUntilFrozen(1))
		e := f.engine(flow.Options{})
		register(e)

		// The operator's connection fails after the commit, so only the event can cancel the child.
		operator, proxy := engineBehindProxy(f, flow.Options{})
		proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
			if _, err := m.Request.LookupErr("filter", "$or"); err == nil {
				return mongotest.Cut
			}
			return mongotest.Pass
		})
		require.NoError(t, operator.Terminate(f.ctx(), "run", ""))
		require.Nil(t, snapshotFields(f, e, "child")["cancel"])
		require.ErrorIs(t, e.Delete(f.ctx(), "run"), mongostore.ErrConflict)
		f.drain(e)

		require.Equal(t, []string{"child"}, undone.all())
		require.NoError(t, e.Delete(f.ctx(), "run"))
	})
}

func TestResultOfAChildDoesNotDelayItsParentsCancellation(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		e := f.engine(flow.Options{})
		w := flow.Register(e, "child", func(*flow.Context, int) (int, error) { return 0, nil })
		start(f, registerProcedure(e, "parent", awaitsChild(w, "child", sleepFor("nap", time.Hour), steps.step("ship"))), "run", 0)
		f.drain(e)

		require.NoError(t, e.Cancel(f.ctx(), "run"))
		f.drain(e)

		f.requireStatus(e, "run", "CANCELLED")
		require.Empty(t, steps.all())
	})
}

func TestChildThatADeployPutBeforeAStoredResultCannotHideIt(t *testing.T) {
	for _, cancelsFirst := range []bool{true, false} {
		t.Run(fmt.Sprint("cancels first: ", cancelsFirst), func(t *testing.T) {
			onAnyServer(t, func(t *testing.T, f *fixture) {
				var steps stepJournal
				order := steps.order(waitFor("shipped"))
				f.drain(startCall(f, order))
				e := f.engine(flow.Options{})
				registerProcedure(e, "job", inOrder(awaitsChild(registerUndoingChild(e, new(stepJournal)), "check"), order))
				if !cancelsFirst {
					require.NoError(t, e.Signal(f.ctx(), "run", "shipped", 1, "")) // only wakes the run
					patchSnapshot(f, e, "run", func(fields map[string]any) { delete(fields, "signals") })
					f.drain(e)
				}
				require.NoError(t, e.Cancel(f.ctx(), "run"))
				f.drain(e)

				if cancelsFirst {
					require.NoError(t, e.Signal(f.ctx(), "check", "go", 1, ""))
				} else {
					requireBlockedBy(f, e, "run", `a deploy has put the child "check" ahead of stored results`)
					e = deployCall(f, order)
				}
				f.clock.RunFor(t, time.Minute, e)

				f.requireStatus(e, "run", "CANCELLED")
				require.Equal(t, []string{"charge", "refund"}, steps.all())
			})
		})
	}
}

func TestChildrenStopAlthoughTheyHoldAllWorkers(t *testing.T) {
	for name, stop := range map[string]func(*fixture, *flow.Engine) error{
		"Cancel":  func(f *fixture, e *flow.Engine) error { return e.Cancel(f.ctx(), "run") },
		"Timeout": func(f *fixture, _ *flow.Engine) error { f.clock.Advance(time.Hour); return nil },
	} {
		t.Run(name, func(t *testing.T) {
			onAnyServer(t, func(t *testing.T, f *fixture) {
				var begun stepJournal
				e := f.engine(flow.Options{Workers: 1, LeaseFor: 24 * time.Hour})
				w := flow.Register(e, "page", funcOfOneStepWithInput(func(ctx context.Context) error {
					begun.add("call")
					assert.NoError(t, stop(f, e))
					return awaitInterrupt(f, ctx)
				}))
				run := startWith(f, registerProcedure(e, "parent", func(c *flow.Context) error {
					return inParallel(awaitsChild(w, "a"), awaitsChild(w, "b"), awaitsChild(w, "c"))(c)
				}), "run", inAnHour)

				f.drain(e)

				f.requireStatus(e, "run", "CANCELLED")
				_, err := run.Result(f.ctx())
				require.Equal(t, name == "Timeout", errors.Is(err, flow.ErrTimeout), err)
				require.Len(t, begun.all(), 1)
			})
		})
	}
}

func funcOfOneStepWithInput(fn func(context.Context) error) func(*flow.Context, int) (int, error) {
	return func(c *flow.Context, _ int) (int, error) { return 0, flow.Do(c, "call", fn, interruptible) }
}

// The tree has a root, 9 children in another queue and 90 grandchildren. Each run has a step in progress.
func TestCancelEndsATreeInTwoQueuesAndEachRunCompensatesOnce(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		const runs = 100
		var undone stepJournal
		meet, haveBegun := newRendezvous(f, runs)
		ended := make(chan struct{}, runs)
		process := func(queue string) (*flow.Engine, intWorkflow) {
			byQueue, engines := map[string]intWorkflow{}, map[string]*flow.Engine{}
			for _, name := range []string{"", "other"} {
				engines[name] = f.engineOn(f.client, mongostore.Config{}, flow.Options{Queue: name, Workers: runs})
				byQueue[name] = flow.Register(engines[name], "node", func(c *flow.Context, level int) (int, error) {
					err := flow.Parallel(c, func(c *flow.Context) error {
						return flow.Do(c, "work", func(ctx context.Context) error {
							meet()
							defer func() { ended <- struct{}{} }()
							return awaitInterrupt(f, ctx)
						}, interruptible)
					}, func(c *flow.Context) error {
						return fanOut(c, byQueue[[]string{"other", "", ""}[level]], level+1, []int{9, 10, 0}[level])
					})
					return 0, errors.Join(err, undone.do(c, c.RunID()))
				})
			}
			f.run(engines[queue])
			return engines[""], byQueue[""]
		}
		process("")
		operator, node := process("other")
		root := start(f, node, "r", 0)
		awaitClosed(f, haveBegun)

		began := time.Now()
		require.NoError(t, operator.Cancel(f.ctx(), "r"))
		for range runs {
			<-ended
		}
		t.Logf("all %d steps ended %v after Cancel was called", runs, time.Since(began))

		_, err := root.Result(f.ctx())
		require.ErrorIs(t, err, flow.ErrCancelled)
		require.Len(t, undone.all(), runs)
		require.Len(t, slices.Compact(slices.Sorted(slices.Values(undone.all()))), runs)
	})
}

func fanOut(c *flow.Context, w intWorkflow, in, count int) error {
	_, err := flow.Map(c, "children", make([]int, count), 10, func(c *flow.Context, i, _ int) (int, error) {
		child, err := flow.StartChild(c, w, fmt.Sprintf("%s/%d", c.RunID(), i), in)
		if err != nil {
			return 0, err
		}
		return child.Wait(c)
	})
	return err
}

func TestResumeRetriesAnAttachedChild(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{Step: flow.StepOptions{MaxAttempts: 1}})
		failsOnce := failTimes(2)
		w := flow.Register(e, "child", funcOfOneStepWithInput(failsOnce))
		start(f, registerProcedure(e, "once", awaitsChild(w, "child")), "once", 0)
		start(f, registerProcedure(e, "twice", func(c *flow.Context) error {
			child, _ := flow.StartChild(c, w, "other child", 0)
			_, _ = child.Wait(c)
			_ = new(stepJournal).do(c, "refund")
			_, err := child.Wait(c)
			return err
		}), "twice", 0)
		f.drain(e)

		require.NoError(t, e.Resume(f.ctx(), "once"))
		require.ErrorIs(t, e.Resume(f.ctx(), "twice"), flow.ErrFinished)
		f.drain(e)

		f.requireStatus(e, "once", "DONE")
	})
}

func TestLimitAppliesToAnAttachedChild(t *testing.T) {
	withLimits(t, func(t *testing.T, f *fixture) {
		var undone stepJournal
		e, opts := f.engine(concurrencyOf(1)), flow.StartOptions{Ticket: flow.Ticket{Limit: "l"}}
		w := registerUndoingChild(e, &undone)
		parent := registerProcedure(e, "parent", func(c *flow.Context) error {
			return inOrder(startsChild(w, c.RunID()+"/a", opts), startsChild(w, c.RunID()+"/b", opts), waitFor("end"))(c)
		})
		start(f, parent, "run", 0)
		f.drain(e)
		require.Equal(t, 1, statsOf(f, e).Waiting)

		require.NoError(t, e.Cancel(f.ctx(), "run"))
		f.drain(e)
		require.Len(t, undone.all(), 1, "the queued child never begins")
		f.requireStatus(e, "run/b", "CANCELLED")

		startWith(f, parent, "holder", opts)
		f.drain(e)
		requireBlockedBy(f, e, "holder", "in which the run or an ancestor holds a slot")
	})
}

func TestInvalidArgumentsOfChildrenSelectMapAndVersionBlockTheRun(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		other := f.engine(flow.Options{})
		w := flow.Register[int, int](other, "child", nil)
		var foreign *flow.Child[int]
		start(f, registerProcedure(other, "parent", func(c *flow.Context) (err error) {
			foreign, err = flow.StartChild(c, w, "foreign", 0, flow.StartOptions{At: f.clock.Now().Add(time.Hour)})
			return err
		}), "parent", 0)
		f.drain(other)
		signal, fn := flow.OnSignal[int]("go"), func(*flow.Context, int, int) (int, error) { return 0, nil }
		selects := func(sources ...flow.Source) func(*flow.Context) {
			return func(c *flow.Context) { _, _ = flow.Select(c, "s", -1, sources...) }
		}
		maps := func(name string, limit int, fn func(*flow.Context, int, int) (int, error)) func(*flow.Context) {
			return func(c *flow.Context) { _, _ = flow.Map(c, name, []int{1}, limit, fn) }
		}
		requireEachBugBlocks(f, map[string]blockingBug{
			"Rerun":         {"StartOptions.Rerun", func(c *flow.Context) { _ = startsChild(w, "c", flow.StartOptions{Rerun: true})(c) }},
			"Timeout":       {"StartOptions.Timeout", func(c *flow.Context) { _ = startsChild(w, "c", flow.StartOptions{Timeout: -1})(c) }},
			"two options":   {"opts", func(c *flow.Context) { _ = startsChild(w, "c", inAnHour, inAnHour)(c) }},
			"nil child":     {"must not be nil", func(c *flow.Context) { _, _ = (*flow.Child[int])(nil).Wait(c) }},
			"zero child":    {"must come from StartChild", func(c *flow.Context) { _, _ = new(flow.Child[int]).Wait(c) }},
			"foreign child": {"must come from StartChild", selects(foreign)},
			"no sources":    {"sources", selects()},
			"nil source":    {"sources[1]", selects(signal, nil)},
			"same source":   {"must not repeat", selects(signal, signal)},
			"signal name":   {"sources[0].name", selects(flow.OnSignal[int](""))},
			"two selects":   {"used twice", func(c *flow.Context) { selects(signal)(c); selects(signal)(c) }},
			"Map's name":    {"name", maps("", 1, fn)},
			"Map's limit":   {"limit", maps("m", 0, fn)},
			"Map's fn":      {"fn", maps("m", 1, nil)},
			"two maps":      {"used twice", func(c *flow.Context) { maps("m", 1, fn)(c); maps("m", 1, fn)(c) }},
			"negative":      {"current", func(c *flow.Context) { flow.Version(c, -1) }},
			"late Version":  {"first call", func(c *flow.Context) { maps("m", 1, fn)(c); flow.Version(c, 1) }},
			"Version twice": {"first call", func(c *flow.Context) { flow.Version(c, 1); flow.Version(c, 1) }},
		})
	})
}

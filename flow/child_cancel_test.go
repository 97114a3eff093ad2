package flow_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/event"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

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
	mongotest.SkipIfShort(t, "sends many commands")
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
			f.expectNoError(err)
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
	mongotest.SkipIfShort(t, "sends many commands")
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
	mongotest.SkipIfShort(t, "sends many commands")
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
	mongotest.SkipIfShort(t, "sends many commands")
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

		// The operator's ctx ends after the commit, so only the event can cancel the child.
		ctx, disconnect := context.WithCancel(f.ctx())
		defer disconnect()
		monitor := &event.CommandMonitor{Succeeded: func(_ context.Context, e *event.CommandSucceededEvent) {
			if e.CommandName != "find" && ctx.Err() == nil && snapshotFields(f, crashed.Engine, "run")["status"] == "FAILED" {
				disconnect()
			}
		}}
		operator := f.engineOn(f.server.Client(t, options.Client().SetMonitor(monitor)), mongostore.Config{Clock: f.clock}, flow.Options{})
		require.NoError(t, operator.Terminate(ctx, "run", ""))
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

func TestChildrenStopAlthoughTheyHoldAllWorkers(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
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
					f.expectNoError(stop(f, e))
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
	mongotest.SkipIfShort(t, "sends many commands")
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

func TestEndOfAGenerationReadsFewChildren(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var last atomic.Pointer[bson.Raw]
		monitor := &event.CommandMonitor{Started: func(_ context.Context, e *event.CommandStartedEvent) {
			if e.CommandName == "find" && strings.Contains(e.Command.Lookup("filter").String(), `"parent_id": "run"`) {
				command := append(bson.Raw{}, e.Command...)
				last.Store(&command)
			}
		}}
		e := f.engineOn(f.server.Client(t, options.Client().SetMonitor(monitor)), mongostore.Config{Clock: f.clock}, flow.Options{})
		w := flow.Register(e, "child", func(*flow.Context, int) (int, error) { return 0, nil })
		start(f, flow.Register(e, "parent", func(c *flow.Context, n int) (int, error) {
			if err := awaitsChild(w, fmt.Sprint("child ", n))(c); err != nil || n == 24 {
				return 0, err
			}
			return 0, flow.ContinueAsNew(n + 1)
		}), "run", 0)
		f.drain(e)
		var command bson.D
		for _, key := range []string{"find", "filter", "sort", "hint", "limit"} {
			if v, err := last.Load().LookupErr(key); err == nil {
				command = append(command, bson.E{Key: key, Value: v})
			}
		}
		explain := bson.D{{Key: "explain", Value: command}, {Key: "verbosity", Value: "executionStats"}}
		plan, err := f.client.Database(f.db).RunCommand(f.ctx(), explain).Raw()
		require.NoError(t, err)
		require.Less(t, plan.Lookup("executionStats", "totalDocsExamined").AsInt64(), int64(10), "%v", command)
	})
}

func TestChildDoesNotShipAnOrderThatIsRefunded(t *testing.T) {
	type shape = func(s *rewindSaga, e *flow.Engine, ship call) call
	rewindVariants(t, map[string]shape{
		"grandchild": func(s *rewindSaga, e *flow.Engine, ship call) call {
			return inOrder(s.charge("a"), s.child(e, "middle", ship))
		},
		"beside the action": func(s *rewindSaga, _ *flow.Engine, ship call) call {
			return inParallel(ship, inOrder(sleepFor("quote", time.Minute), s.charge("a")))
		},
	}, func(_ *testing.T, s *rewindSaga, code shape) {
		e := s.newEngine()
		s.beginOn(e, code(s, e, s.child(e, "c", sleepFor("pack", time.Hour), s.step("ship"))))
		s.advance(time.Minute)

		s.cancel()
		s.advance(time.Hour)

		s.requireOutcome("CANCELLED", "charge a", "refund a")
	})
}

func TestChildOfRunChildIsCancelledIfItsParentWouldUndoAnAction(t *testing.T) {
	type ending struct {
		child           call
		status, childIs string
		effects         []string
	}
	shipsAnyway := func(c *flow.Context) error { _ = awaitParcel(c); return nil }
	rewindVariants(t, map[string]ending{
		"child stops":    {awaitParcel, "CANCELLED", "CANCELLED", []string{"charge a", "refund a"}},
		"child succeeds": {shipsAnyway, "DONE", "DONE", []string{"charge a"}},
	}, func(_ *testing.T, s *rewindSaga, tc ending) {
		e := s.newEngine()
		s.beginOn(e, s.charge("a"), s.child(e, "c", tc.child))

		s.cancel()

		s.requireOutcome(tc.status, tc.effects...)
		s.requireStatus(e, "c", tc.childIs)
	})
}

package flow_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"sync"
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
	"github.com/execstore/mongostore/internal/testenv/storetest"
	"github.com/execstore/mongostore/mongostoretest"
)

// registerParentOf registers the workflow "parent", whose input is the ID of its child. A *StepError is its result.
func registerParentOf(e *flow.Engine, child *flow.Workflow[int, int]) *flow.Workflow[string, *flow.StepError] {
	return flow.Register(e, "parent", func(c *flow.Context, id string) (failure *flow.StepError, _ error) {
		if _, err := flow.RunChild(c, child, id, 0); !errors.As(err, &failure) {
			return nil, err
		}
		return failure, nil
	})
}

func registerWaitingChild(e *flow.Engine) *flow.Workflow[int, int] {
	return registerProcedure(e, "child", func(c *flow.Context) error {
		if failure, err := flow.WaitForSignal[string](c, "end", 0); err != nil || failure == "" {
			return err
		}
		return errors.New("out of stock")
	})
}

func TestChildThatDoesNotEndDoneIsAStepError(t *testing.T) {
	mongotest.SkipIfShort(t, "a variant")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		parent := registerParentOf(e, registerWaitingChild(e))
		for message, end := range map[string]func(id string) error{
			"out of stock":    func(id string) error { return e.Signal(t.Context(), id, "end", "badly", "") },
			"flow: cancelled": func(id string) error { return e.Cancel(t.Context(), id) },
			"by an operator":  func(id string) error { return e.Terminate(t.Context(), id, "by an operator") },
		} {
			id := message + "/child"
			run := start(f, parent, message, id)
			f.drain(e)
			require.Equal(t, "child "+id, f.describe(e, message).Summary.ActivePath)
			require.Equal(t, message, f.describe(e, id).Summary.ParentID)

			require.NoError(t, end(id))
			f.drain(e)

			f.requireStatus(e, message, "DONE")
			require.Equal(t, &flow.StepError{Step: id, Message: message, Attempts: 1}, result(f, run))
		}
	})
}

func TestChildIDOfAnotherRunIsAStepError(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		child := registerWaitingChild(e)
		parent := registerParentOf(e, child)
		start(f, child, "without a parent", 0)
		start(f, parent, "other parent", "of another parent")
		f.drain(e)

		for id, childID := range map[string]string{"a": "without a parent", "b": "of another parent", "c": "other parent", "itself": "itself"} {
			run := start(f, parent, id, childID)
			f.drain(e)

			f.requireStatus(e, id, "DONE")
			require.ErrorContains(t, result(f, run), "did not start", id)
			require.Equal(t, []string{"start " + childID + ": error"}, f.checkpoints(e, id))
		}
	})
}

func TestChildOutlivesItsParent(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		parent := registerParentOf(e, registerWaitingChild(e))
		ids := []string{"cancelled", "terminated", "deleted", "replaced"}
		for _, id := range ids {
			start(f, parent, id, id+"/child")
		}
		f.drain(e)
		require.NoError(t, e.Cancel(t.Context(), "cancelled"))
		for _, id := range ids[1:] {
			require.NoError(t, e.Terminate(t.Context(), id, ""))
		}
		require.NoError(t, errors.Join(e.Delete(t.Context(), "deleted"), e.Delete(t.Context(), "replaced")))
		start(f, parent, "replaced", "new child")
		f.drain(e)
		f.requireStatus(e, "cancelled", "CANCELLED")

		for _, id := range ids {
			f.requireStatus(e, id+"/child", "WAITING")
			before := countStoredCheckpoints(f, id)
			require.NoError(t, e.Signal(t.Context(), id+"/child", "end", "", ""))
			f.drain(e)

			require.NoError(t, e.Delete(t.Context(), id+"/child"), "the notification should be done")
			require.Equal(t, before, countStoredCheckpoints(f, id), id)
		}
		f.requireStatus(e, "terminated", "FAILED")
		f.requireStatus(e, "replaced", "WAITING")
	})
}

func TestChildThatFinishesWhileItsParentRunsIsNotMissed(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		e, other := f.engine(flow.Options{Workers: 1}), f.engine(flow.Options{})
		child := flow.Register(e, "child", func(_ *flow.Context, n int) (int, error) { return 2 * n, nil })
		flow.Register(other, "child", func(_ *flow.Context, n int) (int, error) { return 2 * n, nil })
		finishChild := func() {
			for delivered := 0; delivered == 0 && t.Context().Err() == nil; {
				var err error
				delivered, err = other.Drain(f.ctx())
				assert.NoError(t, err)
			}
		}
		run := start(f, flow.Register(e, "parent", func(c *flow.Context, _ int) (n int, _ error) {
			err := flow.Parallel(c,
				func(c *flow.Context) (err error) {
					n, err = flow.RunChild(c, child, "c", 21)
					return err
				},
				func(c *flow.Context) error { return steps.do(c, "slow", finishChild) },
			)
			return n, err
		}), "r", 0)
		f.drain(e)

		f.requireStatus(e, "r", "DONE")
		require.Equal(t, 42, result(f, run))
		require.Equal(t, []string{"slow"}, steps.all())
	})
}

func TestChildIsStartedOnceIfItsParentCrashesBeforeTheCheckpoint(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		for _, id := range []string{"waiting", "deleted"} {
			var steps stepJournal
			deploy := func(e *flow.Engine) *flow.Workflow[string, *flow.StepError] {
				return registerParentOf(e, registerProcedure(e, "child", func(c *flow.Context) error {
					return errors.Join(steps.do(c, "work"), awaitBareSignal(c, "end"))
				}))
			}
			var crashed *freezingProcess
			freezeOnce := sync.OnceFunc(func() { crashed.freeze() })
			crashed = newFreezingProcessOn(f, clientWithCommandHook(f, "insert flow_checkpoints", freezeOnce), 1)
			e := f.engine(flow.Options{})
			deploy(crashed.Engine)
			run := start(f, deploy(e), id+"/parent", id)
			require.True(t, crashed.drainUntilFrozen(1))

			if id == "deleted" { // before the parent's lease expires
				f.clock.Advance(-time.Minute)
				require.NoError(t, e.Signal(t.Context(), id, "end", nil, ""))
				f.drain(e)
				require.NoError(t, e.Delete(t.Context(), id))
				f.clock.Advance(time.Minute)
			} else {
				f.drain(e)
				f.requireStatus(e, id+"/parent", "WAITING")
				require.NoError(t, e.Signal(t.Context(), id, "end", nil, ""))
			}
			f.drain(e)

			f.requireStatus(e, id+"/parent", "DONE")
			require.Nil(t, result(f, run))
			require.Equal(t, []string{"work"}, steps.all(), id)
		}
	})
}

func TestChildThatIsTerminatedInAStepNotifiesItsParent(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		run := start(f, registerParentOf(e, registerProcedure(e, "child", func(c *flow.Context) error {
			return new(stepJournal).do(c, "work", func() { assert.NoError(t, e.Terminate(f.ctx(), "c", "too slow")) })
		})), "r", "c")
		f.drain(e)

		f.requireStatus(e, "r", "DONE")
		require.Equal(t, "too slow", result(f, run).Message)
	})
}

func TestChildNotifiesItsParentOnlyAfterItsLastGeneration(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		child := flow.Register(e, "child", func(_ *flow.Context, n int) (int, error) {
			if n < 3 {
				return 0, flow.ContinueAsNew(n + 1)
			}
			return n, nil
		})
		run := start(f, flow.Register(e, "parent", func(c *flow.Context, _ int) (int, error) { return flow.RunChild(c, child, "c", 0) }), "r", 0)
		f.clock.RunUntilIdle(t, e)

		f.requireStatus(e, "r", "DONE")
		require.Equal(t, 3, result(f, run))
	})
}

func TestChildRunsInItsOwnQueue(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		render := func(_ *flow.Context, n int) (int, error) { return 2 * n, nil }
		parents, gpu := f.engine(flow.Options{}), f.engine(flow.Options{Queue: "gpu"})
		flow.Register(gpu, "render", render)
		flow.Register(parents, "render", render) // the same name in another queue is another workflow
		child := flow.Register[int, int](f.engine(flow.Options{Queue: "gpu"}), "render", nil)
		run := start(f, flow.Register(parents, "parent", func(c *flow.Context, n int) (int, error) {
			return flow.RunChild(c, child, c.RunID(), n) // each queue has its own IDs
		}), "r", 21)

		f.clock.RunUntilIdle(t, parents)
		f.requireStatus(parents, "r", "WAITING")
		f.requireStatus(gpu, "r", "RUNNING")
		f.drain(gpu)
		f.requireStatus(gpu, "r", "DONE")
		f.requireStatus(parents, "r", "RUNNING")
		f.drain(parents)

		require.Equal(t, 42, result(f, run))
		require.Equal(t, []string{"start r: result", "child r: result"}, f.checkpoints(parents, "r"))
		names, err := f.client.Database(f.db).ListCollectionNames(t.Context(), struct{}{})
		require.NoError(t, err)
		require.Subset(t, names, []string{"flow_gpu_executions", "flow_gpu_checkpoints"})
	})
}

func TestInvalidChildBlocksItsParent(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		child := flow.Register[any, int](e, "child", nil)
		foreign := flow.Register[any, int](f.engineOn(f.client, mongostore.Config{Prefix: "other_"}, flow.Options{}), "child", nil)
		for name, test := range map[string]struct {
			child     *flow.Workflow[any, int]
			id, field string
			in        any
		}{
			"no ID": {child, "", "id", 1}, "no workflow": {nil, "c", "w", 1},
			"other store": {foreign, "c", "w", 1}, "bad input": {child, "c", "in", make(chan int)},
		} {
			start(f, flow.Register(e, name, func(c *flow.Context, _ int) (int, error) {
				return flow.RunChild(c, test.child, test.id, test.in)
			}), name, 0)
			f.drain(e)

			f.requireStatus(e, name, "RETRYING")
			require.Regexp(t, `^RunChild: .*\b`+test.field+`\b`, f.describe(e, name).Summary.Outcome)
			require.Empty(t, f.checkpoints(e, name))
		}
	})
}

// The results together exceed the limit on unread signals, and the parent must not hold the only worker.
func TestManyChildrenWithLargeResultsFinishOnOneWorker(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		sizes := make([]int, 1000)
		if f.server.IsSharded() { // 1,000 take minutes there
			sizes = sizes[:110]
		}
		e := f.engineOn(f.client, mongostore.Config{}, flow.Options{Workers: 1})
		child := flow.Register(e, "child", func(_ *flow.Context, i int) (string, error) { return strings.Repeat("x", 10_000+i), nil })
		run := start(f, registerProcedure(e, "parent", func(c *flow.Context) error {
			return flow.ForEach(c, sizes, len(sizes), func(c *flow.Context, i, _ int) error {
				out, err := flow.RunChild(c, child, fmt.Sprint(c.RunID(), "/", i), i)
				sizes[i] = len(out)
				return err
			})
		}), "r", 0)
		f.run(e)

		_, err := run.Result(t.Context()) // under -race, this can outlast mongotest.Timeout
		require.NoError(t, err)
		for i, size := range sizes {
			require.Equal(t, 10_000+i, size)
		}
	})
}

func TestParentRecordsTheStartOfAChildThatNotifiedFirst(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		parents, children := f.engine(flow.Options{}), f.engine(flow.Options{Queue: "children"})
		child := flow.Register(children, "child", func(_ *flow.Context, n int) (int, error) { return 2 * n, nil })
		run := start(f, flow.Register(parents, "parent", func(c *flow.Context, n int) (int, error) {
			return flow.RunChild(c, child, "c", n)
		}), "p", 21)
		f.drain(parents)
		_, err := f.client.Database(f.db).Collection("flow_checkpoints").DeleteMany(t.Context(), bson.M{}) // as after a crash before the insert
		require.NoError(t, err)
		f.drain(children)
		require.NoError(t, children.Delete(t.Context(), "c"))

		f.drain(parents)
		require.Equal(t, 42, result(f, run))
		require.Equal(t, []string{"start c: result", "child c: result"}, f.checkpoints(parents, "p"))
		_, err = children.Describe(t.Context(), "c")
		require.ErrorIs(t, err, mongostore.ErrNotFound, "the child must not start again")
	})
}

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

func TestResumeRetriesAnAttachedChild(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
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
	mongotest.SkipIfShort(t, "sends many commands")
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
	mongotest.SkipIfShort(t, "sends many commands")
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

func TestResumeDoesNotContinueAfterAChildWasUndone(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		var isDown atomic.Bool
		isDown.Store(true)
		e := f.engine(flow.Options{})
		w := registerUndoingChild(e, &steps)
		charge := func(c *flow.Context) error { return flow.Do(c, "charge", failsWhile(&isDown)) }
		start(f, registerProcedure(e, "parent", awaitsChild(w, "release the stock", charge, steps.step("ship"))), "run", 0)
		f.drain(e)
		isDown.Store(false)
		require.ErrorIs(t, e.Resume(f.ctx(), "run"), flow.ErrFinished)
		require.Equal(t, []string{"release the stock"}, steps.all())
	})
}

func TestResumedChildOfACancelledParentIsCancelled(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		var isDown atomic.Bool
		isDown.Store(true)
		e := f.engine(flow.Options{})
		pay := func(c *flow.Context) error { return flow.Do(c, "pay", failsWhile(&isDown)) }
		w := registerProcedure(e, "child", inOrder(pay, steps.step("ship")))
		finishes := registerProcedure(e, "finishes", func(c *flow.Context) error { _ = awaitBareSignal(c, "go"); return nil })
		start(f, registerProcedure(e, "parent", inParallel(awaitsChild(w, "a"), awaitsChild(finishes, "b"))), "run", 0)
		f.drain(e)
		require.NoError(t, e.Cancel(f.ctx(), "run"))
		f.drain(e)
		f.requireStatus(e, "run", "FAILED")
		isDown.Store(false)
		require.NoError(t, e.Resume(f.ctx(), "run"))
		f.drain(e)
		require.Empty(t, steps.all())
		f.requireStatus(e, "run", "CANCELLED")
	})
}

func TestResumeKeepsATimeoutThatHasCancelledAChild(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		e := f.engine(flow.Options{LeaseFor: 24 * time.Hour})
		w := registerUndoingChild(e, &steps)
		startWith(f, registerProcedure(e, "parent", awaitsChild(w, "release the stock", func(c *flow.Context) error {
			return flow.Do(c, "charge", func(context.Context) error {
				f.clock.Advance(time.Hour)
				return mongostore.Permanent(errors.New("down"))
			})
		}, steps.step("ship"))), "run", inAnHour)
		f.drain(e)

		if e.Resume(f.ctx(), "run") == nil { // depends on whether the timeout or the failure has reached the child first
			f.drain(e)
			f.requireStatus(e, "run", "CANCELLED")
		}

		require.Equal(t, []string{"release the stock"}, steps.all())
	})
}

func TestResumeCountsTheTimeoutAgainIfAllChildrenHadFinished(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		var isUp atomic.Bool
		e := f.engine(flow.Options{LeaseFor: 24 * time.Hour})
		child := registerProcedure(e, "child", steps.step("reserve"))
		startWith(f, registerProcedure(e, "parent", inOrder(awaitsChild(child, "a"), func(c *flow.Context) error {
			return flow.Do(c, "charge", func(context.Context) error {
				if isUp.Load() {
					return nil
				}
				f.clock.Advance(2 * time.Hour)
				return mongostore.Permanent(errors.New("down"))
			})
		}, steps.step("ship"))), "run", inAnHour)
		f.drain(e)
		f.requireStatus(e, "run", "FAILED")
		isUp.Store(true)
		require.NoError(t, e.Resume(f.ctx(), "run"))
		f.drain(e)
		f.requireStatus(e, "run", "DONE")
	})
}

func TestStartChildAndWaitReturnStepErrors(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		w := registerUndoingChild(e, new(stepJournal))
		start(f, w, "taken", 0)
		parent := flow.Register(e, "parent", func(c *flow.Context, childID string) (failure *flow.StepError, _ error) {
			if err := awaitsChild(w, childID)(c); !errors.As(err, &failure) {
				return nil, err
			}
			return failure, nil
		})
		for _, id := range []string{"taken", "cancelled", "terminated"} {
			start(f, parent, "parent of "+id, id)
		}
		f.drain(e)

		require.NoError(t, e.Cancel(f.ctx(), "cancelled"))
		require.NoError(t, e.Terminate(f.ctx(), "terminated", "enough"))
		f.drain(e)

		for id, message := range map[string]string{
			"taken": "the ID belongs to a run that this call did not start", "cancelled": "flow: cancelled", "terminated": "enough",
		} {
			require.Equal(t, &flow.StepError{Step: id, Message: message, Attempts: 1}, result(f, parent.Handle("parent of "+id)))
		}
		f.requireStatus(e, "taken", "WAITING")
	})
}

func TestResumeKeepsATimeoutThatCancelledAChildWhoseStartHadNoCheckpoint(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		var isDown atomic.Bool
		isDown.Store(true)
		e := f.engine(flow.Options{})
		opts := flow.StepOptions{IgnoreCancel: true, Backoff: constantBackoff(time.Hour)}
		charge := func(c *flow.Context) error {
			return flow.Do(c, "charge", func(ctx context.Context) error {
				if isDown.Load() {
					return errors.New("down")
				}
				return ctx.Err()
			}, opts)
		}
		parent := awaitsChild(registerUndoingChild(e, &steps), "release the stock", charge, steps.step("ship"))
		startWith(f, registerProcedure(e, "parent", parent), "run", inAnHour)
		f.drain(e)
		_, err := e.Store().Pause(f.ctx(), "run")
		require.NoError(t, err)
		checkpoints := f.client.Database(f.db).Collection("flow_checkpoints")
		_, err = checkpoints.DeleteOne(f.ctx(), bson.M{"_id.run": "run", "_id.name": "start release the stock"}) // as after a crash
		require.NoError(t, err)
		patchSnapshot(f, e, "run", func(run map[string]any) { delete(run, "calls") }) // that crash precedes the first attempt
		opts.MaxAttempts = 1
		f.clock.Advance(time.Hour)
		f.drain(e)
		_, err = e.Store().Resume(f.ctx(), "run")
		require.NoError(t, err)
		f.drain(e)
		f.requireStatus(e, "run", "FAILED")

		isDown.Store(false)
		require.NoError(t, e.Resume(f.ctx(), "run"))
		f.drain(e)

		f.requireStatus(e, "run", "CANCELLED")
		require.Equal(t, []string{"release the stock"}, steps.all())
	})
}

// registerEchoFamily adds a workflow that returns its input by way of the child "<run ID>/c", which also emits it.
func registerEchoFamily(e *flow.Engine, childWorkflow string) *flow.Workflow[string, string] {
	child := flow.Register(e, childWorkflow, func(c *flow.Context, in string) (string, error) { return in, say(c, "s", in) })
	return flow.Register(e, "parent", func(c *flow.Context, in string) (string, error) { return flow.RunChild(c, child, c.ChildID("c"), in) })
}

func TestChildOfADeletedRunIsReplaced(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		for i, childWorkflow := range []string{"child", "child", "renamed"} {
			e, in := f.engine(flow.Options{}), fmt.Sprint(i)
			run := start(f, registerEchoFamily(e, childWorkflow), "r", in)
			f.drain(e)

			require.Equal(t, in, result(f, run))
			require.Equal(t, 1, countChunks(f, "r/c"))
			require.NoError(t, e.Delete(f.ctx(), "r"))
		}
	})
}

func TestChildOfAPurgedRunIsReplaced(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{Retention: 3 * time.Hour})
		parent := registerParentOf(e, registerWaitingChild(e))
		start(f, parent, "r", "c")
		f.drain(e)
		require.NoError(t, e.Terminate(f.ctx(), "r", ""))
		f.clock.RunFor(t, 4*time.Hour, e)
		requireRunDeleted(f, e, "r")
		require.NoError(t, e.Signal(f.ctx(), "c", "end", "", "key"))
		f.drain(e)

		start(f, parent, "r", "c")
		f.drain(e)

		f.requireStatus(e, "c", "WAITING")
		require.NoError(t, e.Signal(f.ctx(), "c", "end", "", "key"))
		f.drain(e)
		f.requireStatus(e, "r", "DONE")
	})
}

func TestChildrenOfEachGenerationOfADeletedRunAreReplaced(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		parent := registerParentOf(e, registerProcedure(e, "child", func(*flow.Context) error { return nil }))
		rerun := func(childID string) *flow.StepError {
			run, err := parent.Start(f.ctx(), "r", childID, flow.StartOptions{Rerun: true})
			require.NoError(t, err)
			f.drain(e)
			return result(f, run)
		}
		for range 2 {
			for _, id := range []string{"r/c", "r/c~1", "custom"} {
				require.Nil(t, rerun(id), id)
			}
			require.ErrorContains(t, rerun("custom"), "did not start", "the run that started this child was not deleted")
			require.NoError(t, e.Delete(f.ctx(), "r"))

			dropRestarts := bson.M{"data": bson.M{"$replaceOne": bson.M{"input": "$data", "find": `,"restarts":1`, "replacement": ""}}}
			_, err := f.client.Database(f.db).Collection("flow_executions").UpdateByID(f.ctx(), "r/c~1", bson.A{bson.M{"$set": dropRestarts}})
			require.NoError(t, err)
		}
	})
}

func TestChildOfANamesakeInAnotherQueueIsNotReplaced(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		f.client, f.db = f.server.Database(t)
		e, other := f.engine(flow.Options{}), f.engine(flow.Options{Queue: "other"})
		child := registerProcedure(e, "child", func(*flow.Context) error { return nil })
		start(f, registerParentOf(e, child), "r", "c")
		f.drain(e)

		run := start(f, registerParentOf(other, child), "r", "c")
		f.clock.RunUntilIdle(t, e, other)

		require.ErrorContains(t, result(f, run), "did not start")
	})
}

func TestFormerLeaseHolderDeletesNoNewChild(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	t.Parallel()
	for name, command := range map[string][]string{"same run": {"deletes", "r/c"}, "deleted run": {"insert", "r/c", "parent_id"}} {
		t.Run(name, func(t *testing.T) {
			onAnyServer(t, func(t *testing.T, f *fixture) {
				p, e := newProcessFrozenAt(f, command...), f.engine(flow.Options{})
				registerEchoFamily(p.Engine, "child")
				parent := registerEchoFamily(e, "child")
				start(f, parent, "r", "old")
				f.drain(e)
				require.NoError(t, e.Delete(f.ctx(), "r"))
				start(f, parent, "r", "same run")
				require.True(t, p.drainUntilFrozen(1))
				if name == "deleted run" {
					require.NoError(t, e.Terminate(f.ctx(), "r", ""))
					require.NoError(t, e.Delete(f.ctx(), "r"))
					start(f, parent, "r", name)
				}
				f.drain(e)
				before := f.describe(e, "r/c").Summary

				p.thaw()

				require.Equal(t, before, f.describe(e, "r/c").Summary)
				require.Equal(t, []string{name}, follow(f, e, "r/c", 0).rest())
			})
		})
	}
}

func TestLeftoverChildIsKeptWhileItsStepUsesASlot(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	opts := flow.Options{Limits: map[string]flow.Limit{"runs": {Total: flow.Quota{Concurrency: 1}}}}
	f := newFixtureFor(t, mongotest.ReplicaSet(t), "flow with a limit for runs", opts)
	register := func(e *flow.Engine, step func()) *flow.Workflow[string, *flow.StepError] {
		withSlot := flow.StepOptions{Ticket: flow.Ticket{Limit: "runs"}}
		return registerParentOf(e, registerOneStep(e, func(context.Context) error { step(); return nil }, withSlot))
	}
	busy, e, gate, began := f.engine(opts), f.engine(opts), newStepGate(f), make(chan struct{}, 2)
	parent := register(e, func() {})
	start(f, register(busy, func() { began <- struct{}{}; gate.pass() }), "r", "c")
	stop := f.run(busy)
	mongotest.Receive(t, began)
	require.NoError(t, e.Terminate(f.ctx(), "r", ""))
	require.NoError(t, e.Terminate(f.ctx(), "c", ""))
	require.NoError(t, e.Delete(f.ctx(), "r"))

	run := start(f, parent, "r", "c")
	pollUntil(f, "the parent has tried to start its child", func() bool {
		f.drain(e)
		stored, err := e.Store().Inspect(f.ctx(), "r")
		require.NoError(t, err)
		return stored.Summary.Status != "RUNNING" || stored.Stuck != nil
	})
	f.requireStatus(e, "c", "FAILED")

	gate.open()
	stop()
	f.clock.RunUntilIdle(t, e)
	require.Nil(t, result(f, run))
}

func TestEndOfARunExaminesOnlyUnfinishedChildren(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		f.client, f.db = f.server.Database(t)
		e, rec := engineWithRecorder(f, flow.Options{Retention: -1})
		require.NoError(t, e.Setup(f.ctx()))
		runs := f.client.Database(f.db).Collection("flow_executions")
		var others []bson.M
		for i := range 1000 {
			others = append(others,
				bson.M{"_id": fmt.Sprint("earlier", i), "version": 1, "parent_id": "r", "status": "DONE", "finished_at": 1.0},
				bson.M{"_id": fmt.Sprint("other", i), "version": 1, "parent_id": "other", "status": "WAITING"})
		}
		_, err := runs.InsertMany(f.ctx(), others)
		require.NoError(t, err)
		child := registerProcedure(e, "child", func(c *flow.Context) error {
			_ = awaitBareSignal(c, "never")
			return awaitBareSignal(c, "cancelled")
		})
		parent := registerProcedure(e, "parent", func(c *flow.Context) error {
			_, err := flow.StartChild(c, child, c.ChildID("c"), 0)
			return err
		})
		rec.Reset()
		start(f, parent, "r", 0)
		f.drain(e)

		var found int
		for _, find := range commandsTo(rec, "find flow_executions") {
			if strings.Contains(find.Lookup("filter").String(), "parent_id") {
				found += int(checkpointQueries{f, e, rec}.requireCost(find, 2, 1).Returned)
			}
		}
		require.Equal(t, 1, found)

		require.NoError(t, runs.Indexes().DropOne(f.ctx(), "run_children")) // as in an older database
		start(f, parent, "unindexed", 0)
		f.drain(e)
		for _, id := range []string{"r", "unindexed"} {
			f.requireStatus(e, id, "DONE")
			page, err := e.Store().List(f.ctx(), mongostore.ListOptions{IDPrefix: id + "/"})
			require.NoError(t, err)
			require.Contains(t, page.Items[0].ActivePath, "cancelled")
		}
	})
}

// failParentWhileItsChildWaits leaves "r" FAILED at an added step, and "c" DONE. Only an older run can have failed before a stored call,
// so the calls are hidden while the step fails. The code of the returned engine reaches them again.
func failParentWhileItsChildWaits(f *fixture) *flow.Engine {
	deploy := func(added call) (*flow.Engine, intWorkflow) {
		e := f.engine(flow.Options{})
		child := registerProcedure(e, "child", sleepFor("work", time.Hour))
		return e, registerProcedure(e, "parent", inParallel(added, func(c *flow.Context) error {
			_, err := flow.RunChild(c, child, "c", 0)
			return err
		}))
	}
	old, w := deploy(sleepFor("wake", time.Minute))
	start(f, w, "r", 0)
	f.drain(old)

	checkpoints := f.client.Database(f.db).Collection("flow_checkpoints")
	childStart, err := checkpoints.FindOne(f.ctx(), bson.M{"_id.name": "start c"}).Raw()
	require.NoError(f.t, err)
	_, err = checkpoints.DeleteOne(f.ctx(), bson.M{"_id": childStart.Lookup("_id")}) // a router needs the whole shard key
	require.NoError(f.t, err)
	patchSnapshot(f, old, "r", func(run map[string]any) { delete(run, "calls") })
	flaky := failTimes(1)
	added := func(c *flow.Context) error { return flow.Do(c, "added", flaky, flow.StepOptions{MaxAttempts: 1}) }
	failing := f.engine(flow.Options{})
	registerProcedure(failing, "parent", added)
	f.clock.RunFor(f.t, time.Minute, failing)
	f.requireStatus(failing, "r", "FAILED")
	_, err = checkpoints.InsertOne(f.ctx(), childStart)
	require.NoError(f.t, err)

	e, _ := deploy(added)
	f.clock.RunUntilIdle(f.t, e)
	f.requireStatus(e, "c", "DONE")
	return e
}

func TestResumedParentGetsTheResultOfAChildThatFinishedMeanwhile(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	for _, test := range []struct {
		deletesChild, dropsResult bool
		want                      string
	}{{false, false, "DONE"}, {true, false, "DONE"}, {false, true, "DONE"}, {true, true, "FAILED"}} {
		t.Run(fmt.Sprintf("%+v", test), func(t *testing.T) {
			withTransactions(t, func(t *testing.T, f *fixture) {
				e := failParentWhileItsChildWaits(f)
				if test.deletesChild {
					require.NoError(t, e.Delete(t.Context(), "c"))
				}
				if test.dropsResult { // as in an older run
					_, err := f.client.Database(f.db).Collection("flow_checkpoints").DeleteMany(t.Context(), bson.M{"_id.name": "child c"})
					require.NoError(t, err)
				}

				require.NoError(t, e.Resume(t.Context(), "r"))
				f.clock.RunUntilIdle(t, e)

				f.requireStatus(e, "r", test.want)
			})
		})
	}
}

// family is a run "r" with three children in another queue, each with a child of its own. The step of "r/1/0" fails
// while isDown.
type family struct {
	parents, children *flow.Engine
	root              *flow.Handle[int]
	leaf              *flow.Workflow[int, int]
	steps, keys       stepJournal
	isDown            atomic.Bool
}

func startFailingFamily(f *fixture) *family {
	store := storetest.New(f.t, f.client, mongostore.Config{Database: f.db, Clock: f.clock})
	f.t.Cleanup(func() { require.NoError(f.t, store.Close(context.Background())) })
	m := &family{parents: f.engine(flow.Options{})}
	m.children = storetest.NewEngine(f.t, store, flow.Options{Queue: "children"})
	m.isDown.Store(true)
	m.leaf = flow.Register(m.children, "leaf", func(c *flow.Context, n int) (int, error) {
		_ = m.steps.do(c, "prepare "+c.RunID())
		return flow.Step(c, "pay", func(ctx context.Context) (int, error) {
			if n == 1 {
				if m.keys.add(flow.IdempotencyKey(ctx)); m.isDown.Load() {
					return 0, mongostore.Permanent(errors.New("declined"))
				}
			}
			return n + 1, nil
		})
	})
	middle := flow.Register(m.children, "middle", func(c *flow.Context, n int) (int, error) {
		return flow.RunChild(c, m.leaf, c.RunID()+"/0", n)
	})
	m.root = start(f, flow.Register(m.parents, "root", func(c *flow.Context, _ int) (int, error) {
		var results [3]int
		err := flow.ForEach(c, results[:], 3, func(c *flow.Context, i, _ int) (err error) {
			results[i], err = flow.RunChild(c, middle, fmt.Sprint("r/", i), i)
			return err
		})
		return results[0] + results[1] + results[2], err
	}), "r", 0)
	f.clock.RunUntilIdle(f.t, m.parents, m.children)
	f.requireStatus(m.parents, "r", "FAILED")
	return m
}

func TestResumeRetriesTheFailedChildAndKeepsTheOtherResults(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	for _, id := range []string{"r", "r/1", "r/1/0"} {
		t.Run(id, func(t *testing.T) {
			withTransactions(t, func(t *testing.T, f *fixture) {
				m := startFailingFamily(f)
				e := map[bool]*flow.Engine{true: m.parents, false: m.children}[id == "r"]
				for _, isDown := range []bool{true, false} {
					m.isDown.Store(isDown)
					require.NoError(t, e.Resume(t.Context(), id))
					require.NoError(t, e.Resume(t.Context(), id), "a repeated call does nothing")
					f.requireStatus(m.children, "r/1/0", "RUNNING")
					f.clock.RunUntilIdle(t, m.parents, m.children)
				}

				require.Equal(t, 6, result(f, m.root))
				require.Len(t, m.steps.all(), 3)
				key := m.keys.all()[0]
				require.Equal(t, []string{key, key, key}, m.keys.all())
				require.Subset(t, f.checkpoints(m.parents, "r"), []string{"child r/1: error", "retry-child 1 r/1: error", "retry-child 2 r/1: result"})
				mongostoretest.RequireNothingPending(t, m.parents, m.children)
			})
		})
	}
}

func TestResumeRefusesAParentWhoseFailedDescendantIsDeleted(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withTransactions(t, func(t *testing.T, f *fixture) {
		m := startFailingFamily(f)
		require.NoError(t, m.children.Delete(t.Context(), "r/1/0"))

		err := m.parents.Resume(t.Context(), "r")

		require.ErrorIs(t, err, flow.ErrFinished)
		require.ErrorContains(t, err, `"r/1/0" no longer exists`)
		f.requireStatus(m.parents, "r", "FAILED")
	})
}

func TestResumeRefusesAChildWhoseParentHasHandledItsFailure(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withTransactions(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		e := f.engine(flow.Options{})
		child := registerProcedure(e, "child", func(c *flow.Context) error { return declineStep(c, "ship") })
		start(f, registerProcedure(e, "parent", steps.order(func(c *flow.Context) error {
			_, err := flow.RunChild(c, child, "c", 0)
			return err
		})), "r", 0)
		f.drain(e)

		require.Equal(t, []string{"charge", "refund"}, steps.all())
		require.ErrorIs(t, e.Resume(t.Context(), "r"), flow.ErrFinished)
		require.ErrorIs(t, e.Resume(t.Context(), "c"), flow.ErrFinished)
	})
}

func TestChildThatAFormerLeaseHolderCreatesCancelsItself(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	for name, afterEnd := range map[string]func(*fixture, *flow.Engine, intWorkflow){
		"terminated": func(*fixture, *flow.Engine, intWorkflow) {},
		"deleted":    func(f *fixture, e *flow.Engine, _ intWorkflow) { require.NoError(f.t, e.Delete(f.ctx(), "run")) },
		"replaced": func(f *fixture, _ *flow.Engine, w intWorkflow) {
			startWith(f, w, "run", flow.StartOptions{Rerun: true})
		},
	} {
		t.Run(name, func(t *testing.T) {
			onAnyServer(t, func(t *testing.T, f *fixture) {
				var steps stepJournal
				e := f.engine(flow.Options{})
				registerProcedure(e, "child", steps.step("charge"))
				parent := registerProcedure(e, "parent", waitFor("end"))
				start(f, parent, "run", 0)
				created, crashed := make(chan struct{}), make(chan struct{})
				var former *freezingProcess
				monitor := &event.CommandMonitor{Started: func(_ context.Context, e *event.CommandStartedEvent) {
					switch commandTarget(e.Command) {
					case "insert flow_executions":
						former.freeze()
					case "insert flow_checkpoints":
						close(created)
						<-crashed
					}
				}}
				former = newFreezingProcessOn(f, f.server.Client(t, options.Client().SetMonitor(monitor)), 1)
				registerProcedure(former.Engine, "parent", startsChild(registerProcedure(former.Engine, "child", inOrder()), "child"))
				require.True(t, former.drainUntilFrozen(1))
				t.Cleanup(func() { close(crashed) })
				require.NoError(t, e.Terminate(f.ctx(), "run", ""))
				f.drain(e)
				afterEnd(f, e, parent)
				go former.thaw()
				awaitClosed(f, created)

				f.drain(e)

				f.requireStatus(e, "child", "CANCELLED")
				require.Empty(t, steps.all())
			})
		})
	}
}

func isReadOfParent(command bson.Raw) bool {
	return command.Lookup("projection", "member").Type != 0 && command.Lookup("projection", "status").Type != 0
}

func TestAttachedChildReadsOnlyItsParentAndOnlyOnce(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		f.client, f.db = f.server.Database(t)
		e, rec := engineWithRecorder(f, flow.Options{})
		w := registerUndoingChild(e, new(stepJournal))
		start(f, registerProcedure(e, "parent", inParallel(awaitsChild(w, "attached"), func(c *flow.Context) error {
			_, err := flow.RunChild(c, w, "detached", 0)
			return err
		})), "run", 0)
		f.drain(e)
		require.NoError(t, e.Signal(f.ctx(), "attached", "go", 1, ""))
		f.drain(e)

		var costs []int64
		for _, find := range commandsTo(rec, "find flow_executions") {
			if isReadOfParent(find) {
				cost := mongotest.Explain(t, f.client.Database(f.db), find)
				require.False(t, cost.CollectionScan())
				costs = append(costs, cost.DocsExamined)
			}
		}
		require.Equal(t, []int64{1}, costs)
	})
}

func TestStaleReadOfItsParentDoesNotCancelAChild(t *testing.T) {
	t.Parallel()
	f := newFixture(t, mongotest.ReplicaSet(t))
	e, proxy := engineBehindProxy(f, flow.Options{})
	start(f, registerProcedure(e, "parent", awaitsChild(registerProcedure(e, "child", new(stepJournal).step("charge")), "child")), "run", 0)
	var staleReads atomic.Int64
	proxy.OnReply(func(m *mongotest.Message) mongotest.Action {
		if isReadOfParent(m.Request) && !bytes.Contains(m.Request, []byte("linearizable")) {
			const prefix = `"generation":"`
			copy(m.Reply[bytes.Index(m.Reply, []byte(prefix))+len(prefix):], "00000001") // the time of an earlier generation
			staleReads.Add(1)
		}
		return mongotest.Pass
	})

	f.drain(e)

	require.Equal(t, int64(1), staleReads.Load())
	f.requireStatus(e, "child", "DONE")
}

func TestChildrenThatEndTogetherDoNotConflictOnTheirParent(t *testing.T) {
	mongotest.SkipIfShort(t, "a variant")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		const children = 32
		e := f.engine(flow.Options{})
		worker, rec := engineWithRecorder(f, flow.Options{Queue: "children"})
		child := flow.Register(worker, "child", func(_ *flow.Context, n int) (int, error) { return n, nil })
		parent := start(f, flow.Register(e, "parent", func(c *flow.Context, _ int) (sum int, _ error) {
			results, err := flow.Map(c, "all", make([]int, children), children, func(c *flow.Context, i, _ int) (int, error) {
				return flow.RunChild(c, child, fmt.Sprint(i), 1)
			})
			for _, n := range results {
				sum += n
			}
			return sum, err
		}), "r", 0)
		f.drain(e)
		before := f.describe(e, "r").Summary.Version

		f.drain(worker)

		var sent int64
		for _, update := range commandsTo(rec, "update flow_executions") {
			sent += int64(strings.Count(update.String(), `"q": {"_id": "r","version"`))
		}
		require.Equal(t, f.describe(e, "r").Summary.Version-before, sent, "every commit of the parent is applied")
		f.drain(e)
		require.Equal(t, children, result(f, parent))
	})
}

// failOverAtFind returns a request hook. Each find with the given value in its filter decrements countdown, and the primary changes just
// before the find at which it reaches zero.
func failOverAtFind(stale *mongotest.StaleReads, field, value string, countdown *atomic.Int32) func(*mongotest.Message) mongotest.Action {
	return func(m *mongotest.Message) mongotest.Action {
		if m.Request.Lookup("filter", field).String() == strconv.Quote(value) && countdown.Add(-1) == 0 {
			stale.FailOver()
		}
		return stale.Serve(m)
	}
}

// registerSleepingFamily registers a parent that waits for the child "child". The hooks run after the child's start and sleep.
func registerSleepingFamily(e *flow.Engine, afterStart, afterSleep func()) *flow.Workflow[int, int] {
	child := flow.Register(e, "sleeper", func(c *flow.Context, _ int) (int, error) {
		err := flow.Sleep(c, "nap", time.Minute)
		afterSleep()
		return 0, err
	})
	return flow.Register(e, "guardian", func(c *flow.Context, _ int) (int, error) {
		h, err := flow.StartChild(c, child, "child", 0)
		if err != nil {
			return 0, err
		}
		afterStart()
		return h.Wait(c)
	})
}

func TestFailedCommitOfAParentThatANewPrimaryDoesNotShowYetCancelsNoChild(t *testing.T) {
	withTransactions(t, func(t *testing.T, f *fixture) {
		e, proxy, stale := f.engineBeforeFailover()
		var mustFail, hasFailed atomic.Bool
		var countdown atomic.Int32
		failOver := failOverAtFind(stale, "_id", "run", &countdown)
		proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
			isSuspension := m.Command == "update" && bytes.Contains(m.Request, []byte("WAITING")) && bytes.Contains(m.Request, []byte("guardian"))
			if isSuspension && mustFail.Load() {
				hasFailed.Store(true)
				countdown.Store(2) // the first load is that of the failed commit
				return mongotest.Reject(8000)
			}
			if countdown.Load() <= 0 { // the commit point has caught up, so the query for the children finds one
				return mongotest.Pass
			}
			return failOver(m)
		})
		var starts atomic.Int32
		start(f, registerSleepingFamily(e, func() { mustFail.Store(starts.Add(1) == 1) }, func() {}), "run", 0)

		f.clock.RunUntilIdle(t, e)

		require.True(t, hasFailed.Load())
		f.requireStatus(f.engine(flow.Options{}), "child", "DONE")
	})
}

// The engine loads the parent twice: before it stores the child's result, and to wake the parent.
func TestParentThatANewPrimaryDoesNotShowYetGetsItsChildsResult(t *testing.T) {
	t.Parallel()
	for _, staleLoad := range []int32{1, 2} {
		t.Run(fmt.Sprint(staleLoad), func(t *testing.T) {
			withTransactions(t, func(t *testing.T, f *fixture) {
				e, proxy, stale := f.engineBeforeFailover()
				var countdown atomic.Int32
				proxy.OnRequest(failOverAtFind(stale, "_id", "run", &countdown))
				start(f, registerSleepingFamily(e, func() {}, func() { countdown.Store(staleLoad) }), "run", 0)

				f.clock.RunUntilIdle(t, e)

				require.LessOrEqual(t, countdown.Load(), int32(0))
				f.requireStatus(f.engine(flow.Options{}), "run", "DONE")
			})
		})
	}
}

// The primary changes before the query for the parent's children, or before the load of the child.
func TestChildThatANewPrimaryDoesNotShowYetIsCancelledWithItsParent(t *testing.T) {
	t.Parallel()
	for field, value := range map[string]string{"parent_id": "run", "_id": "child"} {
		t.Run(field, func(t *testing.T) {
			withTransactions(t, func(t *testing.T, f *fixture) {
				e, proxy, stale := f.engineBeforeFailover()
				var countdown atomic.Int32
				proxy.OnRequest(failOverAtFind(stale, field, value, &countdown))
				child := flow.Register(e, "child", func(c *flow.Context, _ int) (int, error) { return 0, flow.Sleep(c, "nap", time.Hour) })
				parent := flow.Register(e, "parent", func(c *flow.Context, _ int) (int, error) {
					if _, err := flow.StartChild(c, child, "child", 0); err != nil {
						return 0, err
					}
					err := flow.Sleep(c, "nap", time.Minute)
					countdown.Store(1)
					return 0, err
				})
				start(f, parent, "run", 0)

				f.clock.RunUntilIdle(t, e)

				require.LessOrEqual(t, countdown.Load(), int32(0))
				f.requireStatus(f.engine(flow.Options{}), "child", "CANCELLED")
			})
		})
	}
}

// Each linearizable read costs a majority write.
func TestChildrenThatOutliveTheirParentNeedNoLinearizableRead(t *testing.T) {
	withTransactions(t, func(t *testing.T, f *fixture) {
		e, proxy, _ := f.engineBeforeFailover()
		var linearizable atomic.Int32
		proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
			if bytes.Contains(m.Request, []byte("linearizable")) {
				linearizable.Add(1)
			}
			return mongotest.Pass
		})
		child := flow.Register(e, "child", func(c *flow.Context, _ int) (int, error) { return 0, flow.Sleep(c, "nap", time.Hour) })
		parent := flow.Register(e, "parent", func(c *flow.Context, _ int) (int, error) {
			if _, err := flow.StartChild(c, child, "child", 0); err != nil {
				return 0, err
			}
			return 0, flow.Sleep(c, "nap", time.Minute)
		})
		start(f, parent, "run", 0)

		f.clock.RunUntilIdle(t, e)

		if !mongotest.WantsSharded() { // behind a router, each load is linearizable
			require.Zero(t, linearizable.Load())
		}
		f.requireStatus(e, "child", "CANCELLED")
	})
}

// The tests below cover faults that tests/flowmodel has found.

// newProcessFrozenAt returns a process with one worker, which freezes before its first command that contains all the texts.
func newProcessFrozenAt(f *fixture, texts ...string) (p *freezingProcess) {
	var once sync.Once
	monitor := &event.CommandMonitor{Started: func(_ context.Context, e *event.CommandStartedEvent) {
		for _, text := range texts {
			if !strings.Contains(string(e.Command), text) {
				return
			}
		}
		once.Do(p.freeze)
	}}
	p = newFreezingProcessOn(f, f.server.Client(f.t, options.Client().SetMonitor(monitor)), 1)
	return p
}

// registerAttachedPair adds a workflow that waits for its attached child, which has the ID "the-child".
func registerAttachedPair(e *flow.Engine, fn func(*flow.Context, int) (int, error)) *flow.Workflow[int, int] {
	child := flow.Register(e, "child", fn)
	return flow.Register(e, "parent", func(c *flow.Context, in int) (int, error) {
		started, err := flow.StartChild(c, child, "the-child", in)
		if err != nil {
			return 0, err
		}
		return started.Wait(c)
	})
}

func TestCheckReplayAcceptsAChildsResultWithoutItsStart(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		echo := func(_ *flow.Context, in int) (int, error) { return in, nil }
		p, e := newProcessFrozenAt(f, "start the-child"), f.engine(flow.Options{})
		registerAttachedPair(e, echo)
		start(f, registerAttachedPair(p.Engine, echo), "r", 1)
		require.True(t, p.drainUntilFrozen(1))
		_, err := e.Store().Pause(f.ctx(), "r")
		require.NoError(t, err)
		f.drain(e)
		require.Equal(t, []string{"child the-child: result"}, f.checkpoints(e, "r"))

		require.NoError(t, e.CheckReplay(f.ctx(), "r"))
	})
}

func TestAFormerLeaseHolderCancelsTheChildThatItStartsLate(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		waits := func(c *flow.Context, _ int) (int, error) { return flow.WaitForSignal[int](c, "never", 0) }
		p, e := newProcessFrozenAt(f, "the-child", "parent_id"), f.engine(flow.Options{})
		registerAttachedPair(e, waits)
		start(f, registerAttachedPair(p.Engine, waits), "r", 1)
		require.True(t, p.drainUntilFrozen(1))
		require.NoError(t, e.Terminate(f.ctx(), "r", ""))
		f.drain(e)

		p.thaw()
		f.drain(e)

		f.requireStatus(e, "the-child", "CANCELLED")
	})
}

// failsOnceAndWaits returns a function that fails until Resume, and then waits forever.
func failsOnceAndWaits() func(*flow.Context, int) (int, error) {
	var attempts atomic.Int64
	return func(c *flow.Context, _ int) (int, error) {
		err := flow.Do(c, "try", func(context.Context) error {
			if attempts.Add(1) == 1 {
				return mongostore.Permanent(errors.New("down"))
			}
			return nil
		})
		if err != nil {
			return 0, err
		}
		return flow.WaitForSignal[int](c, "never", 0)
	}
}

func TestCancelReachesAChildThatIsReopenedAfterIt(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	opts := flow.Options{Limits: map[string]flow.Limit{"runs": {Total: flow.Quota{Concurrency: 1}}}}
	f := newFixtureFor(t, mongotest.ReplicaSet(t), "flow with a limit for runs", opts)
	e := f.engine(opts)
	_, err := registerAttachedPair(e, failsOnceAndWaits()).Start(f.ctx(), "r", 1, flow.StartOptions{Ticket: flow.Ticket{Limit: "runs"}})
	require.NoError(t, err)
	f.drain(e)
	f.requireStatus(e, "r", "FAILED")

	require.NoError(t, e.Resume(f.ctx(), "r")) // the child is reopened only once the parent has its slot
	require.NoError(t, e.Cancel(f.ctx(), "r"))
	f.drain(e)

	f.requireStatus(e, "the-child", "CANCELLED")
	f.requireStatus(e, "r", "CANCELLED")
}

func TestASecondTimeoutReachesAResumedChild(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		child := flow.Register(e, "child", failsOnceAndWaits())
		parent := flow.Register(e, "parent", func(c *flow.Context, in int) (int, error) {
			started, err := flow.StartChild(c, child, "the-child", in)
			if err != nil {
				return 0, err
			}
			_, _ = flow.WaitForSignal[int](c, "go", 0)
			return started.Wait(c)
		})
		_, err := parent.Start(f.ctx(), "r", 1, flow.StartOptions{Timeout: time.Minute})
		require.NoError(t, err)
		f.drain(e)
		require.NoError(t, e.Signal(f.ctx(), "r", "go", 1, ""))
		f.clock.Advance(time.Minute)
		f.drain(e)
		f.requireStatus(e, "r", "FAILED") // without having seen the timeout
		require.NoError(t, e.Resume(f.ctx(), "r"))
		f.drain(e)

		f.clock.Advance(time.Minute)
		f.drain(e)

		f.requireStatus(e, "the-child", "CANCELLED")
		f.requireStatus(e, "r", "CANCELLED")
	})
}

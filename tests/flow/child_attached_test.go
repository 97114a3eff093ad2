package flow_test

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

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
		charge := func(c *flow.Context) error {
			opts := flow.StepOptions{IgnoreCancel: true, MaxAttempts: 2, Backoff: constantBackoff(time.Hour)}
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

package flow_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func registerJournalledAction(e *flow.Engine, j *stepJournal) func(name string) call {
	do := func(_ context.Context, name string) (string, error) { j.add(name); return name, nil }
	undo := func(_ context.Context, name, _ string) error { j.add("undo " + name); return nil }
	action := flow.RegisterAction(e, "act", do, undo)
	return func(name string) call {
		return func(c *flow.Context) error { _, err := action.Do(c, name, name); return err }
	}
}

func TestInsertsOfHeldCheckpoints(t *testing.T) {
	var j stepJournal
	large := func(c *flow.Context) error {
		_, err := flow.Step(c, "large", func(context.Context) (string, error) { return strings.Repeat("x", 3<<10), nil })
		return err
	}
	for name, tt := range map[string]struct {
		calls       func(act func(string) call) call
		inserts     []int
		checkpoints int
		isVariant   bool
	}{
		"the commit carries the last of five steps": {func(func(string) call) call {
			return inOrder(j.step("a"), j.step("b"), j.step("c"), j.step("d"), j.step("e"))
		}, []int{1, 1, 1, 1}, 5, false},
		"three actions and a step": {func(act func(string) call) call {
			return inOrder(act("a"), act("b"), act("c"), j.step("d"))
		}, []int{1, 2, 2, 1}, 7, false},
		"an action is not carried": {func(act func(string) call) call { return act("a") }, []int{1, 1}, 2, true},
		"a payment is not carried": {func(func(string) call) call {
			return func(c *flow.Context) error {
				return flow.Do(c, "refund", func(context.Context) error { return nil }, flow.StepOptions{IgnoreCancel: true})
			}
		}, []int{1}, 1, true},
		"a suspension carries nothing": {func(func(string) call) call { return inOrder(j.step("a"), waitFor("go")) }, []int{1}, 1, true},
		"a failure carries nothing": {func(func(string) call) call {
			return inOrder(j.step("a"), func(*flow.Context) error { return errors.New("no") })
		}, []int{1}, 1, true},
		"a large result": {func(func(string) call) call { return large }, []int{1}, 1, true},
		"a branch":       {func(func(string) call) call { return inParallel(j.step("a")) }, []int{1}, 1, true},
		"a retried step": {func(func(string) call) call {
			work := failTimes(1)
			return func(c *flow.Context) error { return flow.Do(c, "a", work) }
		}, []int{1}, 1, true},
	} {
		t.Run(name, func(t *testing.T) {
			if tt.isVariant {
				mongotest.SkipIfShort(t, "is a variant")
			}
			onAnyServer(t, func(t *testing.T, f *fixture) {
				e, rec := engineWithRecorder(f, flow.Options{})
				start(f, registerProcedure(withHeldQueue(e), "w", tt.calls(registerJournalledAction(e, &j))), "r", 0)
				f.clock.RunUntilIdle(t, e)

				require.Equal(t, tt.inserts, insertSizes(rec))
				require.Len(t, f.checkpoints(e, "r"), tt.checkpoints)
			})
		})
	}
}

func TestNothingActsOnAHeldResultThatCannotBeStored(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	nextCalls := func(e *flow.Engine, j *stepJournal) map[string]call {
		child := registerProcedure(e, "child", func(*flow.Context) error { return nil })
		calls := callsAfterAQueue(child, func(context.Context) error { j.add("effect"); return nil })
		delete(calls, "return") // the commit carries the result, and fails if the rival has taken the lease
		calls["repeatable step"] = j.repeatable("effect")
		calls["action"] = registerJournalledAction(e, j)("effect")
		return calls
	}
	for _, name := range []string{"step", "repeatable step", "action", "branch", "transaction", "child", "signal", "sleep", "bug"} {
		t.Run(name, func(t *testing.T) {
			withTransactions(t, func(t *testing.T, f *fixture) {
				var steps stepJournal
				e := withHeldQueue(f.engine(flow.Options{}))
				next := nextCalls(e, &steps)[name]
				ctx, stop := context.WithCancel(f.ctx())
				defer stop()
				start(f, registerProcedure(e, "w", func(c *flow.Context) error {
					defer stop()
					err := steps.do(c, "a", func() { insertResultOf(f, "r", "a") })
					if err != nil {
						return err
					}
					return next(c)
				}), "r", 0)
				waitForSlowWrites(e)
				require.NoError(t, e.Run(ctx))

				require.Equal(t, []string{"a"}, steps.all())
				require.Equal(t, resultsOf("a"), f.checkpoints(e, "r"))
				require.EqualValues(t, 1, f.describe(e, "r").Summary.Version, "the activation has committed")
				_, err := e.Describe(t.Context(), "child")
				require.ErrorIs(t, err, mongostore.ErrNotFound)
			})
		})
	}
}

func TestNewLeaseHolderDoesNotCarryAResultPastAStoredOne(t *testing.T) {
	mongotest.SkipIfShort(t, "is a variant")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		old := newFreezingProcess(f)
		current := f.engine(flow.Options{})
		h := start(f, flow.Register(old.Engine, "w", func(c *flow.Context, _ int) (string, error) {
			return flow.Step(c, "draw", func(context.Context) (string, error) { old.freeze(); return "old", nil })
		}), "r", 0)
		require.True(t, old.drainUntilFrozen(1))
		flow.Register(current, "w", func(c *flow.Context, _ int) (string, error) {
			return flow.Step(c, "draw", func(context.Context) (string, error) { old.thaw(); return "new", nil })
		})

		f.drain(current)

		require.Equal(t, "old", result(f, h), "the former holder's late insert was first, so the new holder must use it")
		var stored string
		require.NoError(t, f.describe(current, "r").Checkpoints[0].Decode(&stored))
		require.Equal(t, "old", stored)
	})
}

func TestHeldCheckpointIsStoredWhileTheFunctionComputes(t *testing.T) {
	mongotest.SkipIfShort(t, "is a variant")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engineOn(f.client, mongostore.Config{}, flow.Options{})
		start(f, registerProcedure(e, "w", inOrder(new(stepJournal).step("a"), func(*flow.Context) error {
			pollUntil(f, "the step is stored", func() bool { return countStoredCheckpoints(f, "r") == 1 })
			return nil
		})), "r", 0)
		f.drain(e)

		require.Equal(t, resultsOf("a"), f.checkpoints(e, "r"))
	})
}

func TestHeldCheckpointIsStoredIfTheRunCannotFinish(t *testing.T) {
	mongotest.SkipIfShort(t, "is a variant")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := withHeldQueue(f.engine(flow.Options{}))
		terminate := func() { f.expectNoError(e.Terminate(f.ctx(), "r", "stop")) }
		start(f, registerProcedure(e, "w", func(c *flow.Context) error { return new(stepJournal).do(c, "a", terminate) }), "r", 0)
		f.drain(e)

		f.requireStatus(e, "r", "FAILED")
		require.Equal(t, resultsOf("a"), f.checkpoints(e, "r"))
	})
}

func TestCarriedCheckpointIsInsertedIfItsCommitIsSlow(t *testing.T) {
	mongotest.SkipIfShort(t, "is a variant")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, proxy := engineBehindProxy(f, flow.Options{})
		*internalsOf(e).PipelineDelay = 0
		release := make(chan struct{})
		start(f, registerProcedure(e, "w", func(c *flow.Context) error {
			return new(stepJournal).do(c, "a", func() { proxy.OnRequest(mongotest.Once(mongotest.Hold(release), "update")) })
		}), "r", 0)
		drained := f.drainAside(e)

		pollUntil(f, "the step is stored", func() bool { return countStoredCheckpoints(f, "r") == 1 })
		close(release)
		f.awaitClosed(drained)

		f.requireStatus(e, "r", "DONE")
		require.Equal(t, resultsOf("a"), f.checkpoints(e, "r"))
	})
}

func TestFullRunKeepsItsRepliesInsteadOfCarryingACheckpoint(t *testing.T) {
	mongotest.SkipIfShort(t, "is a variant")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, proxy := engineBehindProxy(f, flow.Options{})
		proxy.OnRequest(func(m *mongotest.Message) mongotest.Action { // the run has room for only one of the two
			if m.Command == "update" && bytes.Contains(m.Request, []byte("last_checkpoint")) && bytes.Contains(m.Request, []byte("receipt")) {
				return mongotest.Reject(mongox.CodeObjectTooLarge)
			}
			return mongotest.Pass
		})
		answer := func(c *flow.Context) error { return flow.Answer(c, "pay", 0, func(int) string { return "receipt" }) }
		run := start(f, registerProcedure(withHeldQueue(e), "w", inOrder(answer, new(stepJournal).step("last"))), "r", 0)
		f.run(e)
		require.NoError(t, e.Ask(f.ctx(), "r", "pay", 1, "key", nil))
		result(f, run)

		var reply string
		require.NoError(t, e.Ask(f.ctx(), "r", "pay", 1, "key", &reply))
		require.Equal(t, "receipt", reply)
		require.Contains(t, f.checkpoints(e, "r"), "step last: result")
	})
}

func TestEveryReaderSeesACarriedCheckpoint(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		e := withHeldQueue(f.engine(flow.Options{}))
		w := registerProcedure(e, "w", inOrder(steps.step("a"), steps.step("last")))
		start(f, w, "r", 0)
		f.drain(e)
		require.Equal(t, 1, countStoredCheckpoints(f, "r"))
		want := []string{"step a: result", "step last: result"}

		require.Equal(t, want, f.checkpoints(e, "r"))
		require.NoError(t, e.CheckReplay(f.ctx(), "r"))

		_, err := w.Start(f.ctx(), "r", 0, flow.StartOptions{Rerun: true})
		require.NoError(t, err)
		period, err := e.DescribePeriod(f.ctx(), "r", 1)
		require.NoError(t, err)
		var ended []string
		for _, cp := range period.Checkpoints {
			ended = append(ended, fmt.Sprint(cp.Name, ": ", cp.Kind))
		}
		require.Equal(t, want, ended)
		require.Zero(t, period.MissingCheckpoints)
		require.Empty(t, f.checkpoints(e, "r"))

		f.drain(e)
		rewindPaused(f, e, "step a", "step last")
		f.drain(e)
		require.Equal(t, []string{"a", "last", "a", "last", "a"}, steps.all(), "the rewind has not kept the last step")
	})
}

func TestRunThatStartsOverKeepsItsLastCheckpoint(t *testing.T) {
	mongotest.SkipIfShort(t, "is a variant")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		var w *flow.Workflow[int, int]
		e := withHeldQueue(f.engine(flow.Options{}))
		sendOnce := func() { _, err := w.SignalWithStart(f.ctx(), "r", 0, "go", nil, "key"); f.expectNoError(err) }
		w = registerProcedure(e, "w", func(c *flow.Context) error { return steps.do(c, "a", sendOnce) })
		start(f, w, "r", 0)
		f.drain(e)

		period, err := e.DescribePeriod(f.ctx(), "r", 1)
		require.NoError(t, err)
		require.Len(t, period.Checkpoints, 1)
		require.Equal(t, []string{"a", "a"}, steps.all())
	})
}

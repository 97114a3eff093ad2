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

// rewindVariants is like rewindCases, but is skipped under -short.
func rewindVariants[T any](t *testing.T, cases map[string]T, test func(t *testing.T, s *rewindSaga, tc T)) {
	t.Helper()
	mongotest.SkipIfShort(t, "sends many commands")
	rewindCases(t, cases, test)
}

func rewindVariant(t *testing.T, test func(t *testing.T, s *rewindSaga)) {
	t.Helper()
	mongotest.SkipIfShort(t, "a variant")
	rewindTest(t, test)
}

func missesCall(name string) string { return fmt.Sprintf("does not reach the stored call %q", name) }

const billingMonth = 30 * 24 * time.Hour

func TestRunIsNotChargedTwiceAfterARename(t *testing.T) {
	rewindTest(t, func(t *testing.T, s *rewindSaga) {
		month := func(fee string) call {
			return inOrder(s.chargeAs(fee, "fee"), keepActions, sleepFor("month", billingMonth))
		}
		s.begin(month("monthly fee"))

		s.deploy(month("fee"))
		s.advance(billingMonth)
		s.requireBlocked(`workflow "w" `+missesCall("action monthly fee"), "charge fee")

		s.deploy(month("monthly fee"))
		s.advance(time.Minute)
		s.requireOutcome("DONE", "charge fee")
	})
}

// callChange is a deploy. Each function returns the code for the engine e.
type callChange struct {
	before, after func(s *rewindSaga, e *flow.Engine) call
	missed        string // empty if the deploy is harmless
}

func fixedCode(calls ...call) func(*rewindSaga, *flow.Engine) call {
	return func(*rewindSaga, *flow.Engine) call { return inOrder(calls...) }
}

// stepsCode makes a step for each name, except for the words "reject" and "keep", and those with a prefix below.
func stepsCode(names ...string) func(*rewindSaga, *flow.Engine) call {
	return func(s *rewindSaga, e *flow.Engine) call {
		calls := make([]call, len(names))
		for i, name := range names {
			switch kind, rest, _ := strings.Cut(name, " "); kind {
			case "reject":
				calls[i] = rejectOrder
			case "keep":
				calls[i] = keepActions
			case "charge":
				calls[i] = s.charge(rest)
			case "child":
				calls[i] = s.child(e, rest, s.step(rest))
			case "sleep":
				calls[i] = sleepFor(rest, 0)
			case "wait":
				calls[i] = waitFor(rest)
			case "now":
				calls[i] = func(c *flow.Context) error { flow.Now(c, rest); return nil }
			default:
				calls[i] = s.step(name)
			}
		}
		return inOrder(calls...)
	}
}

func answersOnce(name string) call {
	return func(c *flow.Context) error { return flow.Answer(c, name, 0, func(int) int { return 0 }) }
}

func inBranches(names ...string) func(*rewindSaga, *flow.Engine) call {
	return func(s *rewindSaga, _ *flow.Engine) call { return inParallel(s.step(names[0]), s.step(names[1])) }
}

func chargesInMap(limit int) func(*rewindSaga, *flow.Engine) call {
	return func(s *rewindSaga, _ *flow.Engine) call {
		return func(c *flow.Context) error {
			_, err := mapOver(c, 4, limit, func(c *flow.Context, i int) error {
				return inOrder(s.charge(fmt.Sprint(i)), sleepFor(fmt.Sprint(i), time.Second))(c)
			})
			return err
		}
	}
}

func callChanges() map[string]callChange {
	return map[string]callChange{
		"renamed step":         {stepsCode("a", "b"), stepsCode("a", "c"), "step b"},
		"removed step":         {stepsCode("a", "b"), stepsCode("b"), "step a"},
		"renamed action":       {stepsCode("charge a"), stepsCode("charge b"), "action a"},
		"removed action":       {stepsCode("charge a"), stepsCode(), "action a"},
		"renamed child":        {stepsCode("child a"), stepsCode("child b"), "start a"},
		"renamed sleep":        {stepsCode("sleep a"), stepsCode("sleep b"), "sleep a"},
		"removed Answer":       {fixedCode(answersOnce("early")), fixedCode(), "signal early#1"},
		"added step":           {stepsCode("charge a"), stepsCode("check", "charge a"), "action a"},
		"added wait":           {stepsCode("charge a"), stepsCode("wait x", "charge a"), "action a"},
		"added return":         {stepsCode("charge a"), stepsCode("reject", "charge a"), "action a"},
		"step before the wait": {stepsCode("a"), stepsCode("a", "b"), "signal shipped#1"},
		"Keep, then a step":    {stepsCode("charge a", "b"), stepsCode("charge a", "keep", "c"), "step b"},
		"renamed in a branch":  {inBranches("a", "b"), inBranches("a", "c"), "step b"},
		"reordered steps":      {stepsCode("a", "charge b", "child c"), stepsCode("child c", "charge b", "a"), ""},
		"reordered branches":   {inBranches("a", "b"), inBranches("b", "a"), ""},
		"added Now and Keep":   {stepsCode("charge a", "b"), stepsCode("now t", "charge a", "keep", "b"), ""},
		"lower limit of a Map": {chargesInMap(4), chargesInMap(1), ""},
	}
}

func TestRunIsBlockedExactlyIfADeployHidesAStoredCall(t *testing.T) {
	rewindVariants(t, callChanges(), func(t *testing.T, s *rewindSaga, tc callChange) {
		deploy := func(code func(*rewindSaga, *flow.Engine) call) {
			e := s.newEngine()
			s.deployOn(e, expectSignals("early"), code(s, e), awaitParcel, s.step("last"))
		}
		deploy(tc.before)
		start(s.fixture, s.w, "r", 0)
		s.signal("early")
		effects, checkpoints := s.effects.all(), s.checkpoints(s.e, "r")

		deploy(tc.after)
		require.Equal(t, tc.missed != "", errors.Is(s.e.CheckReplay(s.ctx(), "r"), mongostore.ErrConflict))
		s.signal("shipped")
		if tc.missed != "" {
			s.advance(time.Minute) // the second check must find what the first has found
			s.requireBlocked(missesCall(tc.missed), effects...)
			require.Equal(t, checkpoints, s.checkpoints(s.e, "r"))
			require.ErrorContains(t, s.e.CheckReplay(s.ctx(), "r"), tc.missed)
			deploy(tc.before)
		}

		s.advance(time.Minute)
		s.requireOutcome("DONE", append(effects, "last")...)
	})
}

func TestRunCountsAStepWithAFailedAttemptAsStored(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		s.loseReplies("pay")
		s.begin(s.request("pay"))

		s.deploy(s.request("charge"))
		s.advance(time.Minute)

		s.requireBlocked(missesCall("step pay"), "pay")
	})
}

func TestRunCountsAnActionAsStoredAfterACrash(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		s.beginAndFreezeIn("charge a", s.charge("a"))

		s.deploy(s.chargeAs("b", "a"))
		s.drain(s.e)

		s.requireBlocked(missesCall("action a"), "charge a")
	})
}

func TestBlockedRunKeepsItsCancellationAndDeadlines(t *testing.T) {
	type ending struct {
		wake   func(s *rewindSaga)
		opts   flow.StartOptions
		status string
	}
	outwait := func(s *rewindSaga) { s.advance(parcelTimeout) }
	rewindVariants(t, map[string]ending{
		"Cancel":             {wake: (*rewindSaga).cancel, status: "CANCELLED"},
		"timeout of the run": {outwait, flow.StartOptions{Timeout: time.Hour}, "CANCELLED"},
		"timeout of a wait":  {wake: outwait, status: "FAILED"},
	}, func(t *testing.T, s *rewindSaga, tc ending) {
		s.deploy(s.charge("a"), awaitParcel)
		_, err := s.w.Start(s.ctx(), "r", 0, tc.opts)
		require.NoError(t, err)
		s.drain(s.e)

		s.deploy(s.step("check"), s.charge("a"), awaitParcel)
		tc.wake(s)
		s.advance(time.Hour)
		s.requireBlocked(missesCall("action a"), "charge a")

		s.deploy(versioned(1, s.step("check"), inOrder(s.charge("a"), awaitParcel)))
		s.advance(time.Minute)
		s.requireOutcome(tc.status, "charge a", "refund a")
	})
}

func TestCancellationAppliesAtEachBranchWithoutAGuess(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		var executions atomic.Int64
		count := func(*flow.Context) error { executions.Add(1); return nil }
		// The sleep lets the added step meet the cancellation before this branch has replayed. The result is the same in either order.
		slow := inOrder(func(*flow.Context) error { time.Sleep(20 * time.Millisecond); return nil }, s.payment("pay"), awaitParcel)
		s.begin(count, inParallel(slow))

		s.deploy(count, inParallel(s.step("added"), slow))
		executions.Store(0)
		s.cancel()

		s.requireOutcome("CANCELLED", "pay")
		require.EqualValues(t, 2, executions.Load(), "one check and one replay")
	})
}

func selectsSignals(names ...string) call {
	return func(c *flow.Context) error {
		var sources []flow.Source
		for _, name := range names {
			sources = append(sources, flow.OnSignal[int](name))
		}
		_, err := flow.Select(c, "s", time.Hour, sources...)
		return err
	}
}

func TestRunIsBlockedIfItsSelectHasLostASignal(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		s.begin(s.charge("a"), selectsSignals("shipped"))
		s.deploy(func(*flow.Context) error { panic("a replay that ends before the Select") })
		s.signal("shipped")
		s.deploy(s.charge("a"), selectsSignals("sent"))
		s.advance(2 * time.Hour)
		s.requireBlocked(missesCall("select s: signal shipped"), "charge a")

		s.deploy(s.charge("a"), selectsSignals("sent", "shipped"))
		s.advance(time.Minute)
		s.requireOutcome("DONE", "charge a")
	})
}

func TestRunIsBlockedIfItNoLongerWaitsForItsChild(t *testing.T) {
	type code = func(ship intWorkflow) call
	waits := func(added ...call) code {
		return func(ship intWorkflow) call { return inParallel(awaitsChild(ship, "c", added...), waitFor("end")) }
	}
	selects := func(count int) code {
		return func(ship intWorkflow) call {
			return func(c *flow.Context) error {
				child, err := flow.StartChild(c, ship, "c", 0)
				if err == nil {
					_, err = flow.Select(c, "s", time.Hour, []flow.Source{flow.OnSignal[int]("end"), child}[:count]...)
				}
				return err
			}
		}
	}
	type change struct {
		before, after code
		shipsFirst    bool
		missed        string
	}
	rewindVariants(t, map[string]change{
		"return before a pending Wait":  {waits(), waits(rejectOrder), false, "Child.Wait"},
		"return before a finished Wait": {waits(), waits(rejectOrder), true, "Child.Wait"},
		"removed from a Select":         {selects(2), selects(1), false, "select s: child c"},
	}, func(t *testing.T, s *rewindSaga, tc change) {
		deploy := func(code code) {
			e := s.newEngine()
			s.deployOn(e, s.charge("a"), code(registerProcedure(e, "ship", awaitParcel)))
		}
		ship := sync.OnceFunc(func() {
			require.NoError(t, s.e.Signal(s.ctx(), "c", "shipped", 0, ""))
			s.drain(s.e)
		})
		deploy(tc.before)
		start(s.fixture, s.w, "r", 0)
		if s.drain(s.e); tc.shipsFirst {
			ship()
		}

		deploy(tc.after)
		ship()
		s.signal("end")
		s.advance(2 * time.Hour)
		s.requireBlocked(missesCall(tc.missed), "charge a")

		deploy(tc.before)
		s.advance(time.Minute)
		s.requireOutcome("DONE", "charge a")
	})
}

// alternately stands for a function that ranges over a Go map. Each dry run gets the first order, and each real replay the second.
func alternately(first, second call) call {
	var executions atomic.Int64
	return func(c *flow.Context) error {
		if executions.Add(1)%2 == 1 {
			return first(c)
		}
		return second(c)
	}
}

func TestCancelledRunIsBlockedIfItsCallsComeInAnotherOrder(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		item := func(name string) call { return s.orRefund(s.request("pay "+name), sleepFor(name, time.Hour)) }
		s.begin(item("a"), item("b"))

		s.deploy(alternately(inOrder(item("a"), item("b")), inOrder(item("b"), item("a"))))
		s.cancel()
		s.requireBlocked(missesCall("step pay a")+"\nMake the calls in a fixed order.", "pay a")
		s.requireCheckpoints("step pay a")

		s.deploy(item("a"), item("b"))
		s.advance(time.Minute)
		s.requireOutcome("CANCELLED", "pay a", "refund")
	})
}

func TestRunIsBlockedIfItReturnsBeforeACallThatTheDryRunHasReached(t *testing.T) {
	rewindVariant(t, func(_ *testing.T, s *rewindSaga) {
		s.begin(s.charge("a"), awaitParcel)

		s.deploy(alternately(inOrder(s.charge("a"), awaitParcel), rejectOrder))
		s.signal("shipped")

		s.requireBlocked(missesCall("action a"), "charge a")
	})
}

func TestContinueAsNewAfterACancellationEndsTheRun(t *testing.T) {
	rewindTest(t, func(_ *testing.T, s *rewindSaga) {
		optional := func(c *flow.Context) error { _ = sleepFor("month", billingMonth)(c); return nil }
		s.begin(s.charge("fee"), keepActions, optional, continueAsNew)

		s.cancel()

		s.requireOutcome("CANCELLED", "charge fee")
	})
}

func TestSignalWithANewNameWakesTheRun(t *testing.T) {
	type change struct {
		before, after call
		status        string
	}
	rewindVariants(t, map[string]change{
		"renamed":           {waitFor("old"), waitFor("new"), "RETRYING"},
		"added to a Select": {selectsSignals("old"), selectsSignals("old", "new"), "DONE"},
	}, func(_ *testing.T, s *rewindSaga, tc change) {
		s.begin(tc.before)

		s.deploy(tc.after)
		s.signal("new")

		s.requireOutcome(tc.status)
	})
}

func TestRunMatchesAdjacentWaitsForOneSignalByPosition(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		s.begin(waitFor("a"), waitFor("a"))
		s.signal("a")

		s.deploy(waitFor("a"), waitFor("a"), waitFor("a"))
		s.signal("a")

		s.requireOutcome("WAITING")
		s.requireCheckpoints("signal a#1", "signal a#2")
	})
}

func TestCheckLogsAPanicAndKeepsTheActions(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		s.begin(s.charge("a"), awaitParcel)

		s.deploy(s.charge("a"), keepActions, func(*flow.Context) error { panic("boom") })
		s.signal("shipped")

		s.requireBlocked("panic: boom", "charge a")
		s.requireActions("a open")
		require.Contains(t, s.log.String(), "stored_calls_test.go", "the stack")
	})
}

func TestCheckBlocksBranchesThatWaitForEachOther(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		s.begin(s.step("a"), awaitParcel)

		never := make(chan struct{})
		defer close(never)
		s.deploy(s.step("a"), inParallel(awaitParcel, func(*flow.Context) error { <-never; return nil }))
		*internalsOf(s.e).DryRunTimeout = time.Millisecond
		s.signal("shipped")

		s.requireBlocked("let no branch wait for another", "a")
	})
}

func TestCheckPassesBranchesThatShareAMutex(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		var mu sync.Mutex
		locked := func(name string) call {
			return func(c *flow.Context) error {
				mu.Lock()
				defer mu.Unlock()
				return s.step(name)(c)
			}
		}
		s.begin(awaitParcel, inParallel(locked("a"), locked("b")), waitFor("end"))
		s.signal("shipped")
		s.signal("end")

		s.requireStatus(s.e, "r", "DONE")
		require.ElementsMatch(t, []string{"a", "b"}, s.effects.all())
	})
}

func TestCheckDoesNotBlameTheCodeForADeletedRun(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		s.begin(s.step("a"), awaitParcel)
		deleteRun := sync.OnceFunc(func() {
			s.expectNoError(errors.Join(s.operator.Terminate(context.Background(), "r", ""), s.operator.Delete(context.Background(), "r")))
		})
		s.client = clientWithCommandHook(s.fixture, "find flow_checkpoints", deleteRun)
		s.deploy(s.step("a"), awaitParcel)

		s.signal("shipped")

		requireRunDeleted(s.fixture, s.operator, "r")
		require.Equal(t, []string{"a"}, s.effects.all())
		require.NotContains(t, s.log.String(), "blocks the run")
	})
}

func ifHasCall(name string, then call, otherwise ...call) call {
	return func(c *flow.Context) error {
		if c.HasCall(name) {
			return then(c)
		}
		return inOrder(otherwise...)(c)
	}
}

func TestHasCallFinishesTheRunsOfBothDeploys(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		s.begin(s.charge("old"), awaitParcel)
		s.deploy(s.charge("new"), awaitParcel)
		start(s.fixture, s.w, "later", 0)
		s.drain(s.e)

		s.deploy(ifHasCall("step new", s.charge("new"), s.charge("old")), awaitParcel)
		require.NoError(t, s.e.Signal(s.ctx(), "later", "shipped", 0, ""))
		s.signal("shipped")

		s.requireOutcome("DONE", "charge old", "charge new")
		s.requireStatus(s.e, "later", "DONE")
	})
}

func TestHasCallKnowsEachKindOfStoredCall(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		stored := []string{
			"step a", "step b", "action b", "start c", "child c", "sleep d", "now e", "map items", "signal f#1", "step failing", "select s",
		}
		others := []string{"step d", "sleep a", "signal f#2", "start a", "step later"}
		var found []string
		look := func(c *flow.Context) error {
			found = nil
			for _, name := range append(others, stored...) {
				if c.HasCall(name) {
					found = append(found, name)
				}
			}
			return nil
		}
		s.loseReplies("failing")
		e := s.newEngine()
		finished := stepsCode("a", "charge b", "child c", "sleep d", "now e")(s, e)
		s.beginOn(e, look, finished, inParallel(sleepsInMap(1), waitFor("f"), s.request("failing"), selectsSignals("g")), s.step("later"))

		s.advance(time.Minute)

		require.Equal(t, stored, found)
	})
}

func TestHasCallFindsAnActionThatCrashedInItsFirstAttempt(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		s.beginAndFreezeIn("charge old", s.charge("old"))

		s.deploy(ifHasCall("step old", s.charge("old"), s.charge("new")))
		s.drain(s.e)

		s.requireOutcome("DONE", "charge old")
	})
}

func TestHasCallBlocksTheRunForAnInvalidName(t *testing.T) {
	names := map[string]string{"empty": "", "no kind": "pay", "only a kind": "step", "no number": "signal shipped", "undo": "undo pay"}
	rewindVariants(t, names, func(t *testing.T, s *rewindSaga, name string) {
		s.begin(ifHasCall(name, s.step("old"), s.step("new")))
		s.requireBlocked("HasCall: ")
	})
}

func TestHasCallIsTrueForACallThatARewindHasDropped(t *testing.T) {
	type guarded struct {
		code, guard, from string
		effects           []string
	}
	rewindVariants(t, map[string]guarded{
		"step":              {"check", "step check", "step check", []string{"check", "check"}},
		"step as action":    {"check", "action check", "step check", []string{"check", "check"}},
		"child":             {"child c", "start c", "start c", []string{"c", "c"}},
		"sleep":             {"sleep d", "sleep d", "sleep d", nil},
		"an earlier point":  {"check", "step check", "now first", []string{"check", "check"}},
		"an earlier child":  {"child c", "start c", "now first", []string{"c", "c"}},
		"an earlier action": {"check", "action check", "now first", []string{"check", "check"}},
	}, func(t *testing.T, s *rewindSaga, tc guarded) {
		first := stepsCode("now kept", "now first")(s, nil)
		e := s.newEngine()
		s.beginOn(e, first, stepsCode(tc.code)(s, e), awaitParcel)
		e = s.newEngine()
		s.deployOn(e, guardedAddition(first, tc.guard, stepsCode(tc.code)(s, e), awaitParcel))

		s.rewind(tc.from)
		s.proceed()
		s.signal("shipped")

		s.requireOutcome("DONE", tc.effects...)
		require.Contains(t, s.checkpointsWhere(func(flow.Checkpoint) bool { return true }), tc.from)
	})
}

func TestHasCallKnowsADroppedCallUntilTheNextPeriod(t *testing.T) {
	rewindVariant(t, func(_ *testing.T, s *rewindSaga) {
		s.begin(s.step("first"), s.step("second"), s.step("check"), sleepFor("pending", time.Hour))
		guarded := inOrder(ifHasCall("step check", s.step("check")), ifHasCall("sleep pending", sleepFor("pending", time.Hour)))
		s.deploy(s.step("first"), s.step("second"), guarded, awaitParcel, continueAsNew)

		s.rewind("step second")
		s.rewind("step first")
		s.proceed()
		s.advance(time.Hour)
		s.requireCheckpoints("step first", "step second", "step check", "sleep pending")

		s.signal("shipped")
		s.requireCheckpoints("step first", "step second")
	})
}

func TestSecondRewindDoesNotReviveACallThatTheRunHasPassed(t *testing.T) {
	rewindVariant(t, func(_ *testing.T, s *rewindSaga) {
		s.begin(s.step("first"), s.request("old"), s.step("last"), awaitParcel)
		s.rewind("step first")
		s.deploy(s.step("first"), s.request("new"), s.step("last"), awaitParcel)
		s.proceed()

		s.deploy(s.step("first"), ifHasCall("step old", s.request("old"), s.request("new")), s.step("last"), awaitParcel)
		s.rewind("step last")
		s.proceed()

		s.requireOutcome("WAITING", "first", "old", "last", "first", "new", "last", "last")
	})
}

func TestHasCallDoesNotLeadBackToARewoundCallThatTheRunHasPassed(t *testing.T) {
	type detour struct {
		losesReply bool
		steps      []string
	}
	rewindVariants(t, map[string]detour{
		"checkpoint":     {false, []string{"new"}},
		"failed attempt": {true, []string{"new"}},
		"wait":           {false, nil},
	}, func(t *testing.T, s *rewindSaga, tc detour) {
		s.begin(s.request("old"), awaitParcel)
		s.rewind("step old")
		replacement := inOrder()
		if tc.steps != nil {
			replacement = s.request("new")
		}
		if tc.losesReply {
			s.loseReplies("new")
		}
		s.deploy(replacement, awaitParcel)
		s.proceed()
		s.replies.Clear()

		s.deploy(ifHasCall("step old", s.request("old"), replacement), awaitParcel)
		s.advance(time.Minute)
		s.signal("shipped")

		s.requireOutcome("DONE", append([]string{"old"}, tc.steps...)...)
	})
}

func TestHasCallIsTrueForARewoundCallAfterAnAddedStep(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		s.begin(s.step("check"), awaitParcel)
		s.rewind("step check")

		s.deploy(inParallel(inOrder(s.step("added"), sleepFor("added", time.Hour), ifHasCall("step check", s.step("check"))), awaitParcel))
		s.proceed()
		s.advance(time.Hour)

		s.requireOutcome("WAITING", "check", "added", "check")
	})
}

func TestHasCallIsTrueForARewoundCallAfterAnotherBranchHasGoneOn(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		s.begin(inParallel(s.step("check"), inOrder(awaitParcel, s.step("other"))), awaitParcel)
		s.signal("shipped")
		s.rewind("step check")
		otherHasReturned := make(chan struct{})
		afterOther := func(*flow.Context) error { <-otherHasReturned; return nil } // the run has no stored call, and so no dry run
		markReturn := func(*flow.Context) error { close(otherHasReturned); return nil }

		s.deploy(inParallel(inOrder(afterOther, ifHasCall("step check", s.step("check"))), inOrder(awaitParcel, s.step("other"), markReturn)))
		s.proceed()

		s.requireOutcome("DONE", "check", "other", "other", "check")
	})
}

func TestOutcomeDependsOnlyOnTheOrderOfArrival(t *testing.T) {
	cases := map[string]string{}
	for _, order := range []string{
		"cancel signal", "signal cancel", "timeout signal", "signal timeout", "cancel timeout signal", "cancel signal timeout",
		"timeout cancel signal", "timeout signal cancel", "signal cancel timeout", "signal timeout cancel",
	} {
		cases[order], cases[order+" with a worker"] = order, strings.ReplaceAll(order, " ", " worker ")
	}
	rewindVariants(t, cases, func(t *testing.T, s *rewindSaga, order string) {
		s.deploy(s.charge("a"), awaitParcel, keepActions, waitFor("end"))
		_, err := s.w.Start(s.ctx(), "r", 0, flow.StartOptions{Timeout: time.Hour})
		require.NoError(t, err)
		s.drain(s.e)

		for event := range strings.FieldsSeq(order + " worker") {
			switch err = nil; event {
			case "cancel":
				err = s.operator.Cancel(s.ctx(), "r")
			case "signal":
				err = s.operator.Signal(s.ctx(), "r", "shipped", 0, "")
			case "timeout":
				s.clock.Advance(time.Hour)
			default:
				s.drain(s.e)
			}
			require.True(t, err == nil || errors.Is(err, flow.ErrFinished), err)
		}

		if strings.HasPrefix(order, "signal") {
			s.requireOutcome("CANCELLED", "charge a")
		} else {
			s.requireOutcome("CANCELLED", "charge a", "refund a")
		}
	})
}

func TestSignalAfterCancelLosesInEachKindOfWait(t *testing.T) {
	waits := map[string]call{"WaitForSignal": awaitParcel, "Answer": answersOnce("shipped"), "Select": selectsSignals("shipped")}
	rewindVariants(t, waits, func(t *testing.T, s *rewindSaga, wait call) {
		s.begin(wait)

		require.NoError(t, s.operator.Cancel(s.ctx(), "r"))
		s.signal("shipped")

		s.requireOutcome("CANCELLED")
	})
}

func TestRunGetsItsCancellationBeforeALaterSignal(t *testing.T) {
	rewindTest(t, func(t *testing.T, s *rewindSaga) {
		s.begin(func(c *flow.Context) error {
			return errors.Join(awaitParcel(c), inOrder(awaitParcel, s.step("recall"))(c))
		})

		require.NoError(t, s.e.Cancel(s.ctx(), "r"))
		s.signal("shipped")

		s.requireOutcome("CANCELLED", "recall")
	})
}

func TestOrderOfArrivalSurvivesContinueAsNew(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		s.begin(s.echo, continueAsNew)

		require.NoError(t, errors.Join(s.e.Signal(s.ctx(), "r", "item", "a", ""), s.e.Signal(s.ctx(), "r", "item", "b", "")))
		s.deploy(func(c *flow.Context) error { _, err := flow.WaitForSignal[string](c, "item", 0); return err }, continueAsNew)
		require.NoError(t, s.e.Cancel(s.ctx(), "r"))
		s.sendItems("c")

		s.requireOutcome("CANCELLED")
		require.Equal(t, 1, s.describe(s.e, "r").UnreadSignals)
	})
}

func TestSleepOfZeroSeesACancellationDuringTheLastStep(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		s.replies.Store("charge a", func() error { return s.operator.Cancel(s.ctx(), "r") })

		s.begin(s.charge("a"), sleepFor("check", 0), keepActions, awaitParcel)

		s.requireOutcome("CANCELLED", "charge a", "refund a")
	})
}

// countVotes adds the number of votes that were sent within an hour to the effects.
func (s *rewindSaga) countVotes(c *flow.Context) error {
	deadline := flow.Now(c, "opened").Add(time.Hour)
	if err := s.step("announce")(c); err != nil {
		return err
	}
	for votes := 0; ; votes++ {
		_, err := flow.SelectUntil(c, fmt.Sprint(votes), deadline, flow.OnSignal[int]("vote"))
		if errors.Is(err, flow.ErrTimeout) {
			return s.step(fmt.Sprint(votes, " votes"))(c)
		}
		if err = errors.Join(err, waitFor("vote")(c)); err != nil {
			return err
		}
	}
}

func TestSelectUntilIgnoresLateSignalsAfterAnOutage(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		s.clock.Advance(s.clock.Now().Truncate(time.Second).Add(time.Second).Sub(s.clock.Now())) // Now returns whole milliseconds
		s.begin(s.countVotes)

		for _, d := range []time.Duration{time.Minute, 59*time.Minute - time.Millisecond, time.Millisecond, time.Minute, time.Hour} {
			s.clock.Advance(d)
			require.NoError(t, s.e.Signal(s.ctx(), "r", "vote", 0, ""))
		}
		s.drain(s.e)
		s.requireOutcome("DONE", "announce", "2 votes")

		s.rewind("step announce") // the votes become unread again, and must keep the times at which they were sent
		s.proceed()
		s.requireOutcome("DONE", "announce", "2 votes", "announce", "2 votes")
	})
}

func TestSelectUntilAcceptsOnlyAChildThatFinishedInTime(t *testing.T) {
	durations := map[string]time.Duration{"DONE": time.Minute, "FAILED": 2 * time.Hour}
	rewindVariants(t, durations, func(t *testing.T, s *rewindSaga, d time.Duration) {
		e, deadline := s.newEngine(), s.clock.Now().Add(time.Hour)
		w := registerProcedure(e, "child", sleepFor("work", d))
		s.beginOn(e, func(c *flow.Context) error {
			child, err := flow.StartChild(c, w, "c", 0)
			if err = errors.Join(err, sleepFor("delay", 3*time.Hour)(c)); err == nil {
				_, err = flow.SelectUntil(c, "s", deadline, child)
			}
			return err
		})

		s.clock.RunFor(t, 3*time.Hour, e)

		s.requireOutcome(t.Name()[strings.LastIndex(t.Name(), "/")+1:])
	})
}

func TestSelectUntilChecksItsDeadline(t *testing.T) {
	type outcome struct {
		deadline     time.Time
		status, text string
	}
	rewindVariants(t, map[string]outcome{
		"zero":       {time.Time{}, "FAILED", "flow: timeout"},
		"year 10000": {time.Date(10000, 1, 1, 0, 0, 0, 0, time.UTC), "RETRYING", "must be before the year 10000"},
	}, func(t *testing.T, s *rewindSaga, tc outcome) {
		s.begin(func(c *flow.Context) error {
			_, err := flow.SelectUntil(c, "s", tc.deadline, flow.OnSignal[int]("a"))
			return err
		})

		s.requireOutcome(tc.status)
		require.Contains(t, s.describe(s.e, "r").Summary.Outcome, tc.text)
	})
}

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

func strictTest(t *testing.T, test func(t *testing.T, s *rewindSaga)) {
	t.Helper()
	rewindTest(t, func(t *testing.T, s *rewindSaga) {
		s.opts.Strict = true
		test(t, s)
	})
}

// strictCases calls strictTest for each case, except under -short.
func strictCases[T any](t *testing.T, cases map[string]T, test func(t *testing.T, s *rewindSaga, tc T)) {
	t.Helper()
	mongotest.SkipIfShort(t, "sends many commands")
	rewindCases(t, cases, func(t *testing.T, s *rewindSaga, tc T) {
		s.opts.Strict = true
		test(t, s, tc)
	})
}

func strictVariant(t *testing.T, test func(t *testing.T, s *rewindSaga)) {
	t.Helper()
	mongotest.SkipIfShort(t, "a variant")
	strictTest(t, test)
}

func missesCall(name string) string { return fmt.Sprintf("does not reach the stored call %q\n", name) }

const billingMonth = 30 * 24 * time.Hour

func TestStrictRunIsNotChargedTwiceAfterARename(t *testing.T) {
	strictTest(t, func(t *testing.T, s *rewindSaga) {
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

func TestStrictRunIsBlockedExactlyIfADeployHidesAStoredCall(t *testing.T) {
	strictCases(t, callChanges(), func(t *testing.T, s *rewindSaga, tc callChange) {
		deploy := func(code func(*rewindSaga, *flow.Engine) call) {
			e := s.newEngine()
			s.deployOn(e, code(s, e), awaitParcel, s.step("last"))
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

func TestStrictRunCountsAStepWithAFailedAttemptAsStored(t *testing.T) {
	strictVariant(t, func(t *testing.T, s *rewindSaga) {
		s.loseReplies("pay")
		s.begin(s.request("pay"))

		s.deploy(s.request("charge"))
		s.advance(time.Minute)

		s.requireBlocked(missesCall("step pay"), "pay")
	})
}

func TestStrictRunCountsAnActionAsStoredAfterACrash(t *testing.T) {
	strictVariant(t, func(t *testing.T, s *rewindSaga) {
		s.beginAndFreezeIn("charge a", s.charge("a"))

		s.deploy(s.chargeAs("b", "a"))
		s.drain(s.e)

		s.requireBlocked(missesCall("action a"), "charge a")
	})
}

func TestBlockedStrictRunKeepsItsCancellationAndDeadlines(t *testing.T) {
	type ending struct {
		wake   func(s *rewindSaga)
		opts   flow.StartOptions
		status string
	}
	outwait := func(s *rewindSaga) { s.advance(parcelTimeout) }
	strictCases(t, map[string]ending{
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

func TestStrictCancellationAppliesAtEachBranchWithoutAGuess(t *testing.T) {
	strictVariant(t, func(t *testing.T, s *rewindSaga) {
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

func TestStrictRunIsBlockedIfItsSelectHasLostASignal(t *testing.T) {
	strictVariant(t, func(t *testing.T, s *rewindSaga) {
		s.begin(s.charge("a"), selectsSignals("shipped"))
		s.opts.Strict = false
		s.deploy(func(*flow.Context) error { panic("a replay that ends before the Select") })
		s.signal("shipped")

		s.opts.Strict = true
		s.deploy(s.charge("a"), selectsSignals("sent"))
		s.advance(2 * time.Hour)
		s.requireBlocked(missesCall("select s: signal shipped"), "charge a")

		s.deploy(s.charge("a"), selectsSignals("sent", "shipped"))
		s.advance(time.Minute)
		s.requireOutcome("DONE", "charge a")
	})
}

func TestStrictRunIsBlockedIfItNoLongerWaitsForItsChild(t *testing.T) {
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
	strictCases(t, map[string]change{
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

func TestCancelledStrictRunReachesItsPaymentInAnotherOrderThanTheCheck(t *testing.T) {
	strictVariant(t, func(t *testing.T, s *rewindSaga) {
		item := func(name string) call { return s.orRefund(s.request("pay "+name), sleepFor(name, time.Hour)) }
		s.begin(item("a"), item("b"))

		var executions atomic.Int64
		s.deploy(func(c *flow.Context) error { // as if it ranged over a Go map
			if executions.Add(1)%2 == 0 {
				return inOrder(s.request("pay b"), item("a"))(c)
			}
			return inOrder(item("a"), s.request("pay b"))(c)
		})
		s.cancel()

		s.requireOutcome("CANCELLED", "pay a", "pay b", "refund")
	})
}

func TestStrictRunIsNotWokenForARenamedSignal(t *testing.T) {
	strictCases(t, map[string][2]call{
		"renamed": {waitFor("old"), waitFor("new")}, "added to a Select": {selectsSignals("old"), selectsSignals("old", "new")},
	}, func(t *testing.T, s *rewindSaga, code [2]call) {
		s.begin(code[0])

		s.deploy(code[1])
		s.signal("new")

		s.requireOutcome("WAITING")
		require.ErrorContains(t, s.e.CheckReplay(s.ctx(), "r"), "new")
	})
}

func TestStrictRunMatchesAdjacentWaitsForOneSignalByPosition(t *testing.T) {
	strictVariant(t, func(t *testing.T, s *rewindSaga) {
		s.begin(waitFor("a"), waitFor("a"))
		s.signal("a")

		s.deploy(waitFor("a"), waitFor("a"), waitFor("a"))
		s.signal("a")

		s.requireOutcome("WAITING")
		s.requireCheckpoints("signal a#1", "signal a#2")
	})
}

func TestStrictReportsAWaitThatWasRemovedBeforeItWasEnabled(t *testing.T) {
	strictVariant(t, func(t *testing.T, s *rewindSaga) {
		s.opts.Strict = false
		s.begin(sleepFor("removed", time.Hour), awaitParcel)
		s.deploy(awaitParcel)
		s.advance(time.Hour)
		require.NoError(t, s.e.CheckReplay(s.ctx(), "r"))

		s.opts.Strict = true
		s.deploy(awaitParcel)
		require.ErrorContains(t, s.e.CheckReplay(s.ctx(), "r"), "sleep removed")
		s.signal("shipped")
		s.requireBlocked(missesCall("sleep removed"))

		s.opts.Strict = false
		s.deploy(awaitParcel)
		s.advance(time.Minute)
		s.requireOutcome("DONE")
	})
}

func TestStrictCheckLogsAPanicAndKeepsTheActions(t *testing.T) {
	strictVariant(t, func(t *testing.T, s *rewindSaga) {
		s.begin(s.charge("a"), awaitParcel)

		s.deploy(s.charge("a"), keepActions, func(*flow.Context) error { panic("boom") })
		s.signal("shipped")

		s.requireBlocked("panic: boom", "charge a")
		s.requireActions("a open")
		require.Contains(t, s.log.String(), "strict_calls_test.go", "the stack")
	})
}

func TestStrictCheckBlocksBranchesThatWaitForEachOther(t *testing.T) {
	strictVariant(t, func(t *testing.T, s *rewindSaga) {
		s.begin(s.step("a"), awaitParcel)

		never := make(chan struct{})
		defer close(never)
		s.deploy(s.step("a"), inParallel(awaitParcel, func(*flow.Context) error { <-never; return nil }))
		*internalsOf(s.e).TimeSlice = time.Millisecond
		s.signal("shipped")

		s.requireBlocked("a branch must not wait for another", "a")
	})
}

func TestStrictCheckPassesBranchesThatShareAMutex(t *testing.T) {
	strictVariant(t, func(t *testing.T, s *rewindSaga) {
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

func TestStrictCheckDoesNotBlameTheCodeForADeletedRun(t *testing.T) {
	strictVariant(t, func(t *testing.T, s *rewindSaga) {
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

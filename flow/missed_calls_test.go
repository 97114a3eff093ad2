package flow_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// The tests below follow the remedies in the errors of blocked runs word for word.

// requireRemedy requires that the error of the blocked run and the error of CheckReplay have the same remedy, and returns it.
func (s *rewindSaga) requireRemedy(parts ...string) string {
	s.t.Helper()
	s.requireStatus(s.e, "r", "RETRYING")
	lines := strings.Split(s.describe(s.e, "r").Summary.Outcome, "\n")
	require.Greater(s.t, len(lines), 1, lines[0])
	for _, part := range parts {
		require.Contains(s.t, lines[1], part)
	}
	require.ErrorContains(s.t, s.e.CheckReplay(s.ctx(), "r"), "\n"+lines[1])
	return lines[1]
}

// startLater starts the run "later", which stands for the runs that a wrong deploy has begun.
func (s *rewindSaga) startLater() {
	start(s.fixture, s.w, "later", 0)
	s.drain(s.e)
}

// requireBothRunsFinish sends "shipped" to the run "later". The run "r" must have got its signal.
func (s *rewindSaga) requireBothRunsFinish(effects ...string) {
	s.t.Helper()
	require.NoError(s.t, s.e.Signal(s.ctx(), "later", "shipped", 0, ""))
	s.advance(time.Minute)
	s.requireStatus(s.e, "r", "DONE")
	s.requireStatus(s.e, "later", "DONE")
	require.ElementsMatch(s.t, effects, s.effects.all())
}

// oldOrNew is the function that the remedy for an added or a renamed call describes.
func oldOrNew(missed, added string, oldCode, newCode call) call {
	return ifHasCall(missed, ifHasCall(added, newCode, oldCode), newCode)
}

// guardedAddition makes the added call in new runs, and in the runs that have stored it.
func guardedAddition(before call, name string, added, after call) call {
	return func(c *flow.Context) error {
		v := flow.Version(c, 1)
		if err := before(c); err != nil {
			return err
		}
		if v >= 1 || c.HasCall(name) {
			return inOrder(added, after)(c)
		}
		return after(c)
	}
}

// keptForOlderRuns makes kept only in the runs that began before the function called Version.
func keptForOlderRuns(kept, rest call) call {
	return func(c *flow.Context) error {
		if flow.Version(c, 1) < 1 {
			return inOrder(kept, rest)(c)
		}
		return rest(c)
	}
}

func TestErrorNamesTheAddedCallAndItsGuard(t *testing.T) {
	type addition struct {
		code, name string
		effects    []string
	}
	rewindVariants(t, map[string]addition{
		"step":   {"check", "step check", []string{"check"}},
		"action": {"charge fee", "step fee", []string{"charge fee"}},
		"sleep":  {"sleep pause", "sleep pause", nil},
		"signal": {"wait x", "signal x#1", nil},
	}, func(t *testing.T, s *rewindSaga, tc addition) {
		added := stepsCode(tc.code)(s, nil)
		rest := inOrder(s.charge("a"), awaitParcel)
		s.begin(s.step("first"), rest)
		s.deploy(s.step("first"), added, rest)
		s.startLater()
		require.NoError(t, s.e.Signal(s.ctx(), "later", "x", 0, ""))
		s.signal("shipped")

		s.requireBlocked(missesCall("action a")+fmt.Sprintf(", but stops at the new call %q\n", tc.name), s.effects.all()...)
		s.requireRemedy(fmt.Sprintf(`Keep the old code for these runs: if c.HasCall("action a") && !c.HasCall(%q) { ... }`, tc.name))

		s.deploy(s.step("first"), oldOrNew("action a", tc.name, rest, inOrder(added, rest)))
		s.requireBothRunsFinish(append(tc.effects, "first", "first", "charge a", "charge a")...)
	})
}

// A replay marks an action's Keep as reached together with the action, although the function may stop before that Keep.
func TestErrorNamesTheAddedCallBeforeAKeep(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		rest := inOrder(s.step("pack"), keepActions, awaitParcel)
		s.begin(s.charge("a"), rest)
		s.deploy(s.charge("a"), s.step("check"), rest)
		s.signal("shipped")

		s.requireBlocked(missesCall("step pack")+`, but stops at the new call "step check"`, s.effects.all()...)
		s.requireRemedy(`if c.HasCall("step pack") && !c.HasCall("step check") { ... }`)
	})
}

func TestErrorGuardsAnAddedChildByItsID(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		rest := inOrder(s.charge("a"), awaitParcel)
		s.begin(rest)
		e := s.newEngine()
		s.deployOn(e, s.child(e, "c", s.step("child")), rest)
		s.startLater()
		s.signal("shipped")

		s.requireRemedy(`!c.HasCall("start c")`)

		e = s.newEngine()
		s.deployOn(e, oldOrNew("action a", "start c", rest, inOrder(s.child(e, "c", s.step("child")), rest)))
		s.requireBothRunsFinish("child", "charge a", "charge a")
	})
}

func TestErrorGuardsARenamedChildInEveryRun(t *testing.T) {
	rewindVariant(t, func(_ *testing.T, s *rewindSaga) {
		deploy := func(name func(*flow.Context) string) {
			e := s.newEngine()
			child := registerProcedure(e, "child", s.step("child"))
			s.deployOn(e, func(c *flow.Context) error {
				_, err := flow.RunChild(c, child, c.ChildID(name(c)), 0)
				return err
			}, awaitParcel)
		}
		deploy(func(*flow.Context) string { return "old" })
		start(s.fixture, s.w, "r", 0)
		s.drain(s.e)
		deploy(func(*flow.Context) string { return "new" })
		s.startLater()
		s.signal("shipped")

		s.requireRemedy(`if c.HasCall("start " + c.ChildID("old")) && !c.HasCall("start " + c.ChildID("new")) { ... }`)

		deploy(func(c *flow.Context) string {
			if c.HasCall("start "+c.ChildID("old")) && !c.HasCall("start "+c.ChildID("new")) {
				return "old"
			}
			return "new"
		})
		s.requireBothRunsFinish("child", "child")
	})
}

func TestErrorOfARenumberedLoopAllowsForThat(t *testing.T) {
	rewindVariant(t, func(_ *testing.T, s *rewindSaga) {
		countFrom := func(first int) call {
			return inOrder(sleepFor(fmt.Sprint(first), time.Hour), sleepFor(fmt.Sprint(first+1), time.Hour), awaitParcel)
		}
		s.begin(countFrom(0))
		s.deploy(countFrom(1))
		s.startLater()
		s.advance(time.Hour)

		s.requireRemedy(`If the old code also makes "sleep 1", omit the second condition.`)

		s.deploy(ifHasCall("sleep 0", countFrom(0), countFrom(1)))
		s.signal("shipped")
		s.advance(time.Minute)
		s.advance(time.Hour)
		s.requireBothRunsFinish()
	})
}

func TestErrorNamesOnlyANewCallThatHidesTheStoredOne(t *testing.T) {
	type change struct {
		before, after func(s *rewindSaga, e *flow.Engine) call
		remedy        string
	}
	withSibling := func(names ...string) func(*rewindSaga, *flow.Engine) call {
		return func(s *rewindSaga, e *flow.Engine) call {
			return inParallel(inOrder(s.child(e, "c", waitFor("end")), s.step("after the child")), stepsCode(names...)(s, e))
		}
	}
	const noNewCall = "Keep the old code for the runs that have made this call"
	rewindVariants(t, map[string]change{
		"another branch moves on": {withSibling("pay"), withSibling("check", "pay"), `Keep .* && !c.HasCall."step check"`},
		"the branch has ended":    {withSibling("pay"), withSibling(), noNewCall},
		"the stop comes later": {
			func(s *rewindSaga, e *flow.Engine) call {
				return inOrder(s.step("a"), s.child(e, "c", waitFor("end")), s.step("b"))
			},
			func(s *rewindSaga, e *flow.Engine) call { return inOrder(s.child(e, "c", waitFor("end")), s.step("b")) },
			noNewCall,
		},
	}, func(t *testing.T, s *rewindSaga, tc change) {
		e := s.newEngine()
		s.beginOn(e, tc.before(s, e))
		e = s.newEngine()
		s.deployOn(e, tc.after(s, e))

		require.NoError(t, e.Signal(s.ctx(), "c", "end", 0, ""))
		s.drain(e)

		require.Regexp(t, "^"+tc.remedy, s.requireRemedy())
	})
}

func TestHasCallRestoresARenamedRemovedOrMovedCall(t *testing.T) {
	type change struct {
		wrong   []string
		effects []string
	}
	rewindVariants(t, map[string]change{
		"renamed": {[]string{"new", "wait shipped"}, []string{"old", "new"}},
		"removed": {[]string{"wait shipped"}, []string{"old"}},
		"moved":   {[]string{"wait shipped", "old"}, []string{"old", "old"}},
	}, func(t *testing.T, s *rewindSaga, tc change) {
		right := inOrder(s.step("old"), waitFor("shipped"))
		wrong := inOrder(stepsCode(tc.wrong...)(s, nil), waitFor("end"))
		s.begin(right, waitFor("end"))
		s.deploy(wrong)
		s.startLater()
		s.signal("shipped")

		s.requireRemedy(`: if c.HasCall("step old") `)

		s.deploy(ifHasCall("step old", inOrder(right, waitFor("end")), wrong))
		require.NoError(t, errors.Join(s.e.Signal(s.ctx(), "r", "end", 0, ""), s.e.Signal(s.ctx(), "later", "end", 0, "")))
		s.requireBothRunsFinish(tc.effects...)
	})
}

func TestErrorOfARenamedSignalAdvisesReadingBothNames(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		s.begin(s.charge("a"), awaitParcel)
		s.deploy(s.charge("a"), waitFor("sent"))
		s.signal("sent")
		s.advance(parcelTimeout)

		require.Regexp(t, "^If you renamed the signal, read both names", s.requireRemedy("#renaming-a-signal"))

		s.deploy(expectSignals("sent"), s.charge("a"), func(c *flow.Context) error {
			if err := awaitParcel(c); !errors.Is(err, flow.ErrTimeout) {
				return err
			}
			return pollFor("sent")(c)
		})
		s.advance(time.Minute)
		s.requireOutcome("DONE", "charge a")
	})
}

func TestErrorOfARenamedSourceAdvisesReadingBothNames(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		s.begin(s.charge("a"), selectsSignals("shipped"))
		s.deploy(s.charge("a"), selectsSignals("sent"))
		s.signal("sent")
		s.advance(time.Hour)

		require.NotContains(t, s.requireRemedy("Keep that signal among the sources, beside any new name"), "HasCall")

		s.deploy(s.charge("a"), selectsSignals("shipped", "sent"))
		s.advance(time.Minute)
		s.requireOutcome("DONE", "charge a")
	})
}

func TestVersionKeepsARemovedWaitForAChild(t *testing.T) {
	rewindVariant(t, func(_ *testing.T, s *rewindSaga) {
		e := s.newEngine()
		s.beginOn(e, awaitsChild(registerProcedure(e, "ship", inOrder()), "c"), awaitParcel)
		e = s.newEngine()
		s.deployOn(e, startsChild(registerProcedure(e, "ship", inOrder()), "c"), awaitParcel)
		s.signal("shipped")

		s.requireRemedy("v := flow.Version(c, n), and wait if v < n")

		e = s.newEngine()
		s.deployOn(e, keptForOlderRuns(awaitsChild(registerProcedure(e, "ship", inOrder()), "c"), awaitParcel))
		s.advance(time.Minute)
		s.requireOutcome("DONE")
	})
}

func TestErrorOfARemovedLastCallAllowsForThat(t *testing.T) {
	rewindVariant(t, func(_ *testing.T, s *rewindSaga) {
		rest := inOrder(s.step("ship"), awaitParcel)
		s.begin(sleepFor("cool off", time.Hour), rest)
		s.deploy(rest)
		s.startLater()
		s.clock.Advance(time.Hour)
		s.signal("shipped")

		s.requireRemedy(`if c.HasCall("sleep cool off") && !c.HasCall("step ship") { ... } If the old code also makes "step ship"`)

		s.deploy(ifHasCall("sleep cool off", sleepFor("cool off", time.Hour)), rest)
		s.requireBothRunsFinish("ship", "ship")
	})
}

func TestErrorOfARemovedWaitBeforeAnotherAllowsForThat(t *testing.T) {
	rewindVariant(t, func(_ *testing.T, s *rewindSaga) {
		rest := inOrder(awaitParcel, s.step("mail"))
		s.begin(waitFor("review"), rest)
		s.deploy(rest)
		s.startLater()
		s.signal("review")

		s.requireRemedy(`If the old code also makes "signal shipped#1", omit the second condition.`)

		s.deploy(ifHasCall("signal review#1", waitFor("review")), rest)
		s.advance(time.Minute)
		s.signal("shipped")
		s.requireBothRunsFinish("mail", "mail")
	})
}

func TestHasCallKeepsAnAddedReturnFromOlderRuns(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		rest := inOrder(s.charge("a"), awaitParcel)
		s.begin(rest)
		s.deploy(rejectOrder, rest)
		s.signal("shipped")

		s.requireRemedy(`Keep the old code for the runs that have made this call: if c.HasCall("action a") { ... }`)

		s.deploy(ifHasCall("action a", rest, rejectOrder, rest))
		s.advance(time.Minute)
		s.requireOutcome("DONE", "charge a")
	})
}

func TestCheckReplayNamesARemedyForEachConflict(t *testing.T) {
	type change struct {
		before, after, fixed call
		remedy               string
	}
	trial := sleepFor("trial", time.Hour)
	pause := sleepFor("pause", time.Hour)
	noSlot := new(stepJournal).step("a")
	const addition = "If you added a branch or a source of Select, begin the function with v := flow.Version(c, n)"
	mongotest.SkipIfShort(t, "sends many commands")
	withWaitingJob(t, func(t *testing.T, f *fixture, j *waitingJob) {
		for id, tc := range map[string]change{
			"added call": {
				trial, inOrder(pause, trial), oldOrNew("sleep trial", "sleep pause", trial, inOrder(pause, trial)), `c.HasCall("sleep pause")`,
			},
			"renamed call": {trial, pause, ifHasCall("sleep trial", trial, pause), `c.HasCall("sleep trial")`},
			"added branch": {trial, inParallel(trial, pause), versioned(1, inParallel(trial, pause), trial), addition},
			"lost source":  {selectsSignals("a", "b"), selectsSignals("a"), selectsSignals("a", "b"), "among the sources"},
			"lost Ticket":  {awaitsSlot("a"), noSlot, keptForOlderRuns(awaitsSlot("a"), inOrder()), "Keep the step's old Ticket"},
		} {
			j.suspend(f, id, tc.before)

			j.code = tc.after
			err := j.CheckReplay(f.ctx(), id)
			require.ErrorIs(t, err, mongostore.ErrConflict, id)
			require.ErrorContains(t, err, tc.remedy, id)

			j.code = tc.fixed
			require.NoError(t, j.CheckReplay(f.ctx(), id), id)
		}
	})
}

// returning is a step with a result.
func returning[T any](s *rewindSaga, name string, result T) call {
	return func(c *flow.Context) error {
		_, err := flow.Step(c, name, func(context.Context) (T, error) { s.effects.add(name); return result, nil })
		return err
	}
}

func TestErrorOfADoThatHasBecomeAStep(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		s.begin(s.step("mail"), awaitParcel)
		s.deploy(returning(s, "mail", "receipt"), awaitParcel)
		s.startLater()
		s.signal("shipped")

		remedy := s.requireRemedy("turned Do into Step, give the Step a new name", `keep the Do for these runs: if c.HasCall("step mail")`)
		require.NotContains(t, remedy, "reads both forms")

		s.deploy(ifHasCall("step mail", s.step("mail"), returning(s, "mail 2", "receipt")), awaitParcel)
		s.requireBothRunsFinish("mail", "mail")
	})
}

// eitherCents is the type of docs/flow/deploys.md, which decodes a number and an object.
type eitherCents struct {
	Cents    int
	Currency string
}

func (p *eitherCents) UnmarshalJSON(data []byte) error {
	if json.Unmarshal(data, &p.Cents) == nil {
		return nil
	}
	type plain eitherCents
	return json.Unmarshal(data, (*plain)(p))
}

func TestTypeThatDecodesBothFormsContinuesTheRunsOfBothDeploys(t *testing.T) {
	type field[T any] struct{ Price T }
	type money struct {
		Cents    int
		Currency string
	}
	euros := money{1, "EUR"}
	rewindVariants(t, map[string]func(s *rewindSaga) [3]call{
		"field": func(s *rewindSaga) [3]call {
			return [3]call{returning(s, "q", field[int]{1}), returning(s, "q", field[money]{euros}), returning(s, "q", field[eitherCents]{})}
		},
		"result": func(s *rewindSaga) [3]call {
			return [3]call{returning(s, "q", euros), returning(s, "q", 1), returning(s, "q", eitherCents{})}
		},
	}, func(t *testing.T, s *rewindSaga, code func(s *rewindSaga) [3]call) {
		s.begin(code(s)[0], awaitParcel)
		s.deploy(code(s)[1], awaitParcel)
		s.startLater()
		s.signal("shipped")

		s.requireRemedy("an UnmarshalJSON method that reads both forms")

		s.deploy(code(s)[2], awaitParcel)
		s.requireBothRunsFinish("q", "q")
	})
}

func TestOnlyAPriceThatAStepHasReadSurvivesADeploy(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		credits := func(price int) call {
			return func(c *flow.Context) error {
				stored, err := flow.Step(c, "price", func(context.Context) (int, error) { return price, nil })
				return errors.Join(err, inOrder(awaitParcel, s.step(fmt.Sprint("constant ", price)), s.step(fmt.Sprint("step ", stored)))(c))
			}
		}
		s.begin(credits(2000))

		s.deploy(credits(2500))
		require.NoError(t, s.e.CheckReplay(s.ctx(), "r"))
		s.signal("shipped")

		s.requireOutcome("DONE", "constant 2500", "step 2000")
	})
}

// The tests below cover runs that an operator has repaired.

func TestRunNeedNotReachTheExceptionsOfRewinds(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		s.begin(s.step("tax"), s.charge("a"), s.step("mail"), awaitParcel)

		s.rewind("step tax", "step a", "step mail", "signal shipped#1")
		require.NoError(t, s.e.CheckReplay(s.ctx(), "r"))
		s.proceed()
		s.requireOutcome("WAITING", "tax", "charge a", "mail", "tax")

		s.rewind("step tax") // keeps the earlier exceptions without naming them
		s.proceed()
		s.requireOutcome("WAITING", "tax", "charge a", "mail", "tax", "tax")
	})
}

func TestRunProtectsAnExceptionOnceItHasReachedIt(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		s.begin(s.step("tax"), awaitParcel, s.step("pay"), waitFor("end"))
		s.signal("shipped")
		s.rewind("step tax", "signal shipped#1", "step pay")
		s.proceed()

		s.deploy(s.step("tax"), awaitParcel, waitFor("end"), s.step("pay again"))
		s.signal("end")

		s.requireBlocked(missesCall("step pay"), "tax", "pay", "tax")
	})
}

func TestRunIsBlockedIfItWouldEndBeforeAKeptCall(t *testing.T) {
	type ending struct {
		status string
		end    func(s *rewindSaga)
	}
	rewindVariants(t, map[string]ending{
		"cancellation": {"CANCELLED", func(s *rewindSaga) { require.NoError(s.t, s.e.Cancel(s.ctx(), "r")) }},
		"failure":      {"FAILED", func(s *rewindSaga) { s.decline("check") }},
	}, func(t *testing.T, s *rewindSaga, tc ending) {
		s.begin(s.charge("a"), s.step("tax"), s.request("check"), s.payment("pay"), s.orRefund(awaitParcel))
		s.rewind("step tax", "step pay")
		tc.end(s)
		effects := []string{"charge a", "tax", "check", "pay", "tax", "refund a"}

		s.proceed()
		s.advance(time.Hour)
		s.requireBlocked("the run would end "+tc.status+` without reaching "step pay", which a rewind has kept`+"\nUndo", effects...)

		require.NoError(t, s.e.Terminate(s.ctx(), "r", "refunded by hand"))
		s.requireOutcome("FAILED", effects...)
		s.requireActions("a undone")
	})
}

func TestOnlyAKeptStepOrChildThatHasSucceededBlocksTheEnd(t *testing.T) {
	type kept struct {
		code   func(s *rewindSaga, e *flow.Engine) call
		name   string
		status string
	}
	ignoringError := func(inner call) call { return func(c *flow.Context) error { _ = inner(c); return nil } }
	rewindVariants(t, map[string]kept{
		"step":   {stepsCode("b"), "step b", "RETRYING"},
		"child":  {stepsCode("child c"), "start c", "RETRYING"},
		"action": {stepsCode("charge b"), "step b", "FAILED"},
		"sleep":  {stepsCode("sleep b"), "sleep b", "FAILED"},
		"failed step": {func(s *rewindSaga, _ *flow.Engine) call {
			s.decline("b")
			return ignoringError(s.request("b"))
		}, "step b", "FAILED"},
		"failed child": {func(s *rewindSaga, e *flow.Engine) call { return ignoringError(s.child(e, "c", rejectOrder)) }, "start c", "FAILED"},
	}, func(_ *testing.T, s *rewindSaga, tc kept) {
		e := s.newEngine()
		s.beginOn(e, s.request("check"), tc.code(s, e), awaitParcel)
		s.rewind("step check", tc.name)
		s.decline("check")

		s.proceed()

		s.requireStatus(s.e, "r", tc.status)
	})
}

func TestRewindFreesARunFromAnUnreachableCheckpoint(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		s.begin(s.step("a"), s.step("stray"), awaitParcel)
		s.deploy(s.step("a"), awaitParcel)
		s.signal("shipped")
		s.requireBlocked(missesCall("step stray"), "a", "stray")

		s.rewind("step stray")
		s.proceed()

		s.requireOutcome("DONE", "a", "stray")
	})
}

func TestRunIsNotResumedAfterItHasRepliedWithAFailure(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		s.decline("pay")
		s.begin(func(c *flow.Context) (payErr error) {
			err := flow.Answer(c, "add", 0, func(int) (isPaid bool) { payErr = s.request("pay")(c); return payErr == nil })
			return errors.Join(err, payErr)
		})
		require.NoError(t, askUntilStored(s.ctx(), s.e, "key", 0))
		s.drain(s.e)
		s.requireOutcome("FAILED")

		require.ErrorIs(t, s.operator.Resume(s.ctx(), "r"), flow.ErrFinished)
	})
}

func TestStepThatKillsEachProcessCanBeResolved(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		require.InDelta(t, 11, crashUntilDeadLettered(s.fixture, "r"), 1, "storing the step must not reset the count of crashes")
		require.NotEmpty(t, s.describe(s.operator, "r").DeadLetter)
		s.e = s.newEngine()
		registerProcedure(s.e, "poison", inOrder(s.step("parse"), s.step("next")))

		s.resolve("step parse", nil, nil)
		require.NoError(t, s.operator.Resume(s.ctx(), "r"))
		s.proceed()

		s.requireOutcome("DONE", "next")
	})
}

func TestUnfinishedChildOfADeletedRunBlocksTheNewParent(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	rewindCases(t, map[string]bool{"waits": false, "is cancelled": true}, func(t *testing.T, s *rewindSaga, isCancelled bool) {
		e := s.newEngine()
		s.beginOn(e, s.child(e, "c", s.step("child"), waitFor("end")))
		require.NoError(t, errors.Join(e.Terminate(s.ctx(), "r", ""), e.Delete(s.ctx(), "r")))

		start(s.fixture, s.w, "r", 0)
		s.drain(e)
		s.requireBlocked(`the unfinished child "c"`, "child")

		if isCancelled {
			s.cancel()
			s.requireOutcome("CANCELLED", "child")
			return
		}
		require.NoError(t, e.Signal(s.ctx(), "c", "end", 0, ""))
		s.drain(e)
		s.advance(time.Minute)
		s.requireOutcome("WAITING", "child", "child")
	})
}

func TestCancelledRunLogsARefundThatHasFailed(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	rewindCases(t, map[string]bool{"fails": true, "succeeds": false}, func(t *testing.T, s *rewindSaga, fails bool) {
		s.begin(s.charge("a"), func(c *flow.Context) error {
			return errors.Join(awaitParcel(c), flow.Do(c, "give back", func(context.Context) error {
				if fails {
					return mongostore.Permanent(errOrderRejected)
				}
				return nil
			}))
		})

		s.cancel()

		s.requireStatus(s.e, "r", "CANCELLED")
		if fails {
			require.Regexp(t, `level=ERROR msg="[^"]*failed steps[^"]*" run=r workflow=w steps="\\"give back\\""`, s.log.String())
		} else {
			require.NotContains(t, s.log.String(), "level=ERROR")
		}
	})
}

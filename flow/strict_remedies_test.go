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

const readBothNames = "If the signal was renamed, read both names"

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

// guardedAddition is the function that the remedy for an added call describes.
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
	strictCases(t, map[string]addition{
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

		s.requireRemedy(fmt.Sprintf("If the new call %q was added, ", tc.name), fmt.Sprintf("v >= n || c.HasCall(%q)", tc.name))

		s.deploy(guardedAddition(s.step("first"), tc.name, added, rest))
		s.requireBothRunsFinish(append(tc.effects, "first", "first", "charge a", "charge a")...)
	})
}

func TestErrorGuardsAnAddedChildByItsID(t *testing.T) {
	strictVariant(t, func(t *testing.T, s *rewindSaga) {
		rest := inOrder(s.charge("a"), awaitParcel)
		s.begin(rest)
		e := s.newEngine()
		s.deployOn(e, s.child(e, "c", s.step("child")), rest)
		s.startLater()
		s.signal("shipped")

		s.requireRemedy(`If the new call "start c" was added`, `v >= n || c.HasCall("start " + the child's ID)`)

		e = s.newEngine()
		s.deployOn(e, guardedAddition(inOrder(), "start c", s.child(e, "c", s.step("child")), rest))
		s.requireBothRunsFinish("child", "charge a", "charge a")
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
	const noNewCall = "If the stored call was"
	strictCases(t, map[string]change{
		"another branch moves on": {withSibling("pay"), withSibling("check", "pay"), `If the new call "step check" was added`},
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
	strictCases(t, map[string]change{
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

		s.requireRemedy(`make it in its old place, instead of any replacement, whenever c.HasCall("step old") is true`)

		s.deploy(ifHasCall("step old", inOrder(right, waitFor("end")), wrong))
		require.NoError(t, errors.Join(s.e.Signal(s.ctx(), "r", "end", 0, ""), s.e.Signal(s.ctx(), "later", "end", 0, "")))
		s.requireBothRunsFinish(tc.effects...)
	})
}

func TestErrorOfARenamedSignalAdvisesReadingBothNames(t *testing.T) {
	strictVariant(t, func(t *testing.T, s *rewindSaga) {
		poll := func(c *flow.Context) error { _, err := flow.WaitForSignal[int](c, "sent", -1); return err }
		s.begin(s.charge("a"), awaitParcel)
		s.deploy(s.charge("a"), waitFor("sent"))
		s.signal("sent")
		s.advance(parcelTimeout)

		remedy := s.requireRemedy(readBothNames, "if it returns an error, poll the new name with a negative timeout", "#renaming-a-signal")
		require.NotContains(t, remedy, `HasCall("signal shipped`)

		s.deploy(s.charge("a"), func(c *flow.Context) error {
			if err := awaitParcel(c); !errors.Is(err, flow.ErrTimeout) {
				return err
			}
			return poll(c)
		})
		s.advance(time.Minute)
		s.requireOutcome("DONE", "charge a")
	})
}

func TestErrorOfARenamedSourceAdvisesReadingBothNames(t *testing.T) {
	strictVariant(t, func(t *testing.T, s *rewindSaga) {
		s.begin(s.charge("a"), selectsSignals("shipped"))
		s.deploy(s.charge("a"), selectsSignals("sent"))
		s.signal("sent")
		s.advance(time.Hour)

		require.NotContains(t, s.requireRemedy(readBothNames, "keep both among the sources", "#renaming-a-signal"), "HasCall")

		s.deploy(s.charge("a"), selectsSignals("shipped", "sent"))
		s.advance(time.Minute)
		s.requireOutcome("DONE", "charge a")
	})
}

func TestVersionKeepsARemovedWaitForOlderRuns(t *testing.T) {
	type code = func(ship intWorkflow) call
	waitsForSignal := func(intWorkflow) call { return waitFor("x") }
	strictCases(t, map[string][2]code{
		"signal":     {waitsForSignal, func(intWorkflow) call { return inOrder() }},
		"Child.Wait": {func(w intWorkflow) call { return awaitsChild(w, "c") }, func(w intWorkflow) call { return startsChild(w, "c") }},
	}, func(t *testing.T, s *rewindSaga, code [2]code) {
		e := s.newEngine()
		s.beginOn(e, code[0](registerProcedure(e, "ship", inOrder())), awaitParcel)
		s.signal("x")
		e = s.newEngine()
		s.deployOn(e, code[1](registerProcedure(e, "ship", inOrder())), awaitParcel)
		s.signal("shipped")

		require.NotContains(t, s.requireRemedy("removed, let older runs keep it with flow.Version"), "HasCall")

		e = s.newEngine()
		s.deployOn(e, keptForOlderRuns(code[0](registerProcedure(e, "ship", inOrder())), awaitParcel))
		s.advance(time.Minute)
		s.requireOutcome("DONE")
	})
}

func TestVersionKeepsAnAddedReturnFromOlderRuns(t *testing.T) {
	strictVariant(t, func(t *testing.T, s *rewindSaga) {
		rest := inOrder(s.charge("a"), awaitParcel)
		s.begin(rest)
		s.deploy(rejectOrder, rest)
		s.signal("shipped")

		s.requireRemedy("If a return or another call was added before it, begin the function with v := flow.Version(c, n)", "only if v >= n")

		s.deploy(versioned(1, rejectOrder, rest))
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
	const addition = "If a branch or a source of Select was added, begin the function with v := flow.Version(c, n)"
	mongotest.SkipIfShort(t, "sends many commands")
	withWaitingJob(t, func(t *testing.T, f *fixture, j *waitingJob) {
		for id, tc := range map[string]change{
			"added call":   {trial, inOrder(pause, trial), guardedAddition(inOrder(), "sleep pause", pause, trial), `c.HasCall("sleep pause")`},
			"renamed call": {trial, pause, ifHasCall("sleep trial", trial, pause), `c.HasCall("sleep trial")`},
			"added branch": {trial, inParallel(trial, pause), versioned(1, inParallel(trial, pause), trial), addition},
			"lost source":  {selectsSignals("a", "b"), selectsSignals("a"), selectsSignals("a", "b"), "keep it among the sources"},
			"lost Ticket":  {awaitsSlot("a"), noSlot, keptForOlderRuns(awaitsSlot("a"), inOrder()), "If the step's Ticket was changed or removed"},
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
	strictCases(t, map[string]bool{"strict": true, "default": false}, func(t *testing.T, s *rewindSaga, isStrict bool) {
		s.opts.Strict = isStrict
		s.begin(s.step("mail"), awaitParcel)
		s.deploy(returning(s, "mail", "receipt"), awaitParcel)
		s.startLater()
		s.signal("shipped")

		remedy := s.requireRemedy("turned Do into Step, give the Step a new name", `make the Do instead whenever c.HasCall("step mail") is true`)
		require.NotContains(t, remedy, "decodes both forms")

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
	strictCases(t, map[string]func(s *rewindSaga) [3]call{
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

		s.requireRemedy("a type that decodes both forms")

		s.deploy(code(s)[2], awaitParcel)
		s.requireBothRunsFinish("q", "q")
	})
}

func TestOnlyAPriceThatAStepHasReadSurvivesADeploy(t *testing.T) {
	strictVariant(t, func(t *testing.T, s *rewindSaga) {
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

// The tests below cover strict runs that an operator has repaired.

func TestStrictRunNeedNotReachTheExceptionsOfRewinds(t *testing.T) {
	strictVariant(t, func(t *testing.T, s *rewindSaga) {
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

func TestStrictRunProtectsAnExceptionOnceItHasReachedIt(t *testing.T) {
	strictVariant(t, func(t *testing.T, s *rewindSaga) {
		s.begin(s.step("tax"), awaitParcel, s.step("pay"), waitFor("end"))
		s.signal("shipped")
		s.rewind("step tax", "signal shipped#1", "step pay")
		s.proceed()

		s.deploy(s.step("tax"), awaitParcel, waitFor("end"), s.step("pay again"))
		s.signal("end")

		s.requireBlocked(missesCall("step pay"), "tax", "pay", "tax")
	})
}

func TestCancelledStrictRunStillReachesAnExceptionToUndoIt(t *testing.T) {
	strictVariant(t, func(t *testing.T, s *rewindSaga) {
		s.begin(s.step("tax"), s.step("check"), s.payment("pay"), s.orRefund(awaitParcel))
		s.rewind("step tax", "step pay")
		require.NoError(t, s.e.Cancel(s.ctx(), "r"))

		s.proceed()

		s.requireOutcome("CANCELLED", "tax", "check", "pay", "tax", "check", "refund")
	})
}

func TestRewindFreesAStrictRunFromAnUnreachableCheckpoint(t *testing.T) {
	strictVariant(t, func(t *testing.T, s *rewindSaga) {
		s.begin(s.step("a"), s.step("stray"), awaitParcel)
		s.deploy(s.step("a"), awaitParcel)
		s.signal("shipped")
		s.requireBlocked(missesCall("step stray"), "a", "stray")

		s.rewind("step stray")
		s.proceed()

		s.requireOutcome("DONE", "a", "stray")
	})
}

func TestStrictRunIsNotResumedAfterItHasRepliedWithAFailure(t *testing.T) {
	strictCases(t, map[string]bool{"strict": true, "default": false}, func(t *testing.T, s *rewindSaga, isStrict bool) {
		s.opts.Strict = isStrict
		s.decline("pay")
		s.begin(func(c *flow.Context) (payErr error) {
			err := flow.Answer(c, "add", 0, func(int) (isPaid bool) { payErr = s.request("pay")(c); return payErr == nil })
			return errors.Join(err, payErr)
		})
		require.NoError(t, askUntilStored(s.ctx(), s.e, "key", 0))
		s.drain(s.e)
		s.requireOutcome("FAILED")

		require.Equal(t, isStrict, errors.Is(s.operator.Resume(s.ctx(), "r"), flow.ErrFinished))
	})
}

func TestStepThatKillsEachProcessCanBeResolved(t *testing.T) {
	strictCases(t, map[string]bool{"strict": true, "default": false}, func(t *testing.T, s *rewindSaga, isStrict bool) {
		s.opts.Strict = isStrict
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

func TestDefaultModeLogsAnActionThatTheFunctionHasMissed(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	endings := map[string]call{"returns": inOrder(), "fails": rejectOrder, "continues": continueAsNew}
	rewindCases(t, endings, func(t *testing.T, s *rewindSaga, end call) {
		s.begin(s.chargeAs("monthly fee", "fee"), keepActions, sleepFor("month", billingMonth), end)

		s.deploy(s.chargeAs("fee", "fee"), keepActions, sleepFor("month", billingMonth), end)
		s.advance(billingMonth)

		require.Regexp(t, `level=ERROR msg="[^"]*without reaching actions[^"]*" run=r workflow=w steps="\\"monthly fee\\""`, s.log.String())
	})
}

func TestDefaultModeLogsAnActionThatIsUndoneUnreached(t *testing.T) {
	mongotest.SkipIfShort(t, "a variant")
	rewindTest(t, func(t *testing.T, s *rewindSaga) {
		s.begin(s.charge("a"), awaitParcel)

		s.deploy(rejectOrder, s.charge("a"), awaitParcel)
		s.signal("shipped")

		s.requireOutcome("FAILED", "charge a", "refund a")
		require.Contains(t, s.log.String(), "without reaching actions")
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

package flow_test

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/internal/testenv/storetest"
	"github.com/execstore/mongostore/mongostoretest"
)

// chargedOrders bring the run to a state in which the service has applied "charge a". They return the call that charges.
var chargedOrders = map[string]func(s *saga, before call) call{
	"waiting": func(s *saga, before call) call {
		s.begin(before, s.charge("a"), awaitParcel)
		return s.charge("a")
	},
	"lost reply": func(s *saga, before call) call {
		s.loseReplies("charge a")
		s.begin(before, s.charge("a"))
		s.replies.Clear()
		return s.charge("a")
	},
	"killed in do": func(s *saga, before call) call {
		s.beginAndFreezeIn("charge a", before, s.charge("a"))
		return s.charge("a")
	},
	"killed in an item": func(s *saga, before call) call {
		items := func(c *flow.Context) error {
			_, err := flow.Map(c, "items", []int{0}, 1, func(c *flow.Context, _, _ int) (int, error) { return 0, s.charge("a")(c) })
			return err
		}
		s.beginAndFreezeIn("charge a", before, items)
		return items
	},
	"killed in undo": func(s *saga, before call) call {
		s.beginAndFreezeIn("refund a", before, s.charge("a"), rejectOrder)
		return s.charge("a")
	},
}

// changesBeforeCharge replace the calls before the charge. They return the new function.
var changesBeforeCharge = map[string]func(before, order call) call{
	"rejecting check": func(before, order call) call {
		return inOrder(new(stepJournal).step("check"), rejectOrder, before, order)
	},
	"early return":  func(call, call) call { return inOrder() },
	"added sleep":   func(before, order call) call { return inOrder(sleepFor("added", time.Hour), before, order) },
	"removed calls": func(_, order call) call { return order },
	"added wait": func(before, order call) call {
		return inOrder(func(c *flow.Context) error { _, err := flow.WaitForSignal[int](c, "added", time.Hour); return err }, before, order)
	},
}

func TestNoDeployHidesAnAction(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	for state, prepare := range chargedOrders {
		for name, change := range changesBeforeCharge {
			for _, end := range []string{"timeout", "cancel"} {
				t.Run(state+"/"+name+"/"+end, func(t *testing.T) {
					withSaga(t, func(t *testing.T, s *saga) {
						before := inOrder(new(stepJournal).step("ask"), sleepFor("approval", 0))
						s.deploy(change(before, inOrder(prepare(s, before), awaitParcel, keepActions, s.step("email"))))
						if end == "cancel" {
							s.cancel()
							s.advance(time.Minute)
						}
						for i := 0; end == "timeout" && i < 3; i++ {
							s.advance(parcelTimeout)
						}
						if name == "early return" && end == "timeout" && state != "killed in undo" {
							s.requireBlocked(`open actions "a"`, "charge a")
							s.cancel()
						}
						require.Equal(t, []string{"charge a", "refund a"}, s.effects.all())
						require.NotZero(t, s.describe(s.e, "r").Summary.FinishedAt)
					})
				})
			}
		}
	}
}

// ifChecked calls then if a step with the given name returns a positive number, which a dry run never guesses.
func (s *saga) ifChecked(name string, then ...call) call {
	return func(c *flow.Context) error {
		n, err := flow.Step(c, name, func(context.Context) (int, error) { s.effects.add(name); return 1, nil })
		if err != nil || n == 0 {
			return err
		}
		return inOrder(then...)(c)
	}
}

func TestRunWithAnActionCancelsAnAddedCheckUnlessItMayHaveBegun(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	for state, prepare := range chargedOrders {
		t.Run(state, func(t *testing.T) {
			withSaga(t, func(t *testing.T, s *saga) {
				replays := 0
				s.deploy(func(*flow.Context) error { replays++; return nil }, s.ifChecked("stock", prepare(s, inOrder()), awaitParcel))
				s.cancel()
				s.advance(time.Minute)
				if state == "killed in do" || state == "killed in an item" { // nothing proves that no crashed process has begun the check
					s.requireOutcome("CANCELLED", "charge a", "stock", "refund a")
					return
				}
				require.Equal(t, []string{"charge a", "refund a"}, s.effects.all())
				require.LessOrEqual(t, replays, 1)
				require.NotContains(t, s.log.String(), "no longer reaches")
			})
		})
	}
}

func TestCancelledRunWithAnActionFinishesTheStepInWhichItCrashed(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withSaga(t, func(_ *testing.T, s *saga) {
		order := inOrder(s.charge("a"), func(c *flow.Context) error {
			return flow.Do(c, "ship", func(ctx context.Context) error { return s.serve(ctx, "ship") })
		}, keepActions, awaitParcel)
		s.beginAndFreezeIn("ship", order)
		s.deploy(order)
		s.cancel()
		s.requireOutcome("CANCELLED", "charge a", "ship")
	})
}

func TestCancelledRunWithAnActionWarnsOfHiddenSteps(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withSaga(t, func(t *testing.T, s *saga) {
		s.begin(s.charge("a"), s.step("reserve"), awaitParcel)
		s.deploy(waitFor("added"))
		s.cancel()
		require.Equal(t, 1, strings.Count(s.log.String(), "no longer reaches"))
	})
}

func TestRemovedApprovalDoesNotLetACancelledRunBeginAnAction(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withSaga(t, func(_ *testing.T, s *saga) {
		s.begin(s.step("ask"), waitFor("approved"), s.charge("a"), s.ifChecked("ship"))
		s.deploy(s.ifChecked("quote"), s.charge("a"), s.ifChecked("ship"))
		s.cancel()
		s.requireOutcome("CANCELLED", "ask")
	})
}

func TestCancelBeforeAnyWorkerBeginsNoAction(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withSaga(t, func(_ *testing.T, s *saga) {
		s.opts.Step.IgnoreCancel = true
		s.deploy(s.charge("a"), awaitParcel)
		start(s.fixture, s.w, "r", 0)
		s.cancel()
		s.requireOutcome("CANCELLED")
		s.requireActions()
	})
}

func TestActionWithoutARecordIsCancelledAfterACrash(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withSaga(t, func(_ *testing.T, s *saga) {
		p := s.beginAndFreezeBeforeInsert(1, s.charge("a"))
		s.deploy(s.charge("a"))
		s.cancel()
		p.thaw()
		s.requireOutcome("CANCELLED")
	})
}

func TestCancelledRunWithAnActionStillReachesItsPayment(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withSaga(t, func(_ *testing.T, s *saga) {
		s.begin(s.charge("a"), s.handWrittenOrder)
		s.deploy(s.step("check"), s.charge("a"), s.handWrittenOrder)
		s.cancel()
		s.requireOutcome("CANCELLED", "charge a", "pay", "check", "pay back", "refund a")
	})
}

func TestEngineWithoutAnOpenActionDoesNotCallTheFunction(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withSaga(t, func(t *testing.T, s *saga) {
		const cause = `action "charge" of step "a" is not registered`
		s.begin(s.charge("a"), awaitParcel)
		s.e = s.newEngine()
		registerProcedure(s.e, "w", s.payment("called"))
		require.ErrorContains(t, s.e.CheckReplay(s.ctx(), "r"), cause)
		s.cancel()
		s.requireBlocked(cause, "charge a")

		s.deploy(rejectOrder)
		s.advance(10 * time.Second)

		s.requireOutcome("FAILED", "charge a", "refund a")
	})
}

func TestCheckReplayReportsAnInputThatTheUndoCannotDecode(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withSaga(t, func(t *testing.T, s *saga) {
		s.begin(s.charge("a"), awaitParcel)
		e := s.newEngine()
		changed := flow.RegisterAction(e, "charge", func(context.Context, int) (string, error) { return "", nil },
			func(context.Context, int, string) error { return nil })
		registerProcedure(e, "w", inOrder(func(c *flow.Context) error { _, err := changed.Do(c, "a", 1); return err }, awaitParcel))
		require.ErrorContains(t, e.CheckReplay(s.ctx(), "r"), "action a cannot be decoded into int")
	})
}

func TestBegunStepCannotBecomeAnActionNorTheReverse(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	for _, was := range []string{"a step", "an action"} {
		for _, isRetrying := range []bool{false, true} {
			t.Run(fmt.Sprint(was, " ", isRetrying), func(t *testing.T) {
				withSaga(t, func(t *testing.T, s *saga) {
					old, changed := s.payment("charge a"), s.chargeAs("charge a", "a")
					if was == "an action" {
						old, changed = changed, old
					}
					if isRetrying {
						s.loseReplies("charge a")
					}
					s.begin(old, awaitParcel)
					s.deploy(changed, awaitParcel)
					require.ErrorIs(t, s.e.CheckReplay(s.ctx(), "r"), mongostore.ErrConflict)
					s.cancel()
					s.advance(time.Minute)
					s.requireBlocked("has begun as "+was, "charge a")
				})
			})
		}
	}
}

func TestVersionRecognizesARunThatCrashedInItsFirstAction(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withSaga(t, func(t *testing.T, s *saga) {
		s.beginAndFreezeIn("charge a", s.charge("a"))
		version := -1
		s.begin(func(c *flow.Context) error { version = flow.Version(c, 1); return nil }, s.charge("a"))
		s.requireOutcome("DONE", "charge a")
		require.Zero(t, version)
	})
}

func TestNothingIsHeldAfterACrashAndADeployThatHidesAllActions(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	var trial *saga
	crashes := 0
	mongostoretest.CrashAfterEachWrite(t, func(tb testing.TB, mc *mongo.Client, db string, clock *mongostoretest.Clock) mongostoretest.App {
		e := storetest.NewEngine(tb, storetest.New(tb, mc, mongostore.Config{Database: db, Clock: clock}), flow.Options{})
		s, fn := trial, rejectOrder
		if s == nil {
			s = newSaga(&fixture{t: t})
			trial, fn = s, inOrder(s.charge("a"), s.charge("b"), s.charge("c"), sleepFor("pack", time.Second), rejectOrder)
			tb.Cleanup(func() { trial = nil })
		} else {
			crashes++
		}
		s.registerAction(e)
		w := registerProcedure(e, "w", fn)
		return mongostoretest.App{
			Relays: []mongostoretest.Relay{e},
			Steps:  []func(context.Context) error{func(ctx context.Context) error { _, err := w.Start(ctx, "r", 0); return err }},
			Outcome: func(ctx context.Context) (any, error) {
				_, err := w.Handle("r").Result(ctx)
				effects := strings.Join(s.effects.all(), ",")
				held := strings.Count(effects, "charge") - strings.Count(effects, "refund")
				assert.Zero(tb, held, effects)
				return fmt.Sprint(err, held), nil
			},
		}
	})
	t.Logf("%d crashes", crashes)
	require.Greater(t, crashes, 20)
}

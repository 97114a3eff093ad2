package flow_test

import (
	"context"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// beginWithWrongTax fails a run whose tax service has returned nonsense once.
func (s *rewindSaga) beginWithWrongTax() {
	var hasRecovered atomic.Bool
	s.begin(s.step("order"), func(c *flow.Context) error {
		tax, err := flow.Step(c, "tax", func(context.Context) (int, error) {
			if !hasRecovered.Swap(true) {
				return -1, nil
			}
			return 190, nil
		})
		if err != nil {
			return err
		}
		return flow.Do(c, "charge", func(ctx context.Context) error {
			if tax < 0 {
				return mongostore.Permanent(errOrderRejected)
			}
			return s.serve(ctx, fmt.Sprint("charge ", tax))
		})
	})
	s.requireOutcome("FAILED", "order")
}

func TestRewindReplacesAWrongResultThatResumeKeeps(t *testing.T) {
	rewindTest(t, func(t *testing.T, s *rewindSaga) {
		s.beginWithWrongTax()
		require.NoError(t, s.e.Resume(s.ctx(), "r"))
		s.advance(time.Hour)
		s.requireOutcome("FAILED", "order")
		startedAt := s.describe(s.e, "r").StartedAt

		s.rewind("step tax")
		s.advance(time.Hour)
		s.requireOutcome("RUNNING", "order")
		d := s.describe(s.e, "r")
		require.Empty(t, d.Summary.Outcome)
		require.Zero(t, d.Summary.FinishedAt)
		require.Equal(t, startedAt, d.StartedAt)
		require.Equal(t, 1, countStoredCheckpoints(s.fixture, "r"), "the old generation is deleted")

		s.proceed()
		s.requireOutcome("DONE", "order", "charge 190")
		s.requireCheckpoints("step order", "step tax", "retry 1 charge")

		s.rewind("step charge") // the step's first name still identifies it
		s.requireCheckpoints("step order", "step tax")
	})
}

func TestRewindRepeatedChangesNothingAndRewindsCombine(t *testing.T) {
	rewindTest(t, func(_ *testing.T, s *rewindSaga) {
		s.begin(s.step("a"), s.step("b"), s.step("c"), s.step("d"))
		s.rewind("step b", "step c", "step d")
		s.requireCheckpoints("step a", "step c", "step d")
		s.requireUnchangedBy(func() { s.rewind("step b", "step d", "step c", "step d") })
		s.requireRewindRefused("step b", "an earlier rewind")

		s.rewind("step a", "step c")
		s.proceed()
		s.requireOutcome("DONE", "a", "b", "c", "d", "a", "b", "d")
	})
}

func TestRewindGivesEveryStepANewIdempotencyKey(t *testing.T) {
	rewindTest(t, func(t *testing.T, s *rewindSaga) {
		s.loseReplies("begun")
		s.begin(s.request("kept"), s.request("dropped"), s.request("begun"))
		s.advance(time.Minute)
		s.requireOutcome("RETRYING", "kept", "dropped", "begun")
		s.replies.Clear()

		s.rewind("step dropped")
		s.proceed()
		s.requireOutcome("DONE", "kept", "dropped", "begun", "dropped", "begun")
		require.Equal(t, 1, s.describe(s.e, "r").Checkpoints[2].Attempts)
	})
}

func TestRewindDropsLaterCheckpointsOfOtherBranches(t *testing.T) {
	rewindTest(t, func(_ *testing.T, s *rewindSaga) {
		s.begin(inParallel(inOrder(waitFor("x"), s.step("b")), inOrder(s.step("a"), waitFor("y"), s.step("c"), s.step("d"))))
		s.signal("x")
		s.signal("y")
		s.rewind("step b", "step c")
		s.requireCheckpoints("step a", "signal x#1", "step c")
		s.resolve("step b", nil, nil)
		s.proceed()
		s.requireOutcome("DONE", "a", "b", "c", "d", "d")
	})
}

func TestRewindDropsTheCallsAfterACheckpointOfAnotherProcess(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	rewindTest(t, func(t *testing.T, s *rewindSaga) {
		pass, reached, open := newGate(s.fixture)
		s.deployOn(s.engineThatStalls(), s.step("a"), func(c *flow.Context) error { return s.effects.do(c, "b", pass) }, s.step("c"))
		start(s.fixture, s.w, "r", 0)
		drained := s.drainAside(s.e)
		s.awaitClosed(reached)
		checkpoints := s.client.Database(s.db).Collection("flow_checkpoints")
		first, err := checkpoints.FindOne(s.ctx(), bson.M{"_id.run": "r"}).Raw()
		require.NoError(t, err)
		var winner map[string]any // as stored by a former lease holder that had counted further
		var id bson.D
		require.NoError(t, bson.Unmarshal(first, &winner))
		require.NoError(t, bson.UnmarshalExtJSON([]byte(strings.ReplaceAll(first.Lookup("_id").String(), "step a", "step b")), true, &id))
		winner["_id"], winner["seq"] = id, int64(50)
		_, err = checkpoints.InsertOne(s.ctx(), winner)
		require.NoError(t, err)
		open()
		s.awaitClosed(drained)
		s.requireOutcome("DONE", "a", "b", "c")

		s.rewind("step b")
		s.requireCheckpoints("step a")
	})
}

func TestRewindExceptionCoversAStepsRetries(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	rewindCases(t, map[string]string{"FirstName": "step b", "LatestName": "retry 1 b"}, func(t *testing.T, s *rewindSaga, name string) {
		s.decline("b")
		s.begin(s.step("a"), s.request("b"))
		s.replies.Clear()
		require.NoError(t, s.e.Resume(s.ctx(), "r"))
		s.drain(s.e)
		s.rewind("step a", name)
		s.requireCheckpoints("step b", "retry 1 b")
		s.proceed()
		s.requireOutcome("DONE", "a", "b", "a")
	})
}

func TestRewindKeepsTheInputAndChildIDsAfterContinueAsNew(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	rewindTest(t, func(t *testing.T, s *rewindSaga) {
		s.e = s.newEngine()
		run := start(s.fixture, flow.Register(s.e, "w", func(c *flow.Context, n int) (string, error) {
			if n == 0 {
				return "", flow.ContinueAsNew(7)
			}
			return fmt.Sprint(n, c.ChildID("c")), s.step("a")(c)
		}), "r", 0)
		s.drain(s.e)
		before := result(s.fixture, run)
		s.rewind("step a")
		s.proceed()
		s.requireOutcome("DONE", "a", "a")
		require.Equal(t, before, result(s.fixture, run))
	})
}

func TestRewindKeepsTheStateOfAKeptMap(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	type mapCase struct {
		from    string
		effects []string
	}
	rewindCases(t, map[string]mapCase{
		"AfterTheMap": {"step z", []string{"a", "z", "z"}},
		"ToTheMap":    {"map m", []string{"a", "z", "a", "b", "c", "z"}},
		"ToTheError":  {"step b", []string{"a", "z", "b", "c", "z"}},
	}, func(_ *testing.T, s *rewindSaga, tc mapCase) {
		s.decline("b")
		s.begin(func(c *flow.Context) error {
			_, _ = flow.Map(c, "m", []string{"a", "b", "c"}, 1, func(c *flow.Context, _ int, item string) (int, error) {
				return 0, s.request(item)(c)
			})
			return nil
		}, s.step("z"), waitFor("end"))
		s.replies.Clear()
		s.rewind(tc.from)
		s.proceed()
		s.requireOutcome("WAITING", tc.effects...)
	})
}

func TestRewindKeepsACancellationAndForgetsADroppedRefund(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	rewindTest(t, func(t *testing.T, s *rewindSaga) {
		var causes stepJournal
		s.begin(s.payment("pay"), func(c *flow.Context) error {
			err := s.orRefund(awaitParcel)(c)
			at, reason := c.Cancellation()
			causes.add(fmt.Sprint(reason, at.UnixMilli()))
			return err
		})
		want := fmt.Sprint("fraud", s.clock.Now().UnixMilli())
		require.NoError(t, s.e.CancelWith(s.ctx(), "r", "fraud"))
		s.advance(time.Hour)
		s.requireRewindRefused("step pay", "has received its cancellation")
		s.requireRefusal(s.tryRewind("step pay", "signal shipped#1", "step refund"), "has received its cancellation")
		s.rewind("step refund")
		s.proceed()
		s.requireOutcome("CANCELLED", "pay", "refund", "refund")
		require.Equal(t, want, causes.all()[len(causes.all())-1])
	})
}

func TestRewindAndCancelRefundAnExceptedPayment(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	cases := map[string]string{"PreviousStep": "step b", "EarlierStep": "step a", "Sleep": "sleep nap", "StepBeforeASleep": "step first"}
	rewindCases(t, cases, func(t *testing.T, s *rewindSaga, from string) {
		s.begin(s.step("first"), sleepFor("nap", time.Hour), s.step("a"), s.step("b"), s.payment("pay"), s.orRefund(awaitParcel))
		s.advance(time.Hour)
		s.rewind(from, "step pay")
		s.cancel()
		s.proceed()
		s.advance(time.Hour)
		s.requireStatus(s.e, "r", "CANCELLED")
		require.Equal(t, []string{"pay", "refund"}, s.requests.all(), "unreached: %v", s.describe(s.e, "r").UnreachedPayments)
	})
}

func TestRewindAndCancelRefundAnExceptedPaymentBehindACheck(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	rewindCases(t, map[string]func(*rewindSaga){
		"ToAStep":    func(s *rewindSaga) { s.rewind("step a", "step pay") },
		"ToASleep":   func(s *rewindSaga) { s.rewind("sleep nap", "step pay") },
		"AndResolve": func(s *rewindSaga) { s.rewind("step a", "step pay"); s.resolve("step a", nil, nil) },
	}, func(t *testing.T, s *rewindSaga, repair func(*rewindSaga)) {
		s.begin(sleepFor("nap", time.Hour), s.step("a"), s.step("b"), s.effects.check, s.payment("pay"), s.orRefund(awaitParcel))
		s.advance(time.Hour)
		repair(s)
		s.cancel()
		s.proceed()
		s.advance(time.Hour)
		s.requireStatus(s.e, "r", "CANCELLED")
		require.Equal(t, []string{"pay", "refund"}, s.requests.all(), "unreached: %v", s.describe(s.e, "r").UnreachedPayments)
	})
}

func TestRewindDoesNotExecuteAStepThatACancellationHasSkipped(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	rewindTest(t, func(t *testing.T, s *rewindSaga) {
		s.deploy(s.orRefund(s.step("ship")))
		start(s.fixture, s.w, "r", 0)
		s.cancel()
		s.requireRewindRefused("step ship", "has received its cancellation")
		s.proceed()
		s.requireOutcome("CANCELLED", "refund")
	})
}

func TestRewindQueuesARunAgainAndItsCancellationStillRefunds(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		s := rewindSagaOn(f)
		s.opts = concurrencyOf(1)
		s.deploy(s.payment("pay"), s.orRefund(s.step("pack"), awaitParcel))
		other := registerProcedure(s.e, "other", waitFor("end"))
		enqueue(f, s.w, "r", "", 0)
		s.drain(s.e)
		enqueue(f, other, "other", "", 0)
		s.rewind("step pack")
		s.clock.RunFor(t, time.Minute, s.e)
		requireWaitsFor(f, s.e, "other", "signal end#1")
		s.proceed()
		s.requireOutcome("WAITING", "pay", "pack")

		s.cancel()
		require.NoError(t, s.e.Signal(s.ctx(), "other", "end", 0, ""))
		s.clock.RunFor(t, time.Minute, s.e)
		s.requireStatus(s.e, "r", "CANCELLED")
		require.Equal(t, []string{"pay", "refund"}, s.requests.all())
	})
}

func TestRewindDiscardsTheItemsOfDroppedSteps(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	says := func(step, text string) call { return func(c *flow.Context) error { return say(c, step, text) } }
	type streamCase struct {
		then func(s *rewindSaga)
		kept []string
	}
	rewindCases(t, map[string]streamCase{
		"Repeated":     {func(*rewindSaga) {}, []string{"a: old", "c: old", "b: new"}},
		"Resolved":     {func(s *rewindSaga) { s.resolve("step b", nil, nil) }, []string{"a: old", "c: old"}},
		"NotReached":   {func(s *rewindSaga) { s.deploy(says("a", "new"), says("c", "new")) }, []string{"a: old", "c: old"}},
		"RewoundAgain": {func(s *rewindSaga) { s.rewind("step a") }, []string{"a: new", "b: new", "c: new"}},
	}, func(t *testing.T, s *rewindSaga, tc streamCase) {
		s.begin(says("a", "old"), says("b", "old"), says("c", "old"))
		s.deploy(says("a", "new"), says("b", "new"), says("c", "new"))
		s.rewind("step b", "step c")
		tc.then(s)
		s.proceed()
		s.requireOutcome("DONE")
		require.Equal(t, tc.kept, keptOfFinished(s.fixture, "r"))
	})
}

func TestRewindDiscardsTheItemsOfADroppedStepThatIsThenCancelled(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	says := func(step, text string) call { return func(c *flow.Context) error { return say(c, step, text) } }
	rewindTest(t, func(t *testing.T, s *rewindSaga) {
		s.begin(says("a", "old"), says("b", "old"))
		s.deploy(says("a", "new"), says("b", "new"))
		s.rewind("step a")
		s.cancel()
		s.proceed()
		s.requireOutcome("CANCELLED")
		require.Equal(t, []string{"a: new"}, keptOfFinished(s.fixture, "r"))
	})
}

func TestRewindIsNoRepeatOnceTheRunHasFinished(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	rewindTest(t, func(t *testing.T, s *rewindSaga) {
		s.begin(s.step("a"))
		s.rewind("step a")
		require.NoError(t, s.e.Terminate(s.ctx(), "r", ""))
		s.requireRewindRefused("step a", "an earlier rewind")
	})
}

func TestRewindRefusesToKeepAChildWhoseResultIsLost(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	rewindTest(t, func(t *testing.T, s *rewindSaga) {
		var child *flow.Workflow[int, int]
		s.deploy(func(c *flow.Context) error { _, err := flow.StartChild(c, child, "child", 0); return err }, s.step("a"), awaitParcel)
		child = flow.Register(s.e, "waiter", func(c *flow.Context, _ int) (int, error) { return flow.WaitForSignal[int](c, "go", 0) })
		start(s.fixture, s.w, "r", 0)
		s.drain(s.e)
		require.NoError(t, s.e.Terminate(s.ctx(), "r", ""))
		s.drain(s.e)
		s.requireStatus(s.e, "child", "CANCELLED")
		require.NoError(t, s.e.Delete(s.ctx(), "child"))
		s.requireRewindRefused("step a", "has no result")
	})
}

func TestRewindRejectsInvalidArguments(t *testing.T) {
	rewindTest(t, func(t *testing.T, s *rewindSaga) {
		s.loseReplies("c")
		s.begin(versioned(1, s.step("a"), s.step("b")), s.request("c"))
		s.requireUnchangedBy(func() {
			for _, name := range []string{"", "a", "step unknown", "step c", "step \x00\xff"} {
				requireInvalidField(t, s.tryRewind(name), "from")
				requireInvalidField(t, s.tryRewind("step a", name), "except")
			}
			requireInvalidField(t, s.tryRewind("step a", "step a"), "except")
			requireInvalidField(t, s.tryRewind("version", "step b"), "except")
		})
	})
}

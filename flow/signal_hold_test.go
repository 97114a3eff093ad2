package flow_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/runs/runquery"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
)

func expectSignals(names ...string) call {
	return func(c *flow.Context) error { c.ExpectSignals(names...); return nil }
}

// awaitAs waits for a signal, and has its payload as an effect.
func awaitAs[T any](s *rewindSaga, name string) call {
	return func(c *flow.Context) error {
		v, err := flow.WaitForSignal[T](c, name, parcelTimeout)
		if err != nil {
			return err
		}
		return s.step(fmt.Sprint(v))(c)
	}
}

// sendJSON stores a signal, but does not execute the run.
func (s *rewindSaga) sendJSON(name, payload string) {
	s.t.Helper()
	require.NoError(s.t, s.e.Signal(s.ctx(), "r", name, json.RawMessage(payload), ""))
}

func (s *rewindSaga) discard(name string) {
	s.t.Helper()
	require.NoError(s.t, s.operator.DiscardSignals(s.ctx(), "r", name))
	s.drain(s.e)
}

// requireNoAlert also catches a block that has ended by itself.
func (s *rewindSaga) requireNoAlert(status string, effects ...string) {
	s.t.Helper()
	s.requireOutcome(status, effects...)
	require.NotContains(s.t, s.log.String(), "blocks the run")
}

func heldBy(wait, signal string) string {
	return fmt.Sprintf("workflow \"w\" holds the wait %q, because the signal %q ", wait, signal)
}

func TestUnexpectedSignalHoldsAWaitThatWouldEnd(t *testing.T) {
	rewindTest(t, func(t *testing.T, s *rewindSaga) {
		s.begin(s.charge("book"), awaitParcel)
		s.sendJSON("shippd", `"secret"`)

		s.advance(parcelTimeout - time.Second)
		s.requireNoAlert("WAITING", "charge book")

		s.advance(time.Second)
		s.requireBlocked(heldBy("signal shipped#1", "shippd")+"is unexpected\n", "charge book")
		require.Contains(t, s.log.String(), "a bug blocks the run")
		require.NotContains(t, s.log.String(), "secret")
		stats, err := s.e.Stats(s.ctx())
		require.NoError(t, err)
		require.EqualValues(t, 1, stats.Blocked)

		require.NoError(t, s.operator.Resume(s.ctx(), "r"))
		s.advance(time.Hour)
		s.requireBlocked(heldBy("signal shipped#1", "shippd"), "charge book")

		s.discard("shippd")
		s.requireOutcome("FAILED", "charge book", "refund book")
	})
}

func TestUnreadableSignalHoldsItsWaitAtOnce(t *testing.T) {
	rewindTest(t, func(t *testing.T, s *rewindSaga) {
		s.begin(expectSignals("paid"), awaitAs[int](s, "paid"), awaitAs[int](s, "paid"), awaitAs[int](s, "paid"))
		for _, payload := range []string{"1", `"two"`, `"three"`, "3", "5"} {
			s.sendJSON("paid", payload)
		}
		require.NoError(t, s.e.CheckReplay(s.ctx(), "r"), "the first wait can end")
		s.drain(s.e)
		s.requireBlocked(heldBy("signal paid#2", "paid")+"cannot be decoded into int", "1")
		s.requireRemedy("supply a corrected signal as timely in the monitor, or run: mongostore signal RUN NAME JSON -timely")

		s.discard("paid")

		s.requireOutcome("DONE", "1", "3", "5")
		require.Len(t, s.describe(s.e, "r").RejectedSignals, 2)
	})
}

func TestMalformedRejectionDoesNotLoseToAnApproval(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		s.begin(selectsSignals("reject", "approve"), s.step("decided"))
		s.sendJSON("reject", `"no"`)
		s.sendJSON("approve", "1")

		activations, err := s.e.Drain(s.ctx())

		require.NoError(t, err)
		require.Equal(t, 1, activations)
		s.requireBlocked(heldBy("select s", "reject"))
	})
}

func TestEarlierSourceWinsOverAnUnreadableSignal(t *testing.T) {
	rewindVariant(t, func(_ *testing.T, s *rewindSaga) {
		s.begin(selectsSignals("reject", "approve"))
		s.sendJSON("approve", `"yes"`)
		s.signal("reject")
		s.requireNoAlert("DONE")
	})
}

const renamedCents = `has ["Cents"], which flow_test.renamedBill does not read, and lacks ["Amount"]`

func TestSignalWithARenamedFieldCannotBeRead(t *testing.T) {
	rewindTest(t, func(t *testing.T, s *rewindSaga) {
		s.begin(awaitAs[renamedBill](s, "paid"))
		s.sendJSON("paid", `{"Cents":4200}`)
		s.drain(s.e)
		s.requireBlocked(heldBy("signal paid#1", "paid") + "cannot be read: the payload " + renamedCents)
		s.requireRemedy("give the field that name in its json tag")
		require.NotContains(t, s.log.String(), "4200")

		s.deploy(awaitAs[taggedBill](s, "paid"))
		s.advance(time.Minute)

		s.requireOutcome("DONE", "{4200}")
	})
}

// A deploy fixes the type, and the function returns after one signal. The other must make the run start over.
func TestSignalThatHasBecomeReadableIsNoLongerRejected(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		s.deploy(awaitAs[int](s, "note"))
		for _, note := range []string{"a", "b"} {
			_, err := s.w.SignalWithStart(s.ctx(), "r", 0, "note", note, "")
			require.NoError(t, err)
		}
		s.drain(s.e)
		require.Len(t, s.describe(s.e, "r").RejectedSignals, 2)

		s.deploy(awaitAs[string](s, "note"))
		s.advance(time.Minute)

		s.requireOutcome("DONE", "a", "b")
	})
}

func TestCheckReplayReportsASignalThatWouldHoldAWait(t *testing.T) {
	type unread struct{ name, payload, conflict string }
	rewindVariants(t, map[string]unread{
		"unexpected":   {"tracking", "1", heldBy("signal end#1", "tracking") + "is unexpected"},
		"unreadable":   {"shipped", `"seven"`, heldBy("signal shipped#1", "shipped") + "cannot be decoded"},
		"listed":       {"listed", "1", ""},
		"awaited":      {"shipped", "7", ""},
		"of a sibling": {"end", "7", ""},
	}, func(t *testing.T, s *rewindSaga, tc unread) {
		s.begin(expectSignals("listed"), inParallel(awaitParcel, waitFor("end")))
		s.sendJSON(tc.name, tc.payload)

		s.requireUnchangedBy(func() {
			err := s.e.CheckReplay(s.ctx(), "r")
			if tc.conflict == "" {
				require.NoError(t, err)
				return
			}
			require.ErrorIs(t, err, mongostore.ErrConflict)
			require.ErrorContains(t, err, tc.conflict)
		})
	})
}

func TestCheckReplayIgnoresALateSignalAndOneDuringASleep(t *testing.T) {
	waits := map[string]call{"late": awaitParcel, "sleep": sleepFor("a", billingMonth)}
	rewindVariants(t, waits, func(t *testing.T, s *rewindSaga, wait call) {
		s.begin(wait)
		s.clock.Advance(parcelTimeout + time.Second)
		s.sendJSON("tracking", "1")
		require.NoError(t, s.e.CheckReplay(s.ctx(), "r"))
	})
}

func TestUnreadableSignalHoldsEveryWayToEndAWait(t *testing.T) {
	type ending struct {
		wait    func(source flow.Source, until time.Time) call
		name    string
		timeout time.Duration // of the run
		cancels bool
	}
	selectFor := func(timeout time.Duration) func(flow.Source, time.Time) call {
		return func(source flow.Source, _ time.Time) call {
			return func(c *flow.Context) error { _, err := flow.Select(c, "news", timeout, source); return err }
		}
	}
	selectUntil := func(source flow.Source, until time.Time) call {
		return func(c *flow.Context) error { _, err := flow.SelectUntil(c, "news", until, source); return err }
	}
	rewindVariants(t, map[string]ending{
		"Select":        {wait: selectFor(time.Hour), name: "select news"},
		"SelectUntil":   {wait: selectUntil, name: "select news"},
		"run's timeout": {wait: selectFor(0), name: "select news", timeout: time.Hour},
		"Cancel":        {wait: selectFor(0), name: "select news", cancels: true},
	}, func(t *testing.T, s *rewindSaga, tc ending) {
		until := s.clock.Now().Add(time.Hour)
		s.deploy(s.charge("book"), tc.wait(flow.OnSignal[int]("shipped"), until), keepActions)
		_, err := s.w.Start(s.ctx(), "r", 0, flow.StartOptions{Timeout: tc.timeout})
		require.NoError(t, err)
		s.drain(s.e)
		s.sendJSON("shipped", `"parcel-7"`)
		if tc.cancels {
			s.cancel()
		}
		s.advance(2 * time.Hour)
		s.requireBlocked(heldBy(tc.name, "shipped")+"cannot be decoded into int", "charge book")

		s.deploy(s.charge("book"), tc.wait(flow.OnSignal[string]("shipped"), until), keepActions)
		s.advance(time.Minute)
		s.requireOutcome("DONE", "charge book")
	})
}

func TestUnexpectedSignalHoldsAnAnswerAndAPoll(t *testing.T) {
	rewindVariants(t, map[string]call{
		"Answer": func(c *flow.Context) error { return flow.Answer(c, "shipped", time.Hour, func(int) int { return 0 }) },
		"poll":   func(c *flow.Context) error { _, err := flow.WaitForSignal[int](c, "shipped", -1); return err },
	}, func(t *testing.T, s *rewindSaga, wait call) {
		s.begin(sleepFor("first", time.Hour), wait)
		s.sendJSON("shippd", "7")
		s.advance(time.Hour)
		s.requireCheckpoints("sleep first")
		s.advance(time.Hour)
		s.advance(time.Hour)
		s.requireBlocked(heldBy("signal shipped#1", "shippd"))
	})
}

func TestHeldWaitReadsBothNames(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		s.begin(s.charge("book"), awaitParcel)
		s.sendJSON("dispatched", "7")
		s.advance(parcelTimeout)
		s.requireBlocked(heldBy("signal shipped#1", "dispatched"), "charge book")

		s.deploy(expectSignals("dispatched"), s.charge("book"), func(c *flow.Context) error {
			err := awaitParcel(c)
			if errors.Is(err, flow.ErrTimeout) {
				_, err = flow.WaitForSignal[int](c, "dispatched", -1)
			}
			return err
		})
		s.advance(time.Minute)

		s.requireOutcome("DONE", "charge book")
	})
}

func TestHeldWaitTakesABackdatedSignal(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		s.begin(s.charge("book"), awaitAs[int](s, "shipped"), orIgnoreTimeout(awaitAs[int](s, "returned")))
		sentAt := s.clock.Now()
		s.sendJSON("shipped", `"seven"`)
		s.advance(parcelTimeout + time.Hour)

		s.sendJSON("shipped", "7")
		s.drain(s.e)
		s.requireBlocked("supply a corrected signal as timely", "charge book")

		s.pause("r")
		s.discard("shipped")
		require.ErrorIs(t, s.operator.DiscardSignals(s.ctx(), "r", "shipped"), mongostore.ErrConflict, "a repetition keeps the correction")
		require.NoError(t, runquery.ControlOf(s.operator).Backdate(s.ctx(), "r", "shipped", sentAt))
		s.proceed()
		s.advance(parcelTimeout)
		s.requireOutcome("DONE", "charge book", "7")
	})
}

func orIgnoreTimeout(wait call) call {
	return func(c *flow.Context) error {
		if err := wait(c); !errors.Is(err, flow.ErrTimeout) {
			return err
		}
		return nil
	}
}

func TestRejectedSignalAfterTheCorrectionStillHolds(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		s.begin(awaitAs[int](s, "shipped"), awaitParcel)
		s.sendJSON("shipped", "7")
		s.sendJSON("shipped", `"eight"`)
		s.drain(s.e)
		s.advance(parcelTimeout)
		s.requireBlocked(heldBy("signal shipped#2", "shipped"), "7")
	})
}

func TestSignalThatIsNotTimelyHoldsNoWait(t *testing.T) {
	rewindVariants(t, map[string]func(*rewindSaga){
		"late": func(s *rewindSaga) {
			s.clock.Advance(parcelTimeout)
			s.sendJSON("shippd", "7")
		},
		"after Cancel": func(s *rewindSaga) {
			require.NoError(s.t, s.e.Cancel(s.ctx(), "r"))
			s.sendJSON("shippd", "7")
		},
		"unanswered request": func(s *rewindSaga) {
			s.storeRequest("price", 7)
			s.clock.Advance(parcelTimeout)
		},
	}, func(t *testing.T, s *rewindSaga, send func(*rewindSaga)) {
		s.begin(s.charge("book"), awaitParcel)
		send(s)
		s.drain(s.e)
		require.Equal(t, []string{"charge book", "refund book"}, s.effects.all())
		require.NotContains(t, s.log.String(), "blocks the run")
	})
}

// storeRequest calls Ask, and abandons the call once the run has the request.
func (s *rewindSaga) storeRequest(name string, payload any) {
	ctx, cancel := context.WithCancel(s.ctx())
	asked := make(chan error)
	go func() { asked <- s.operator.Ask(ctx, "r", name, payload, "key", nil) }()
	pollUntil(s.fixture, "the run has the request", func() bool { return snapshotFields(s.fixture, s.e, "r")["requests"] != nil })
	cancel()
	require.ErrorIs(s.t, <-asked, context.Canceled)
}

func TestHeldWaitEndsOnceAnotherBranchHasReadTheSignal(t *testing.T) {
	rewindVariants(t, map[string]bool{"poll": false, "cancelled wait": true}, func(t *testing.T, s *rewindSaga, cancels bool) {
		timeout := -time.Second
		want := flow.ErrTimeout
		if cancels {
			timeout = 0
			want = flow.ErrCancelled
		}
		held := func(c *flow.Context) error {
			if _, err := flow.WaitForSignal[int](c, "stop", timeout); !errors.Is(err, want) {
				return fmt.Errorf("the wait has returned %w", err)
			}
			return nil
		}
		reader := inOrder(s.payment("slow"), awaitParcel)
		s.deploy(s.payment("first"), inParallel(held, reader))
		s.replies.Store("first", func() error {
			s.expectNoError(s.e.Signal(s.ctx(), "r", "shipped", 7, ""))
			if cancels {
				s.expectNoError(s.e.Cancel(s.ctx(), "r"))
			}
			s.clock.Advance(2 * time.Second) // so that the next call reads the run
			return nil
		})
		start(s.fixture, s.w, "r", 0)
		s.drain(s.e)
		s.requireNoAlert("DONE", "first", "slow")
	})
}

func TestBranchOfABlockedRunGetsItsSlotAndReadsTheSignal(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "a variant")
	opts := flow.Options{Limits: map[string]flow.Limit{"api": {Total: flow.Quota{Rate: 1, Per: time.Hour}}}}
	s := rewindSagaOn(newFixtureFor(t, mongotest.AnyServer(t), "flow with limits", opts))
	s.opts = opts
	ticket := flow.StepOptions{Ticket: flow.Ticket{Limit: "api"}}
	poll := func(c *flow.Context) error { _, err := flow.WaitForSignal[int](c, "stop", time.Minute); return err }
	s.begin(inParallel(orIgnoreTimeout(poll), inOrder(s.request("a", ticket), s.request("b", ticket), awaitParcel)))
	s.sendJSON("shipped", "7")

	s.clock.RunFor(t, 5*time.Minute, s.e)
	s.requireBlocked(heldBy("signal stop#1", "shipped"), "a")
	require.Len(t, snapshotFields(s.fixture, s.e, "r")["tickets"], 1)

	s.advance(time.Hour)
	s.clock.RunFor(t, 2*time.Minute, s.e)
	s.requireOutcome("DONE", "a", "b")
}

func TestWaitTakesAStartSignalThatPrecedesTheTimeout(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		s.deploy(s.charge("book"), awaitParcel)
		opts := flow.StartOptions{Timeout: time.Hour}
		_, err := s.w.Start(s.ctx(), "r", 0, opts)
		require.NoError(t, err)
		s.drain(s.e)
		_, err = s.w.SignalWithStart(s.ctx(), "r", 0, "shipped", 7, "", opts)
		require.NoError(t, err)

		s.advance(2 * time.Hour)

		s.requireNoAlert("DONE", "charge book")
	})
}

func TestRequestWithARenamedFieldIsRejected(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		s.begin(func(c *flow.Context) error {
			return flow.Answer(c, "pay", 0, func(bill renamedBill) int { return bill.Amount })
		})
		s.run(s.e)

		err := s.e.Ask(s.ctx(), "r", "pay", centsBill{42}, "first", nil)
		require.ErrorIs(t, err, mongostore.ErrInvalid)
		require.ErrorContains(t, err, renamedCents)

		var reply int
		require.NoError(t, s.e.Ask(s.ctx(), "r", "pay", renamedBill{42}, "second", &reply))
		require.Equal(t, 42, reply)
	})
}

func TestUntypedReaderAcceptsAnyMember(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		s.begin(awaitAs[any](s, "a"), func(c *flow.Context) error {
			_, err := flow.WaitForSignal[json.RawMessage](c, "b", 0)
			return err
		})
		s.sendJSON("a", `{"x":1}`)
		s.sendJSON("b", `{"x":1}`)
		s.drain(s.e)
		s.requireNoAlert("DONE", "map[x:1]")
	})
}

func TestExpectedNamesAddUp(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		s.begin(expectSignals("early"), inParallel(awaitParcel))
		s.sendJSON("early", "1")
		s.sendJSON("tracking", "1")
		s.advance(parcelTimeout)
		s.requireBlocked(heldBy("signal shipped#1", "tracking"))
		s.requireRemedy(`add c.ExpectSignals("tracking") at the top of the workflow`)

		s.deploy(expectSignals("tracking"), expectSignals("early"), inParallel(awaitParcel))
		s.advance(time.Minute)
		s.requireOutcome("FAILED")
	})
}

func TestInvalidExpectedNameBlocksTheRun(t *testing.T) {
	rewindVariant(t, func(_ *testing.T, s *rewindSaga) {
		s.begin(expectSignals("a", ""), s.step("a"))
		s.requireBlocked("ExpectSignals: mongostore: invalid names[1]")
	})
}

func TestDiscardSignalsDropsOnlyTheUnreadSignalsOfOneName(t *testing.T) {
	rewindTest(t, func(t *testing.T, s *rewindSaga) {
		s.begin(sleepFor("first", time.Hour), awaitAs[int](s, "item"), awaitParcel)
		require.NoError(t, s.e.Signal(s.ctx(), "r", "item", 1, "webhook-1"))
		s.sendJSON("other", "2")
		s.sendJSON("item", "3")
		s.storeRequest("item", 4)

		s.discard("item")
		s.requireUnchangedBy(func() { s.discard("item") })
		require.NoError(t, s.e.Signal(s.ctx(), "r", "item", 1, "webhook-1"))

		d := s.describe(s.e, "r")
		dropped := flow.RejectedSignal{Name: "item", Error: "was discarded", At: s.clock.Now().UTC(), Dropped: true}
		require.Equal(t, []flow.RejectedSignal{dropped, dropped}, d.RejectedSignals)
		require.Equal(t, 2, d.UnreadSignals)
		s.advance(time.Hour)
		s.requireOutcome("WAITING", "4")
	})
}

func TestSignalThatIsReadDuringItsDiscardIsNotListedAsDropped(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		s.replies.Store("slow", func() error { return s.operator.DiscardSignals(s.ctx(), "r", "item") })
		s.deploy(func(c *flow.Context) error {
			if len(s.effects.all()) > 1 && !c.HasCall("step slow") {
				return awaitParcel(c)
			}
			return inOrder(s.request("slow"), awaitAs[int](s, "item"), continueAsNew)(c)
		})
		_, err := s.w.SignalWithStart(s.ctx(), "r", 0, "item", 7, "")
		require.NoError(t, err)
		s.drain(s.e)

		wasRead := len(s.effects.all()) == 2 // unless the step has taken over a second
		require.Equal(t, wasRead, len(s.describe(s.e, "r").RejectedSignals) == 0)
	})
}

func TestDiscardSignalsErrors(t *testing.T) {
	withSaga(t, func(t *testing.T, s *saga) {
		s.begin()
		require.ErrorIs(t, s.e.DiscardSignals(s.ctx(), "r", "a"), flow.ErrFinished)
		require.ErrorIs(t, s.e.DiscardSignals(s.ctx(), "other", "a"), mongostore.ErrNotFound)
		var invalid *mongostore.ValidationError
		require.ErrorAs(t, s.e.DiscardSignals(s.ctx(), "", "a"), &invalid)
		require.Equal(t, "id", invalid.Field)
		require.ErrorAs(t, s.e.DiscardSignals(s.ctx(), "r", ""), &invalid)
		require.Equal(t, "name", invalid.Field)
		session, err := s.client.StartSession()
		require.NoError(t, err)
		defer session.EndSession(s.ctx())
		require.NoError(t, session.StartTransaction())
		require.ErrorIs(t, s.e.DiscardSignals(mongo.NewSessionContext(s.ctx(), session), "r", "a"), mongostore.ErrInvalid)
	})
}

func TestSignalIsBackdatedAheadOfACancellation(t *testing.T) {
	type supply struct {
		earlier time.Duration // than the run's timeout
		effects []string
	}
	rewindVariants(t, map[string]supply{
		"in time":    {time.Minute, []string{"charge book"}},
		"still late": {0, []string{"charge book", "refund book"}},
	}, func(t *testing.T, s *rewindSaga, tc supply) {
		s.deploy(s.charge("book"), awaitParcel, keepActions, s.step("email"))
		deadline := s.clock.Now().Add(time.Hour)
		_, err := s.w.Start(s.ctx(), "r", 0, flow.StartOptions{Timeout: time.Hour})
		require.NoError(t, err)
		s.sendJSON("shipped", `"seven"`)
		s.drain(s.e)
		s.pause("r")
		s.clock.Advance(2 * time.Hour)
		require.NoError(t, s.operator.Cancel(s.ctx(), "r"))

		s.sendJSON("shipped", "7")
		require.NoError(t, runquery.ControlOf(s.operator).Backdate(s.ctx(), "r", "shipped", deadline.Add(-tc.earlier)))
		s.discard("shipped")
		s.proceed()

		s.requireOutcome("CANCELLED", tc.effects...)
	})
}

func TestHeldPollKeepsCountingASignalFromAClockThatIsAhead(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		s.deploy(s.charge("book"), func(c *flow.Context) error {
			_, err := flow.WaitForSignal[int](c, "shipped", -1)
			return err
		})
		start(s.fixture, s.w, "r", 0)
		ahead := mongostoretest.NewClock(s.clock.Now().Add(50 * time.Millisecond))
		sender := s.engineOn(s.client, mongostore.Config{Clock: ahead}, flow.Options{})
		require.NoError(t, sender.Signal(s.ctx(), "r", "shipped", "seven", ""))

		s.drain(s.e)
		s.advance(time.Minute)

		s.requireBlocked(heldBy("signal shipped#1", "shipped"), "charge book")
	})
}

func TestExceptionKeepsATimeoutFromBeingHeldAfterARewind(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		s.begin(s.step("a"), orIgnoreTimeout(awaitAs[int](s, "stop")), awaitParcel, sleepFor("a", billingMonth))
		s.advance(parcelTimeout)
		s.signal("shipped")

		s.rewind("step a", "signal stop#1")
		s.proceed()
		s.advance(billingMonth)

		s.requireNoAlert("DONE", "a", "a")
	})
}

// A rewind makes a signal unread again, before the run has come back to the wait for it.
func TestSignalThatARewindMakesUnreadCanBeUnexpected(t *testing.T) {
	rewindVariant(t, func(_ *testing.T, s *rewindSaga) {
		rest := inOrder(s.step("a"), orIgnoreTimeout(awaitAs[int](s, "stop")), awaitParcel, sleepFor("a", billingMonth))
		s.begin(rest)
		s.advance(parcelTimeout)
		s.signal("shipped")
		s.rewind("step a")
		s.proceed()
		s.advance(parcelTimeout)
		s.requireBlocked(heldBy("signal stop#1", "shipped"), "a", "a")

		s.deploy(expectSignals("shipped"), rest)
		s.advance(time.Minute)

		s.requireOutcome("WAITING", "a", "a")
	})
}

// The poll must not be held while the other branch has yet to replay its wait.
func TestNameThatTheDryRunHasReachedIsExpectedAtOnce(t *testing.T) {
	rewindVariant(t, func(_ *testing.T, s *rewindSaga) {
		var replays atomic.Int64
		polled := make(chan struct{})
		afterPoll := func(*flow.Context) error {
			if replays.Add(1) == 2 { // the first is the dry run
				<-polled
			}
			return nil
		}
		poll := inOrder(sleepFor("a", time.Hour), orIgnoreTimeout(pollFor("stop")), func(*flow.Context) error { close(polled); return nil })
		s.begin(inParallel(poll, waitFor("shipped")))
		s.deploy(inParallel(poll, inOrder(afterPoll, waitFor("shipped"))))
		s.sendJSON("shipped", "7")

		s.advance(time.Hour)

		s.requireNoAlert("DONE")
	})
}

func pollFor(name string) call {
	return func(c *flow.Context) error { _, err := flow.WaitForSignal[int](c, name, -1); return err }
}

// signalScenario is a workflow, and the signals that it gets before its waits time out.
type signalScenario struct {
	code      func(s *rewindSaga) call
	signals   []string // each is a name, a space and a payload
	listed    string   // the name that an author would pass to ExpectSignals
	isBlocked bool     // without that call
}

func awaits[T any](names ...string) func(*rewindSaga) call {
	return func(*rewindSaga) call {
		return func(c *flow.Context) error {
			for _, name := range names {
				_, err := flow.WaitForSignal[T](c, name, time.Hour)
				if err != nil && !errors.Is(err, flow.ErrTimeout) {
					return err
				}
			}
			return nil
		}
	}
}

func ordinarySignalScenarios() map[string]signalScenario {
	type optionalNote struct {
		Cents int
		Note  string `json:",omitzero"`
		Payer *string
	}
	return map[string]signalScenario{
		"large webhook":            {code: awaits[centsBill]("paid"), signals: []string{`paid {"Cents":1,"Other":{"a":1}}`}},
		"optional fields":          {code: awaits[optionalNote]("paid"), signals: []string{`paid {"Cents":1,"Other":1}`}},
		"repeat with a new key":    {code: awaits[int]("paid", "shipped"), signals: []string{"paid 1", "paid 1"}},
		"poll":                     {code: func(*rewindSaga) call { return orIgnoreTimeout(pollFor("stop")) }},
		"loop of reminders":        {code: awaits[int]("paid", "paid", "paid"), signals: []string{"paid 1"}},
		"early, without timeout":   {code: awaits[int]("paid", "shipped"), signals: []string{"shipped 1", "paid 1"}},
		"ignored, without timeout": {code: awaits[int]("paid"), signals: []string{"tracking 1", "paid 1"}},
		"early, with a timeout":    {awaits[int]("stop", "shipped"), []string{"shipped 1"}, "shipped", true},
		"ignored, with a timeout":  {awaits[int]("paid"), []string{"tracking 1"}, "tracking", true},
		"early, at a poll": {
			func(*rewindSaga) call { return inOrder(orIgnoreTimeout(pollFor("stop")), awaitParcel) }, []string{"shipped 1"}, "shipped", true,
		},
		"corrected by its sender": {awaits[int]("paid"), []string{`paid "1"`, "paid 1"}, "", true},
		"omits an untagged field": {awaits[struct{ Cents, Tip int }]("paid"), []string{`paid {"Cents":1,"Other":1}`}, "", true},
	}
}

func mistakenSignalScenarios() map[string]signalScenario {
	type optionalAmount struct {
		Amount int `json:",omitzero"`
	}
	type order struct{ Bills []renamedBill }
	selects := func(*rewindSaga) call { return selectsSignals("reject", "approve") }
	return map[string]signalScenario{
		"misspelt name":          {awaits[int]("paid"), []string{"piad 1"}, "", true},
		"misspelt source":        {selects, []string{"aprove 1"}, "", true},
		"wrong type":             {awaits[int]("paid"), []string{`paid "1"`}, "", true},
		"retyped field":          {awaits[centsBill]("paid"), []string{`paid {"Cents":"1"}`}, "", true},
		"renamed field":          {awaits[renamedBill]("paid"), []string{`paid {"Cents":1}`}, "", true},
		"renamed nested field":   {awaits[order]("paid"), []string{`paid {"Bills":[{"Cents":1}]}`}, "", true},
		"malformed in a series":  {awaits[int]("paid", "paid"), []string{"paid 1", `paid "2"`, "paid 3"}, "", true},
		"malformed rejection":    {selects, []string{`reject "no"`, "approve 1"}, "", true},
		"malformed, no deadline": {func(*rewindSaga) call { return answersOnce("paid") }, []string{`paid "1"`}, "", true},
		"malformed and listed": {
			func(s *rewindSaga) call { return inOrder(expectSignals("paid"), awaits[int]("paid")(s)) }, []string{`paid "1"`}, "", true,
		},
		"limit: misspelt, no deadline": {func(*rewindSaga) call { return waitFor("paid") }, []string{"piad 1"}, "", false},
		"limit: omitted field":         {awaits[centsBill]("paid"), []string{"paid {}"}, "", false},
		"limit: renamed optional":      {awaits[optionalAmount]("paid"), []string{`paid {"Cents":1}`}, "", false},
	}
}

func TestSignalsBlockExactlyTheDocumentedRuns(t *testing.T) {
	cases := map[string]signalScenario{}
	for name, scenario := range ordinarySignalScenarios() {
		cases["ordinary: "+name] = scenario
	}
	for name, scenario := range mistakenSignalScenarios() {
		cases["mistake: "+name] = scenario
	}
	rewindVariants(t, cases, func(t *testing.T, s *rewindSaga, tc signalScenario) {
		s.deploy(tc.code(s))
		start(s.fixture, s.w, "r", 0)
		for _, signal := range tc.signals {
			name, payload, _ := strings.Cut(signal, " ")
			s.sendJSON(name, payload)
		}
		for range 4 {
			s.advance(time.Hour)
		}
		require.Equal(t, tc.isBlocked, strings.Contains(s.log.String(), "blocks the run"))
		require.Equal(t, tc.isBlocked, s.describe(s.e, "r").Summary.ActivePath == "blocked")

		if tc.listed != "" {
			s.deploy(expectSignals(tc.listed), tc.code(s))
			s.advance(time.Minute)
			s.requireOutcome("DONE")
		}
	})
}

func TestDiscardKeepsASignalForALaterWaitWithAnotherType(t *testing.T) {
	rewindVariant(t, func(_ *testing.T, s *rewindSaga) {
		s.begin(awaitAs[int](s, "item"), awaitAs[string](s, "item"))
		for _, payload := range []string{"1.5", "1", `"text"`} {
			s.sendJSON("item", payload)
		}
		s.drain(s.e)

		s.discard("item")

		s.requireOutcome("DONE", "1", "text")
	})
}

func TestErrorOfAHeldWaitNamesTheMemberButNotItsValue(t *testing.T) {
	type parcel struct {
		Grams int
		At    time.Time
	}
	rewindVariants(t, map[string][2]string{
		"type": {`{"Grams":12.345}`, `cannot be decoded into flow_test.parcel: the member "Grams" is not of type int`},
		"time": {`{"At":"12.345"}`, "cannot be decoded into flow_test.parcel"},
	}, func(t *testing.T, s *rewindSaga, tc [2]string) {
		s.begin(awaitAs[parcel](s, "shipped"))
		s.sendJSON("shipped", tc[0])
		s.drain(s.e)

		s.requireBlocked(tc[1])
		require.NotContains(t, s.describe(s.e, "r").Summary.Outcome, "12.345")
	})
}

func TestSignalFromAfterACancellationPrecedesTheNextRunsTimeout(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		opts := flow.StartOptions{Timeout: time.Hour}
		s.deploy(s.request("load"), waitFor("job"), s.payment("work"))
		_, err := s.w.Start(s.ctx(), "r", 0, opts)
		require.NoError(t, err)
		s.drain(s.e)
		require.NoError(t, s.e.Cancel(s.ctx(), "r"))
		s.replies.Store("load", func() error { s.clock.Advance(2 * time.Hour); return nil })

		_, err = s.w.SignalWithStart(s.ctx(), "r", 0, "job", 0, "", opts)
		require.NoError(t, err)
		s.drain(s.e)

		s.requireOutcome("DONE", "load", "load", "work")
	})
}

func TestCheckReplayIgnoresASignalThatAnExecutingRunHasRead(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		checked := errors.New("not checked")
		s.replies.Store("check", func() error { checked = s.e.CheckReplay(s.ctx(), "r"); return nil })
		waitForText := func(c *flow.Context) error { _, err := flow.WaitForSignal[string](c, "shipped", 0); return err }
		s.begin(awaitParcel, inParallel(waitForText, s.request("check")))

		s.signal("shipped")

		require.NoError(t, checked)
	})
}

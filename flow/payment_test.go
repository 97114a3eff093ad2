package flow_test

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// handWrittenOrder undoes its own payment.
func (s *saga) handWrittenOrder(c *flow.Context) error {
	if err := s.payment("pay")(c); err != nil {
		return err
	}
	if err := awaitParcel(c); err != nil {
		return errors.Join(err, s.payment("pay back")(c))
	}
	return nil
}

func TestPaymentThatADeployHidesIsReported(t *testing.T) {
	t.Parallel()
	for status, changed := range map[string]call{"FAILED": rejectOrder, "DONE": inOrder(), "WAITING": inOrder(awaitParcel, continueAsNew)} {
		for _, isRetrying := range []bool{false, true} {
			t.Run(fmt.Sprint(status, " ", isRetrying), func(t *testing.T) {
				withSaga(t, func(t *testing.T, s *saga) {
					if s.opts.Step.IgnoreCancel = true; isRetrying { // the default does not make "quote" a payment
						s.loseReplies("pay")
					}
					s.begin(s.step("quote"), s.handWrittenOrder)
					s.deploy(changed)
					s.clock.Advance(time.Minute)

					s.signal("shipped")

					s.requireOutcome(status, "quote", "pay")
					require.Equal(t, []string{"pay"}, s.describe(s.e, "r").UnreachedPayments)
					require.Regexp(t, `level=ERROR .*without reaching payments.* steps="\\"pay\\""`, s.log.String())
				})
			})
		}
	}
}

func TestHiddenPaymentIsReportedByARunThatUndoesActions(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withSaga(t, func(t *testing.T, s *saga) {
		s.begin(s.charge("a"), s.handWrittenOrder)
		s.deploy(rejectOrder)
		s.advance(parcelTimeout)
		s.requireOutcome("FAILED", "charge a", "pay", "refund a")
		require.Equal(t, []string{"pay"}, s.describe(s.e, "r").UnreachedPayments)
		require.Equal(t, 1, strings.Count(s.log.String(), "without reaching payments"))

		_, err := s.w.Start(s.ctx(), "r", 0, flow.StartOptions{Rerun: true})
		require.NoError(t, err)
		s.drain(s.e)
		require.Equal(t, []string{"pay"}, s.describe(s.e, "r").UnreachedPayments, "a rerun must not erase the evidence")
	})
}

func TestResumedRunThatReachesItsPaymentIsNoLongerReported(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withSaga(t, func(t *testing.T, s *saga) {
		s.loseReplies("pay")
		s.begin(s.handWrittenOrder)
		s.clock.Advance(time.Minute)
		s.decline("check")
		s.deploy(s.payment("check"), s.handWrittenOrder)
		s.signal("shipped")
		require.NoError(t, s.e.Resume(s.ctx(), "r")) // fails again
		s.drain(s.e)
		require.Equal(t, []string{"pay"}, s.describe(s.e, "r").UnreachedPayments)

		s.replies.Clear()
		require.NoError(t, s.e.Resume(s.ctx(), "r"))
		s.drain(s.e)

		s.requireOutcome("DONE", "pay", "check")
		require.Empty(t, s.describe(s.e, "r").UnreachedPayments)
	})
}

func TestCancelledRunDoesNotPayOnAGuess(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	for _, guessed := range []string{"ship", "quote"} {
		t.Run(guessed, func(t *testing.T) {
			withSaga(t, func(_ *testing.T, s *saga) {
				order, effects := inOrder(s.payment("pay"), s.ifChecked("ship")), []string{"ask"}
				if guessed == "quote" { // the payment is not itself an extra call, but follows one
					order, effects = inOrder(s.ifChecked("quote"), s.payment("pay"), s.payment("ship")), []string{"ask", "quote"}
				}
				s.begin(s.step("ask"), waitFor("approved"), order)
				s.deploy(order)
				s.cancel()
				s.advance(time.Minute)
				s.clock.Advance(time.Minute)
				p := newFreezingProcess(s.fixture) // a crash does not lift the block
				registerProcedure(p.Engine, "w", func(*flow.Context) error { p.freeze(); return nil })
				require.True(s.t, p.drainUntilFrozen(1))
				s.drain(s.newEngine()) // nor does another cause, here an unknown workflow
				s.advance(time.Minute)
				s.advance(time.Minute)
				s.requireBlocked(`would begin the payment "pay"`, effects...)

				s.deploy(s.step("ask"), waitFor("approved"), order)
				s.advance(time.Minute)

				s.requireOutcome("CANCELLED", effects...)
			})
		})
	}
}

func TestBlockedPaymentThatACrashedProcessBeganFinishesOnceTheCallsAreRestored(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withSaga(t, func(t *testing.T, s *saga) {
		order := inOrder(s.payment("pay"), s.ifChecked("ship"))
		s.beginAndFreezeIn("pay", s.step("ask"), order)
		s.deploy(order, rejectOrder)
		s.cancel()
		s.requireBlocked("check that no crashed process has made the payment", "ask", "pay")

		s.deploy(s.step("ask"), order)
		s.advance(time.Minute)

		require.Contains(t, s.checkpoints(s.e, "r"), "step pay: result")
	})
}

func TestRefundAfterAnExtraCallIsNotBlocked(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withSaga(t, func(_ *testing.T, s *saga) {
		s.begin(s.step("removed"), s.handWrittenOrder)
		s.deploy(s.payment("pay"), s.ifChecked("fraud", s.payment("pay back"), rejectOrder), awaitParcel)
		s.cancel()
		s.requireOutcome("FAILED", "removed", "pay", "fraud", "pay back")
	})
}

func TestRefundAfterACancellationIsNoExtraCall(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withSaga(t, func(_ *testing.T, s *saga) {
		s.begin(s.step("removed"), s.handWrittenOrder)
		s.deploy(s.ifChecked("added"), s.handWrittenOrder)
		s.cancel()
		s.requireOutcome("CANCELLED", "removed", "pay", "added", "pay back")
	})
}

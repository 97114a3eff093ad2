package flow_test

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
)

func (s *rewindSaga) supply(payload any, key string) error {
	return s.operator.SupplySignal(s.ctx(), "r", "shipped", payload, key)
}

// beginHeld lets a misspelt signal hold the wait for "shipped" past its deadline.
func (s *rewindSaga) beginHeld(later ...call) {
	s.begin(s.charge("book"), awaitAs[int](s, "shipped"), inOrder(later...))
	s.sendJSON("shippd", "7")
	s.advance(parcelTimeout + time.Hour)
	s.requireBlocked("mongostore signal RUN NAME JSON -timely", "charge book")
}

func TestSuppliedSignalIsReadAheadOfALateOne(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		s.beginHeld(awaitAs[int](s, "shipped"), orIgnoreTimeout(awaitAs[int](s, "returned")), awaitAs[int](s, "shippd"))
		s.sendJSON("shipped", "8")
		s.drain(s.e)

		require.NoError(t, s.supply(1, ""))
		s.requireRefusal(s.supply(1, ""), "may have been supplied already")
		s.drain(s.e)
		s.requireOutcome("WAITING", "charge book", "1", "8")

		s.advance(parcelTimeout) // the misspelt signal holds no later wait, but is still there
		s.requireOutcome("DONE", "charge book", "1", "8", "7")
	})
}

func TestSuppliedSignalReplacesUnreadableOnes(t *testing.T) {
	rewindVariants(t, map[string]time.Duration{"in time": 0, "late": parcelTimeout}, func(t *testing.T, s *rewindSaga, delay time.Duration) {
		s.begin(s.charge("book"), awaitAs[int](s, "shipped"))
		s.sendJSON("shipped", `"seven"`)
		s.sendJSON("shipped", "true")
		s.advance(delay)

		require.NoError(t, s.supply("wrong again", "first"))
		s.drain(s.e)
		s.requireBlocked("cannot be decoded into int", "charge book")
		s.requireRefusal(s.supply(7, "first"), "use another key")
		require.NoError(t, s.supply(7, "second"))
		s.drain(s.e)

		s.requireOutcome("DONE", "charge book", "7")
		require.NoError(t, s.supply(7, "second"), "a repetition")
		require.ErrorIs(t, s.supply(7, "third"), flow.ErrFinished)
		d := s.describe(s.e, "r")
		require.Len(t, d.RejectedSignals, 3)
		require.Zero(t, d.UnreadSignals)
	})
}

func TestSuppliedSignalPrecedesACancellationAndATimeout(t *testing.T) {
	rewindVariants(t, map[string]time.Duration{"Cancel": 0, "Timeout": time.Hour}, func(t *testing.T, s *rewindSaga, timeout time.Duration) {
		s.deploy(s.charge("book"), selectsSignals("returned", "shipped"), func(c *flow.Context) error {
			_, err := flow.WaitForSignal[int](c, "shipped", 0)
			return err
		})
		_, err := s.w.Start(s.ctx(), "r", 0, flow.StartOptions{Timeout: timeout})
		require.NoError(t, err)
		s.drain(s.e)
		s.signal("shippd")
		if timeout == 0 {
			s.cancel()
		}
		s.advance(2 * time.Hour)
		s.requireBlocked("holds the wait", "charge book")

		require.NoError(t, s.supply(7, ""))
		s.drain(s.e)
		s.requireOutcome("DONE", "charge book")
	})
}

func TestSupplyRefusesASignalThatWouldNotEndTheHold(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		s.begin(selectsSignals("reject", "shipped"))
		s.requireRefusal(s.supply(7, ""), "no signal holds a wait")
		s.sendJSON("reject", `"no"`)
		s.drain(s.e)
		s.requireUnchangedBy(func() {
			s.requireRefusal(s.supply(7, ""), `cannot read the signal "reject"`)
			s.requireRefusal(s.operator.SupplySignal(s.ctx(), "r", "other", 7, ""), "does not wait for")
			require.ErrorIs(t, s.operator.SupplySignal(s.ctx(), "r", "", 7, ""), mongostore.ErrInvalid)
			require.ErrorIs(t, s.operator.SupplySignal(s.ctx(), "other", "reject", 7, ""), mongostore.ErrNotFound)
		})
	})
}

func TestSupplyIsRepeatedAfterACrash(t *testing.T) {
	rewindVariants(t, crashPoints, func(t *testing.T, s *rewindSaga, isApplied bool) {
		s.beginHeld(awaitAs[int](s, "shipped"))
		thaw := s.freezeAtTheWrite(isApplied, func(ctx context.Context, e *flow.Engine) error {
			return e.SupplySignal(ctx, "r", "shipped", 1, "key")
		})
		s.drain(s.e)
		s.requireStatus(s.e, "r", map[bool]string{false: "RETRYING", true: "WAITING"}[isApplied])

		require.NoError(t, s.supply(1, "key"))
		require.NoError(t, thaw())
		s.drain(s.e)
		s.requireOutcome("WAITING", "charge book", "1")
	})
}

func TestOnlyOneOfTwoOperatorsSuppliesTheSignal(t *testing.T) {
	rewindVariant(t, func(_ *testing.T, s *rewindSaga) {
		s.beginHeld(awaitAs[int](s, "shipped"))
		s.interleaveOperator(func() { s.expectNoError(s.e.SupplySignal(s.ctx(), "r", "shipped", 1, "first")) })
		s.requireRefusal(s.supply(2, "second"), "may have been supplied already")
		s.drain(s.e)
		s.requireOutcome("WAITING", "charge book", "1")
	})
}

func TestSignalIsSuppliedDuringAnActivation(t *testing.T) {
	rewindVariant(t, func(_ *testing.T, s *rewindSaga) {
		s.beginHeld()
		var hasSupplied atomic.Bool
		s.deploy(func(*flow.Context) error {
			if !hasSupplied.Swap(true) {
				s.expectNoError(s.supply(1, ""))
			}
			return nil
		}, s.charge("book"), awaitAs[int](s, "shipped"))
		s.advance(time.Minute)
		s.requireOutcome("DONE", "charge book", "1")
	})
}

func TestSupplyRefusesAWaitThatAnActivationHasEnded(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		s.beginHeld()
		var err error
		s.deploy(expectSignals("shippd"), s.charge("book"), orIgnoreTimeout(awaitAs[int](s, "shipped")), func(c *flow.Context) error {
			return flow.Do(c, "late", func(context.Context) error { err = s.supply(1, ""); return nil })
		})
		s.advance(time.Minute)
		require.ErrorIs(t, err, mongostore.ErrConflict)
	})
}

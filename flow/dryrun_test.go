package flow_test

import (
	"errors"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
)

func TestDryRunDoesNotOverlapTheFunction(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var mu sync.Mutex
		var steps stepJournal
		e := startCall(f, func(c *flow.Context) error {
			if !mu.TryLock() {
				t.Error("the function was called twice at once")
				return errors.New("locked")
			}
			defer mu.Unlock()
			return steps.order(waitFor("shipped"))(c)
		})
		f.drain(e)

		require.NoError(t, e.Cancel(t.Context(), "run"))
		f.drain(e)

		require.Equal(t, []string{"charge", "refund"}, steps.all())
	})
}

// If the added call returned ErrCancelled, the function would never learn of its charge, and would not refund it.
func TestCancellationAtAnAddedCallDoesNotSkipAHandWrittenRefund(t *testing.T) {
	type code = func(s *rewindSaga, e *flow.Engine) call
	rewindVariants(t, map[string]code{
		"step":   stepsCode("check"),
		"action": stepsCode("charge b"),
		"child":  stepsCode("child c"),
		"sleep":  fixedCode(sleepFor("nap", time.Hour)),
		"wait":   stepsCode("wait approved"),
		"Map":    chargesInMap(1),
		"interruptible step": func(s *rewindSaga, _ *flow.Engine) call {
			return s.request("check", interruptible)
		},
		"branches": inBranches("a", "b"),
	}, func(_ *testing.T, s *rewindSaga, added code) {
		order := inOrder(s.request("pay"), s.orRefund(awaitParcel))
		s.begin(inParallel(waitFor("other"), order))
		e := s.newEngine()
		s.deployOn(e, inParallel(waitFor("other"), inOrder(added(s, e), order)))

		s.cancel()
		s.requireBlocked(missesCall("step pay"), "pay")
		s.requireCheckpoints("step pay")

		e = s.newEngine()
		s.deployOn(e, inParallel(waitFor("other"), ifHasCall("step pay", order, added(s, e), order)))
		s.advance(time.Minute)
		s.requireOutcome("CANCELLED", "pay", "refund")
	})
}

func TestCancelledParentIsBlockedIfAStepHasMovedBehindItsUnfinishedChild(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		work := sleepFor("work", time.Minute)
		e := s.newEngine()
		s.beginOn(e, s.request("pay"), s.child(e, "c", work), s.orRefund(s.step("ship")))
		e = s.newEngine()
		s.deployOn(e, s.child(e, "c", work), s.request("pay"), s.orRefund(s.step("ship")))

		s.cancel()
		s.requireBlocked(missesCall("step pay"), "pay")

		s.clock.RunFor(t, time.Hour, e) // the child finishes, so that the replay reaches the step again
		s.requireOutcome("CANCELLED", "pay", "refund")
	})
}

func TestDeployDuringACompensationDoesNotCutItShort(t *testing.T) {
	rewindVariant(t, func(_ *testing.T, s *rewindSaga) {
		order := inOrder(s.step("charge"), func(c *flow.Context) error {
			return errors.Join(awaitParcel(c), flow.Sleep(c, "before the refund", time.Hour), s.step("refund")(c))
		})
		s.begin(order)
		s.cancel()

		s.deploy(sleepFor("added", time.Minute), order)
		s.advance(time.Hour)
		s.requireBlocked(missesCall("step charge"), "charge")

		s.deploy(order)
		s.advance(time.Minute)
		s.requireOutcome("CANCELLED", "charge", "refund")
	})
}

// The deferred call stops the branch, which ends the panic. The error must still blame the panic, and not an added call.
func TestDryRunReportsAPanicAfterWhichADeferredFunctionMakesACall(t *testing.T) {
	rewindVariant(t, func(_ *testing.T, s *rewindSaga) {
		s.begin(s.step("pay"), awaitParcel)

		s.deploy(s.step("pay"), func(c *flow.Context) error {
			defer func() { _ = s.step("refund")(c) }()
			panic("nil map")
		})
		s.signal("shipped")

		s.requireBlocked("panic at dryrun_test.go", "pay")
	})
}

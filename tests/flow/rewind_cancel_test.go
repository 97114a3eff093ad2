package flow_test

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
)

// blameOfRewind returns the start of the error of a cancelled run that cannot get past obstacle.
func blameOfRewind(from, obstacle string) string {
	return `the run is cancelled, but the rewind to "` + from + `" has put "` + obstacle + `" ahead of the kept call "start pay"` + "\n"
}

func TestCancellationAtAWaitBeforeAnExceptionNamesTheRewind(t *testing.T) {
	type wait struct {
		name     string
		code     call
		isStrict bool
	}
	waitsAnHour := func(c *flow.Context) error { _, err := flow.WaitForSignal[int](c, "ok", time.Hour); return err }
	untilTimeout := func(wait call) call {
		return func(c *flow.Context) error {
			if err := wait(c); !errors.Is(err, flow.ErrTimeout) {
				return err
			}
			return nil
		}
	}
	strictCases(t, map[string]wait{
		"strict":  {"signal ok#1", untilTimeout(waitsAnHour), true},
		"default": {"signal ok#1", untilTimeout(waitsAnHour), false},
		"Select":  {"select s", untilTimeout(selectsSignals("ok")), true},
	}, func(t *testing.T, s *rewindSaga, tc wait) {
		s.opts.Strict = tc.isStrict
		e := s.newEngine()
		s.beginOn(e, tc.code, s.step("tax"), s.child(e, "pay", s.step("pay")), s.orRefund(awaitParcel))
		s.advance(time.Hour)
		s.rewind(tc.name, "start pay")
		s.proceed()

		s.cancel()

		const remedy = "If the run may execute its steps up to that call, send the signal that it waits for."
		s.requireBlocked(blameOfRewind(tc.name, tc.name)+remedy, "tax", "pay")
		s.signal("ok")
		s.advance(time.Minute)
		s.requireOutcome("CANCELLED", "tax", "pay", "tax", "refund")
	})
}

func TestCancellationAtAChildBeforeAnExceptionNamesTheRewind(t *testing.T) {
	strictCases(t, map[string]bool{"strict": true, "default": false}, func(t *testing.T, s *rewindSaga, isStrict bool) {
		s.opts.Strict = isStrict
		e := s.newEngine()
		check := awaitsChild(registerProcedure(e, "check", waitFor("end")), "check")
		s.beginOn(e, s.step("tax"), check, s.child(e, "pay", s.step("pay")), s.orRefund(awaitParcel))
		require.NoError(t, e.Signal(s.ctx(), "check", "end", 0, ""))
		s.drain(e)
		s.rewind("step tax", "start pay")
		s.proceed()

		s.cancel()

		s.requireBlocked(blameOfRewind("step tax", "child check"), "tax", "pay", "tax")
		s.requireBlocked("undo them by hand. Then terminate the run", "tax", "pay", "tax")
		require.NoError(t, e.Terminate(s.ctx(), "r", "refunded by hand"))
		s.requireOutcome("FAILED", "tax", "pay", "tax")
	})
}

func TestCancellationAtAPaymentBeforeAnExceptionNamesTheRewind(t *testing.T) {
	strictVariant(t, func(t *testing.T, s *rewindSaga) {
		tax := 1
		e := s.newEngine()
		pay := s.child(e, "pay", s.step("pay"))
		s.beginOn(e, func(c *flow.Context) error {
			rate, err := flow.Step(c, "tax", func(context.Context) (int, error) { return tax, nil })
			if rate == 1 {
				return errors.Join(err, inOrder(pay, awaitParcel)(c))
			}
			_, err = flow.Step(c, "fee", func(context.Context) (int, error) { return 0, nil }, flow.StepOptions{IgnoreCancel: true})
			return errors.Join(err, errOrderRejected)
		})
		tax = 2
		s.rewind("step tax", "start pay")
		require.NoError(t, e.Cancel(s.ctx(), "r"))

		s.proceed()

		s.requireBlocked(blameOfRewind("step tax", "step fee"), "pay")
		require.NoError(t, e.Terminate(s.ctx(), "r", "refunded by hand"))
		s.requireOutcome("FAILED", "pay")
	})
}

func TestCancellationAfterARewindStillNamesADeployThatHidesOtherCalls(t *testing.T) {
	strictVariant(t, func(t *testing.T, s *rewindSaga) {
		s.opts.Strict = false
		rest := inOrder(s.payment("deposit"), s.step("tax"), s.payment("pay"), s.orRefund(awaitParcel))
		s.begin(rest)
		s.rewind("step tax", "step pay")
		s.deploy(waitFor("ok"), rest)
		s.proceed()

		s.cancel()

		s.requireBlocked(`a deploy has put the wait for signal "ok" ahead of stored results`, "deposit", "tax", "pay")
	})
}

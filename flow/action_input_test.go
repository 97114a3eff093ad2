package flow_test

import (
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
)

func TestRunIsBlockedIfAnActionGetsAnotherInput(t *testing.T) {
	rewindTest(t, func(t *testing.T, s *rewindSaga) {
		s.begin(s.chargeAs("fee", "20"), awaitParcel, s.step("credit 20"))
		s.deploy(s.chargeAs("fee", "25"), awaitParcel, s.step("credit 25"))
		s.startLater()
		s.signal("shipped")
		s.requireBlocked(`workflow "w" passes another input to the stored call "action fee"`+"\n", "charge 20", "charge 25")
		s.requireRemedy(`if old, ok := action.StoredInput(c, "fee"); ok { in = old }`)

		s.deploy(func(c *flow.Context) error {
			price, hasBegun := s.action.Load().StoredInput(c, "fee")
			if !hasBegun {
				price = "25"
			}
			return inOrder(s.chargeAs("fee", price), awaitParcel, s.step("credit "+price))(c)
		})

		s.requireBothRunsFinish("charge 20", "charge 25", "credit 20", "credit 25")
	})
}

func TestInputThatDiffersOnlyInTheRealReplayBlocksTheRun(t *testing.T) {
	rewindVariant(t, func(_ *testing.T, s *rewindSaga) {
		inTurn := func(first, second string) call {
			return inOrder(s.chargeAs("0", first), awaitParcel, s.chargeAs("1", second))
		}
		s.begin(inTurn("a", "b"))

		s.deploy(alternately(inTurn("a", "b"), inTurn("b", "a")))
		s.signal("shipped")

		s.requireBlocked(`passes another input to the stored call "action 0"`, "charge a")
	})
}

func TestActionThatARewindHasKeptMayGetAnotherInput(t *testing.T) {
	rewindVariant(t, func(_ *testing.T, s *rewindSaga) {
		s.begin(s.step("tax"), s.chargeAs("fee", "20"), awaitParcel)
		s.rewind("step tax", "action fee")

		s.deploy(s.step("tax"), s.chargeAs("fee", "25"), awaitParcel)
		s.proceed()
		s.signal("shipped")

		s.requireNoAlert("DONE", "tax", "charge 20", "tax")
	})
}

// passesInput deploys a workflow that passes in to an action, and then waits.
func passesInput[T any](in T) billCode {
	return func(s *rewindSaga, e *flow.Engine) {
		act := flow.RegisterAction(e, "pay", func(context.Context, T) (int, error) { return 0, nil },
			func(context.Context, T, int) error { return nil })
		start(s.fixture, registerFuncAsW(e, func(c *flow.Context) (int, error) {
			_, err := act.Do(c, "pay", in)
			return 0, errors.Join(err, awaitParcel(c))
		}), "r", 0)
	}
}

func TestInputsOfAnActionAreComparedAsValues(t *testing.T) {
	type change struct {
		before, after billCode
		status        string
	}
	type billWithTip struct{ Cents, Tip int }
	cases := map[string]change{}
	for name, tc := range map[string]change{
		"same":            {passesInput(centsBill{1}), passesInput(centsBill{1}), "DONE"},
		"added member":    {passesInput(centsBill{1}), passesInput(billWithTip{1, 2}), "DONE"},
		"another form":    {passesInput(1), passesInput(eitherCents{Cents: 1}), "DONE"},
		"another member":  {passesInput(centsBill{1}), passesInput(billWithTip{2, 0}), "RETRYING"},
		"another element": {passesInput([]int{1}), passesInput([]int{1, 2}), "RETRYING"},
		"another time":    {passesInput(time.Unix(1, 0)), passesInput(time.Unix(2, 0)), "RETRYING"},
	} {
		cases[name] = tc
		cases[name+" encrypted"] = tc
	}
	rewindVariants(t, cases, func(t *testing.T, s *rewindSaga, tc change) {
		cfg := mongostore.Config{Clock: s.clock}
		if strings.HasSuffix(t.Name(), "encrypted") {
			cfg.Codec = newSealingCodec(t, 1)
		}
		for _, code := range []billCode{tc.before, tc.after} {
			s.e = s.engineOn(s.client, cfg, s.opts)
			code(s, s.e)
			s.drain(s.e)
		}

		s.signal("shipped")

		s.requireOutcome(tc.status)
	})
}

func TestStoredInputBlocksTheRunForAnInvalidName(t *testing.T) {
	rewindVariant(t, func(_ *testing.T, s *rewindSaga) {
		s.begin(func(c *flow.Context) error { s.action.Load().StoredInput(c, ""); return nil })
		s.requireBlocked("Action.StoredInput: ")
	})
}

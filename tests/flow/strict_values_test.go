package flow_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
)

// These are three versions of one type.
type (
	centsBill   struct{ Cents int }
	renamedBill struct{ Amount int }
	taggedBill  struct {
		Amount int `json:"cents"`
	}
)

const lostCents = `has the member "Cents", which the type flow_test.renamedBill would lose`

// billCode registers the workflow "w", in which a value of type T is stored in one place. The function reports the value as an effect.
type billCode func(s *rewindSaga, e *flow.Engine)

func billOf[T any]() (bill T) {
	_ = json.Unmarshal([]byte(`{"Cents":4200,"Amount":4200}`), &bill) // each type takes its own member
	return bill
}

func (s *rewindSaga) report(c *flow.Context, bill any, err error) (int, error) {
	if err == nil {
		err = inOrder(awaitParcel, s.step(fmt.Sprint(bill)))(c)
	}
	return 0, err
}

func billAsInput[T any](s *rewindSaga, e *flow.Engine) {
	w := flow.Register(e, "w", func(c *flow.Context, bill T) (int, error) { return s.report(c, bill, nil) })
	start(s.fixture, w, "r", billOf[T]())
}

func billAsResult[T any](s *rewindSaga, e *flow.Engine) {
	start(s.fixture, registerFuncAsW(e, func(c *flow.Context) (int, error) {
		bill, err := flow.Step(c, "bill", func(context.Context) (T, error) { return billOf[T](), nil })
		return s.report(c, bill, err)
	}), "r", 0)
}

func billAsChildResult[T any](s *rewindSaga, e *flow.Engine) {
	child := flow.Register(e, "child", func(*flow.Context, int) (T, error) { return billOf[T](), nil })
	start(s.fixture, registerFuncAsW(e, func(c *flow.Context) (int, error) {
		started, err := flow.StartChild(c, child, "c", 0)
		if err = errors.Join(err, awaitParcel(c)); err != nil {
			return 0, err
		}
		bill, err := started.Wait(c)
		return 0, errors.Join(err, s.step(fmt.Sprint(bill))(c))
	}), "r", 0)
}

func billAsActionInput[T any](s *rewindSaga, e *flow.Engine) {
	charge := flow.RegisterAction(e, "charge", func(context.Context, T) (int, error) { return 0, nil },
		func(ctx context.Context, bill T, _ int) error { return s.serve(ctx, fmt.Sprint(bill)) })
	start(s.fixture, registerFuncAsW(e, func(c *flow.Context) (int, error) {
		_, err := charge.Do(c, "charge", billOf[T]())
		return 0, errors.Join(err, awaitParcel(c), errOrderRejected)
	}), "r", 0)
}

func billAsActionResult[T any](s *rewindSaga, e *flow.Engine) {
	charge := flow.RegisterAction(e, "charge", func(context.Context, int) (T, error) { return billOf[T](), nil },
		func(ctx context.Context, _ int, bill T) error { return s.serve(ctx, fmt.Sprint(bill)) })
	start(s.fixture, registerFuncAsW(e, func(c *flow.Context) (int, error) {
		_, err := charge.Do(c, "charge", 0)
		return 0, errors.Join(err, awaitParcel(c), errOrderRejected)
	}), "r", 0)
}

func registerFuncAsW(e *flow.Engine, fn func(*flow.Context) (int, error)) intWorkflow {
	return flow.Register(e, "w", func(c *flow.Context, _ int) (int, error) { return fn(c) })
}

func (s *rewindSaga) deployBill(code billCode) {
	s.e = s.newEngine()
	code(s, s.e)
	s.drain(s.e)
}

func TestStrictRunIsBlockedIfAStoredValueWouldLoseAMember(t *testing.T) {
	strictCases(t, map[string][3]billCode{
		"input":         {billAsInput[centsBill], billAsInput[renamedBill], billAsInput[taggedBill]},
		"step result":   {billAsResult[centsBill], billAsResult[renamedBill], billAsResult[taggedBill]},
		"child result":  {billAsChildResult[centsBill], billAsChildResult[renamedBill], billAsChildResult[taggedBill]},
		"action input":  {billAsActionInput[centsBill], billAsActionInput[renamedBill], billAsActionInput[taggedBill]},
		"action result": {billAsActionResult[centsBill], billAsActionResult[renamedBill], billAsActionResult[taggedBill]},
	}, func(t *testing.T, s *rewindSaga, code [3]billCode) {
		s.deployBill(code[0])

		s.opts.Strict = false
		s.deployBill(code[1])
		require.ErrorContains(t, s.e.CheckReplay(s.ctx(), "r"), lostCents, "without Strict")

		s.opts.Strict = true
		s.deployBill(code[1])
		s.signal("shipped")
		s.requireBlocked(lostCents)
		require.NotContains(t, s.describe(s.e, "r").Summary.Outcome, "4200")

		s.deployBill(code[2])
		s.advance(time.Minute)
		require.Equal(t, []string{"{4200}"}, s.effects.all())
	})
}

func TestStrictUndoWaitsForItsWholeInput(t *testing.T) {
	strictVariant(t, func(t *testing.T, s *rewindSaga) {
		s.loseReplies("{4200}")
		s.deployBill(billAsActionInput[centsBill])
		s.signal("shipped")
		s.requireActions("charge undoing")
		s.replies.Clear()

		s.deployBill(billAsActionInput[renamedBill])
		require.ErrorContains(t, s.e.CheckReplay(s.ctx(), "r"), lostCents)
		s.advance(time.Minute)
		s.requireBlocked(lostCents, "{4200}")
		s.requireActions("charge undoing")

		s.deployBill(billAsActionInput[taggedBill])
		s.advance(time.Minute)
		s.requireActions("charge undone")
		require.Equal(t, []string{"{4200}", "{4200}"}, s.requests.all())
	})
}

func TestStrictRunWithAnUnknownMemberDoesNotBegin(t *testing.T) {
	strictTest(t, func(t *testing.T, s *rewindSaga) {
		type invoice struct {
			Tax int `json:"tax_cents"`
		}
		s.e = s.newEngine()
		flow.Register(s.e, "w", func(c *flow.Context, in invoice) (int, error) { return 0, s.step(fmt.Sprint(in))(c) })

		start(s.fixture, flow.Register[json.RawMessage, int](s.operator, "w", nil), "r", json.RawMessage(`{"taxCents":190}`))
		s.drain(s.e)

		s.requireBlocked(`the input of workflow "w" has the member "taxCents"`)
	})
}

func TestStrictRunRejectsAResolvedResultWithAnUnknownMember(t *testing.T) {
	strictVariant(t, func(t *testing.T, s *rewindSaga) {
		s.begin(func(c *flow.Context) error {
			bill, err := flow.Step(c, "tax", func(context.Context) (taggedBill, error) { return taggedBill{}, errReplyLost })
			return errors.Join(err, s.step(fmt.Sprint(bill))(c))
		})

		s.resolve("step tax", json.RawMessage(`{"taxCents":190}`), nil)
		s.proceed()
		s.requireBlocked(`rewind the run to "step tax", and resolve it again: its resolved result has the member "taxCents"`)

		s.rewind("step tax")
		s.resolve("step tax", json.RawMessage(`{"cents":190}`), nil)
		s.proceed()
		s.requireOutcome("DONE", "{190}")
	})
}

func TestStrictRunAcceptsASignalWithMoreMembers(t *testing.T) {
	strictVariant(t, func(t *testing.T, s *rewindSaga) {
		s.begin(func(c *flow.Context) error {
			bill, err := flow.WaitForSignal[centsBill](c, "webhook", 0)
			_, err = s.report(c, bill, err)
			return err
		})

		require.NoError(t, s.e.Signal(s.ctx(), "r", "webhook", json.RawMessage(`{"Cents":1,"Other":2}`), ""))
		s.drain(s.e)
		s.signal("shipped")

		s.requireOutcome("DONE", "{1}")
	})
}

func TestStrictChecksTheValuesOfACodecThatDecodesIntoAnInterface(t *testing.T) {
	strictCases(t, map[string]mongostore.Codec{"encrypting": newSealingCodec(t, 1), "gob": gobCodec{}},
		func(t *testing.T, s *rewindSaga, codec mongostore.Codec) {
			type olderBill struct{ Cents, Amount int }
			deploy := func(code billCode) {
				s.e = s.engineOn(s.client, mongostore.Config{Clock: s.clock, Codec: codec}, s.opts)
				code(s, s.e)
				s.drain(s.e)
			}
			deploy(billAsResult[olderBill])
			require.NoError(t, s.e.CheckReplay(s.ctx(), "r"))

			deploy(billAsResult[renamedBill])
			s.signal("shipped")

			if _, isGob := codec.(gobCodec); isGob {
				s.requireOutcome("DONE", "{4200}")
			} else {
				s.requireBlocked(lostCents)
			}
		})
}

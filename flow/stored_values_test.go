package flow_test

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
)

// payOut reads a bill, and has it as an effect after the next wait.
func payOut[T any](s *rewindSaga) call {
	return func(c *flow.Context) error {
		bill, err := flow.WaitForSignal[T](c, "paid", 0)
		_, err = s.report(c, bill, err)
		return err
	}
}

func payOutRequest[T any](s *rewindSaga) call {
	return func(c *flow.Context) error {
		var bill T
		err := flow.Answer(c, "paid", 0, func(in T) bool { bill = in; return true })
		_, err = s.report(c, bill, err)
		return err
	}
}

// storedReadPart returns the field "read" of the checkpoint of the signal "paid".
func (s *rewindSaga) storedReadPart() any {
	var doc bson.M
	filter := bson.M{"_id.run": "r", "_id.name": "signal paid#1"}
	require.NoError(s.t, s.client.Database(s.db).Collection("flow_checkpoints").FindOne(s.ctx(), filter).Decode(&doc))
	return doc["read"]
}

func TestRunIsBlockedIfItWouldLoseAMemberThatItHasRead(t *testing.T) {
	rewindTest(t, func(t *testing.T, s *rewindSaga) {
		s.begin(payOut[centsBill](s))
		s.sendJSON("paid", `{"Cents":4200,"Other":1}`)
		s.drain(s.e)
		require.Equal(t, `{"Cents":4200}`, s.storedReadPart())
		require.NoError(t, s.e.CheckReplay(s.ctx(), "r"))

		s.deploy(payOut[renamedBill](s))
		require.ErrorContains(t, s.e.CheckReplay(s.ctx(), "r"), lostCents)
		s.signal("shipped")
		s.requireBlocked("the checkpoint signal paid#1 " + lostCents)

		s.deploy(payOut[taggedBill](s))
		s.advance(time.Minute)
		s.requireOutcome("DONE", "{4200}")
	})
}

func TestWhatARunHasReadFromARequestIsCheckedAfterARewind(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		s.begin(payOutRequest[centsBill](s), awaitParcel)
		s.storeRequest("paid", centsBill{4200})
		s.signal("shipped")
		require.Equal(t, true, s.storedReadPart(), "the checkpoint has one copy of a payload that was read whole")
		s.rewind("step {4200}")

		s.deploy(payOutRequest[renamedBill](s), awaitParcel)
		s.proceed()

		s.requireBlocked(lostCents, "{4200}")
	})
}

// unencodableBill can only be received.
type unencodableBill struct {
	Cents int
	Stop  func() `json:",omitempty"`
}

func TestSignalWithoutAReadPartIsNotChecked(t *testing.T) {
	rewindVariants(t, map[string]func(*rewindSaga) call{
		"any": payOut[any], "RawMessage": payOut[json.RawMessage], "unencodable": payOut[unencodableBill], "older run": payOut[centsBill],
	}, func(t *testing.T, s *rewindSaga, code func(*rewindSaga) call) {
		s.begin(code(s))
		s.sendJSON("paid", `{"Cents":4200,"Amount":7}`)
		s.drain(s.e)
		if strings.HasSuffix(t.Name(), "older_run") {
			s.removeFromCheckpoints("read")
		}
		require.Nil(t, s.storedReadPart())

		s.deploy(payOut[renamedBill](s))
		s.signal("shipped")
		s.requireNoAlert("DONE", "{7}")
	})
}

// The dry run stops at the repeated step, so only the real replay can check the kept result.
func TestValueThatARewindHasKeptIsChecked(t *testing.T) {
	rewindVariant(t, func(_ *testing.T, s *rewindSaga) {
		s.begin(s.step("tax"), returning(s, "bill", centsBill{4200}), awaitParcel)
		s.rewind("step tax", "step bill")

		s.deploy(s.step("tax"), returning(s, "bill", renamedBill{}), s.step("pay out"), awaitParcel)
		s.proceed()

		s.requireBlocked(lostCents, "tax", "bill", "tax")
	})
}

// namingCodec stores each member under a name that JSON does not know, as a codec with tags of its own does.
type namingCodec struct{}

func (namingCodec) Marshal(v any) ([]byte, error) {
	text, err := json.Marshal(v)
	return bytes.ReplaceAll(text, []byte(`"Cents"`), []byte(`"c"`)), err
}

func (namingCodec) Unmarshal(text []byte, v any) error {
	switch v.(type) {
	case *any, *json.RawMessage:
		return json.Unmarshal(text, v)
	}
	return json.Unmarshal(bytes.ReplaceAll(text, []byte(`"c"`), []byte(`"Cents"`)), v)
}

func TestSignalIsReadByACodecWithItsOwnNames(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		s.beginOn(s.engineOn(s.client, mongostore.Config{Clock: s.clock, Codec: namingCodec{}}, s.opts), awaitAs[centsBill](s, "paid"))

		require.NoError(t, s.e.Signal(s.ctx(), "r", "paid", map[string]int{"Cents": 42, "Other": 1}, ""))
		s.drain(s.e)

		s.requireOutcome("DONE", "{42}")
	})
}

func TestSignalChecksWorkWithACodec(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		codec := newSealingCodec(t, 1)
		deploy := func(calls ...call) {
			s.deployOn(s.engineOn(s.client, mongostore.Config{Clock: s.clock, Codec: codec}, s.opts), calls...)
			s.advance(time.Minute)
		}
		deploy(payOut[renamedBill](s))
		start(s.fixture, s.w, "r", 0)
		require.NoError(t, s.e.Signal(s.ctx(), "r", "paid", centsBill{4200}, ""))
		s.drain(s.e)
		require.Contains(t, s.describe(s.e, "r").RejectedSignals[0].Error, renamedCents)

		deploy(payOut[centsBill](s))
		require.IsType(t, bson.Binary{}, s.storedReadPart())
		require.NotContains(t, fmt.Sprintf("%s", s.storedReadPart()), "Cents")

		deploy(payOut[renamedBill](s))
		s.signal("shipped")
		s.requireBlocked("the checkpoint signal paid#1 " + lostCents)
	})
}

func TestRemovingAFieldThatThePayloadLackedBlocksNoRun(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		type billWithAddress struct {
			Cents   int
			Address struct{ City string }
		}
		s.begin(payOut[billWithAddress](s))
		s.sendJSON("paid", `{"Cents":4200}`)
		s.drain(s.e)

		s.deploy(payOut[centsBill](s))
		s.signal("shipped")

		s.requireNoAlert("DONE", "{4200}")
	})
}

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

func TestRunIsBlockedIfAStoredValueWouldLoseAMember(t *testing.T) {
	rewindVariants(t, map[string][3]billCode{
		"input":         {billAsInput[centsBill], billAsInput[renamedBill], billAsInput[taggedBill]},
		"step result":   {billAsResult[centsBill], billAsResult[renamedBill], billAsResult[taggedBill]},
		"child result":  {billAsChildResult[centsBill], billAsChildResult[renamedBill], billAsChildResult[taggedBill]},
		"action input":  {billAsActionInput[centsBill], billAsActionInput[renamedBill], billAsActionInput[taggedBill]},
		"action result": {billAsActionResult[centsBill], billAsActionResult[renamedBill], billAsActionResult[taggedBill]},
	}, func(t *testing.T, s *rewindSaga, code [3]billCode) {
		s.deployBill(code[0])
		s.deployBill(code[1])
		require.ErrorContains(t, s.e.CheckReplay(s.ctx(), "r"), lostCents)
		s.signal("shipped")
		s.requireBlocked(lostCents)
		require.NotContains(t, s.describe(s.e, "r").Summary.Outcome, "4200")

		s.deployBill(code[2])
		s.advance(time.Minute)
		require.Equal(t, []string{"{4200}"}, s.effects.all())
	})
}

func TestErrorOfARenamedInputOfAnActionLeadsToItsFix(t *testing.T) {
	type bothFields struct{ Cents, Amount int }
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		s.deployBill(billAsActionInput[centsBill])
		s.deployBill(billAsActionInput[renamedBill])
		s.signal("shipped")

		s.requireRemedy("Keep a field with that JSON name", `if old, ok := action.StoredInput(c, name); ok { in = old }`)

		s.deployBill(func(s *rewindSaga, e *flow.Engine) {
			charge := flow.RegisterAction(e, "charge", func(context.Context, bothFields) (int, error) { return 0, nil },
				func(ctx context.Context, bill bothFields, _ int) error {
					return s.serve(ctx, fmt.Sprint(cmp.Or(bill.Cents, bill.Amount)))
				})
			registerFuncAsW(e, func(c *flow.Context) (int, error) {
				in, hasBegun := charge.StoredInput(c, "charge")
				if !hasBegun {
					in = bothFields{Amount: 4200}
				}
				_, err := charge.Do(c, "charge", in)
				return 0, errors.Join(err, awaitParcel(c), errOrderRejected)
			})
		})
		s.advance(time.Minute)
		s.requireOutcome("FAILED", "4200")
	})
}

func TestUndoWaitsForItsWholeInput(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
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

func TestRunWithAnUnknownMemberDoesNotBegin(t *testing.T) {
	rewindTest(t, func(t *testing.T, s *rewindSaga) {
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

func TestRunRejectsAResolvedResultWithAnUnknownMember(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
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

func TestRunAcceptsASignalWithMoreMembers(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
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

func TestValuesOfACodecThatDecodesIntoAnInterfaceAreChecked(t *testing.T) {
	rewindVariants(t, map[string]mongostore.Codec{"encrypting": newSealingCodec(t, 1), "gob": gobCodec{}},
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

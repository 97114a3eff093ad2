package flow_test

import (
	"context"
	"encoding/json"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func requireOtherInput[In, Out any](f *fixture, w *flow.Workflow[In, Out], id string, in In) (message string) {
	f.t.Helper()
	h, err := w.Start(f.ctx(), id, in)
	require.ErrorIs(f.t, err, mongostore.ErrExists)
	require.ErrorContains(f.t, err, "another input")
	require.Nil(f.t, h)
	return err.Error()
}

func TestStartRefusesAnotherInput(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		w := flow.Register[int, int](f.engine(flow.Options{}), "payout", nil)
		start(f, w, "payout-7", 100)

		message := requireOtherInput(f, w, "payout-7", 500)

		require.NotContains(t, message, "100")
		require.NotContains(t, message, "500")
		start(f, w, "payout-7", 100)
	})
}

// bsonValueCodec stores members under other names than JSON does.
type bsonValueCodec struct{}

func (bsonValueCodec) Marshal(v any) ([]byte, error)      { return bson.Marshal(v) }
func (bsonValueCodec) Unmarshal(data []byte, v any) error { return bson.Unmarshal(data, v) }

func TestStartComparesDecodedInputs(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	type oldPayout struct {
		Account int64 `bson:"account_number"`
		Due     time.Time
		Lines   []string
		Shares  map[string]int
	}
	type payout struct {
		Account  int64 `bson:"account_number"`
		Due      time.Time
		Lines    []string
		Shares   map[string]int
		Currency string `bson:"iso_code"`
		Note     string `json:",omitempty" bson:",omitempty"`
	}
	codecs := map[string]mongostore.Codec{"Default": nil, "Encrypting": newSealingCodec(t, 1), "Gob": gobCodec{}, "BSON": bsonValueCodec{}}
	for name, codec := range codecs {
		t.Run(name, func(t *testing.T) {
			onAnyServer(t, func(t *testing.T, f *fixture) {
				deploy := func() *flow.Engine {
					return f.engineOn(f.client, mongostore.Config{Clock: f.clock, Codec: codec}, flow.Options{})
				}
				first := oldPayout{Account: 1<<53 + 1, Due: f.clock.Now(), Shares: map[string]int{"a": 1, "b": 2, "c": 3}}
				old := flow.Register[oldPayout, int](deploy(), "payout", nil)
				start(f, old, "r", first)
				start(f, old, "r", first)
				w := flow.Register[payout, int](deploy(), "payout", nil)
				with := func(change func(*payout)) payout {
					in := payout{Account: first.Account, Due: first.Due, Shares: first.Shares}
					change(&in)
					return in
				}

				start(f, w, "r", with(func(*payout) {}))
				start(f, w, "r", with(func(p *payout) { p.Due = p.Due.In(time.FixedZone("", 3600)) }))
				start(f, w, "r", with(func(p *payout) { p.Lines = []string{} }))
				if name != "Gob" { // gob omits every empty field
					start(f, w, "r", with(func(p *payout) { p.Currency = "EUR" }))
				}
				requireOtherInput(f, w, "r", with(func(p *payout) { p.Account-- }))
				requireOtherInput(f, w, "r", with(func(p *payout) { p.Due = p.Due.Add(time.Second) }))
				requireOtherInput(f, w, "r", with(func(p *payout) { p.Shares = map[string]int{"a": 1, "b": 2, "c": 3, "d": 0} }))
				requireOtherInput(f, w, "r", with(func(p *payout) { p.Note = "urgent" }))
			})
		})
	}
}

func TestStartComparesRawJSONByItsValue(t *testing.T) {
	mongotest.SkipIfShort(t, "is a variant of the ordinary path")
	onAnyServer(t, func(_ *testing.T, f *fixture) {
		w := flow.Register[json.RawMessage, int](f.engine(flow.Options{}), "w", nil)
		start(f, w, "r", json.RawMessage(`{"a":1,"b":2}`))

		start(f, w, "r", json.RawMessage(`{ "b": 2, "a": 1 }`))
		requireOtherInput(f, w, "r", json.RawMessage(`{"a":1,"b":2,"c":3}`))
	})
}

type inputThatPanicsOnANumber struct{}

func (*inputThatPanicsOnANumber) UnmarshalJSON(text []byte) error {
	if text[0] != '{' {
		panic("not an object")
	}
	return nil
}

func TestStartAcceptsAnyInputIfTheStoredOneDoesNotDecode(t *testing.T) {
	mongotest.SkipIfShort(t, "is a variant of the ordinary path")
	onAnyServer(t, func(_ *testing.T, f *fixture) {
		start(f, flow.Register[int, int](f.engine(flow.Options{}), "w", nil), "r", 7)

		start(f, flow.Register[string, int](f.engine(flow.Options{}), "w", nil), "r", "7")
		start(f, flow.Register[inputThatPanicsOnANumber, int](f.engine(flow.Options{}), "w", nil), "r", inputThatPanicsOnANumber{})
	})
}

// registerShortener registers a workflow that continues as new with the input "last", and then returns its signal.
func registerShortener(e *flow.Engine) *flow.Workflow[string, string] {
	return flow.Register(e, "w", func(c *flow.Context, in string) (string, error) {
		if in != "last" {
			return "", flow.ContinueAsNew("last")
		}
		if err := flow.Do(c, "work", func(context.Context) error { return nil }); err != nil {
			return "", err
		}
		return flow.WaitForSignal[string](c, "end", 0)
	})
}

func endShortener(f *fixture, e *flow.Engine) {
	f.t.Helper()
	require.NoError(f.t, e.Signal(f.ctx(), "r", "end", "the result", ""))
	f.drain(e)
	f.requireStatus(e, "r", "DONE")
}

func TestStartComparesWithTheFirstInputOfTheRun(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		w := registerShortener(e)
		for _, first := range []string{"first", "last", "again"} { // with "last", the run does not continue as new
			_, err := w.Start(f.ctx(), "r", first, rerun)
			require.NoError(t, err)
			for _, advance := range []func(){
				func() {},
				func() { f.drain(e) },
				func() { endShortener(f, e) },
				func() { rewindPaused(f, e, "step work") },
				func() { f.drain(e) },
			} {
				advance()

				start(f, w, "r", first)
				requireOtherInput(f, w, "r", "other")
				if first != "last" {
					requireOtherInput(f, w, "r", "last")
				}
			}
		}
	})
}

func TestStartRepeatsIfTheRunLacksItsFirstInput(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	for name, test := range map[string]struct {
		first string
		lacks []string
	}{
		"TooLargeBesideTheResult": {first: strings.Repeat("x", 4<<20-2)},
		"OlderDoneRun":            {"first", []string{"first_input"}},
		"OlderRun":                {"first", []string{"first_input", "first_options"}},
		"OldestRun":               {"first", []string{"first_input", "first_options", "restarts", "started_at"}},
	} {
		t.Run(name, func(t *testing.T) {
			onAnyServer(t, func(t *testing.T, f *fixture) {
				e := f.engine(flow.Options{})
				w := registerShortener(e)
				start(f, w, "r", test.first)
				endShortener(f, e)
				patchSnapshot(f, e, "r", func(fields map[string]any) {
					for _, member := range test.lacks {
						delete(fields, member)
					}
				})
				require.NotContains(t, snapshotFields(f, e, "r"), "first_input")

				start(f, w, "r", test.first)
				rewindPaused(f, e, "step work")
				start(f, w, "r", test.first)
			})
		})
	}
}

func TestStartComparesTheInputOfAChild(t *testing.T) {
	mongotest.SkipIfShort(t, "is a variant of the ordinary path")
	onAnyServer(t, func(_ *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		child := registerShortener(e)
		parent := flow.Register(e, "parent", func(c *flow.Context, in string) (string, error) { return flow.RunChild(c, child, in, in) })
		start(f, parent, "a", "last")
		start(f, parent, "b", "continued")
		f.drain(e)

		start(f, child, "last", "last")
		requireOtherInput(f, child, "last", "other")
		start(f, child, "continued", "continued")
	})
}

func TestStartRefusesAnotherInputInATransaction(t *testing.T) {
	mongotest.SkipIfShort(t, "is a variant of the ordinary path")
	withTransactions(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		w := flow.Register[int, int](e, "payout", nil)
		start(f, w, "before", 100)

		require.NoError(t, inUserTransaction(f, func(ctx context.Context) error {
			for _, id := range []string{"before", "inside", "inside"} {
				_, err := w.Start(ctx, id, 100)
				if err != nil {
					return err
				}
				_, err = w.Start(ctx, id, 500)
				require.ErrorIs(t, err, mongostore.ErrExists)
			}
			return nil
		}))

		f.requireStatus(e, "inside", "RUNNING")
	})
}

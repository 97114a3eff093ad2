package flow_test

import (
	"bytes"
	"context"
	"crypto/aes"
	"crypto/cipher"
	"encoding/gob"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// sealingCodec encrypts JSON with a random nonce, so it never encodes a value the same way twice.
type sealingCodec struct{ aead cipher.AEAD }

func newSealingCodec(t *testing.T, key byte) sealingCodec {
	block, err := aes.NewCipher(bytes.Repeat([]byte{key}, 16))
	require.NoError(t, err)
	aead, err := cipher.NewGCMWithRandomNonce(block)
	require.NoError(t, err)
	return sealingCodec{aead}
}

func (c sealingCodec) Marshal(v any) ([]byte, error) {
	plain, err := json.Marshal(v)
	return c.aead.Seal(nil, nil, plain, nil), err
}

// Unmarshal overwrites data, as a codec may.
func (c sealingCodec) Unmarshal(data []byte, v any) error {
	defer clear(data)
	plain, err := c.aead.Open(nil, nil, data, nil)
	if err != nil {
		return err
	}
	return json.Unmarshal(plain, v)
}

type gobCodec struct{}

func (gobCodec) Marshal(v any) ([]byte, error) {
	var buf bytes.Buffer
	err := gob.NewEncoder(&buf).Encode(v)
	return buf.Bytes(), err
}

func (gobCodec) Unmarshal(data []byte, v any) error {
	return gob.NewDecoder(bytes.NewReader(data)).Decode(v)
}

// verbatimCodec stores a []byte as it is, so a test controls the encoded size.
type verbatimCodec struct{}

func (verbatimCodec) Marshal(v any) ([]byte, error)      { return v.([]byte), nil }
func (verbatimCodec) Unmarshal(data []byte, v any) error { *v.(*[]byte) = data; return nil }

func verbatimEngine(f *fixture) *flow.Engine { return engineWithCodec(f, verbatimCodec{}) }

func engineWithCodec(f *fixture, codec mongostore.Codec) *flow.Engine {
	return f.engineOn(f.client, mongostore.Config{Clock: f.clock, Codec: codec}, flow.Options{})
}

// rawDatabaseContents returns the bytes of all documents in the database.
func rawDatabaseContents(f *fixture) string {
	f.t.Helper()
	db := f.client.Database(f.db)
	names, err := db.ListCollectionNames(f.ctx(), bson.D{})
	require.NoError(f.t, err)
	var all strings.Builder
	for _, name := range names {
		cursor, err := db.Collection(name).Find(f.ctx(), bson.D{})
		require.NoError(f.t, err)
		for cursor.Next(f.ctx()) {
			all.Write(cursor.Current)
		}
		require.NoError(f.t, cursor.Err())
	}
	return all.String()
}

func TestEncryptingCodecLeavesNoPayloadReadable(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := engineWithCodec(f, newSealingCodec(t, 1))
		child := flow.Register(e, "child", func(_ *flow.Context, in string) (string, error) { return in + " child", nil })
		run := start(f, flow.Register(e, "job", func(c *flow.Context, in string) (string, error) {
			if in == "top secret" {
				return "", flow.ContinueAsNew(in + " continued")
			}
			text, _ := flow.Step(c, "plain name", func(context.Context) (string, error) { return in + " step", nil })
			text, _ = flow.RunChild(c, child, "child", text)
			_ = flow.Sleep(c, "pause", time.Hour)
			item, err := flow.WaitForSignal[string](c, "item", 0)
			return text + ", " + item, err
		}), "run", "top secret")
		sendItems(f, e, "top secret signal")

		contents := rawDatabaseContents(f)
		for range 2 {
			f.drain(e)
			contents += rawDatabaseContents(f)
			f.clock.Advance(time.Hour)
		}

		require.Equal(t, "top secret continued step child, top secret signal", result(f, run))
		require.Contains(t, contents, "step plain name")
		for _, form := range []string{"top secret", "dG9wIHNlY3Jl", "b3Agc2VjcmV0", "cCBzZWNy"} { // base64 at each offset
			require.NotContains(t, contents, form)
		}
		var stepResult string
		cp := f.describe(e, "run").Checkpoints[0]
		require.NoError(t, cp.Decode(new(string)))
		require.NoError(t, cp.Decode(&stepResult), "a second time")
		require.Equal(t, "top secret continued step", stepResult)
	})
}

func TestEngineWithoutKeyBlocksRunButCanControlIt(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		fn := func(c *flow.Context) ([]string, error) { return collectSignals(c, 2) }
		e := engineWithCodec(f, newSealingCodec(t, 1))
		run := start(f, registerFunc(e, fn), "run", 0)
		wrongKey, noCodec := engineWithCodec(f, newSealingCodec(t, 2)), f.engine(flow.Options{})
		for _, other := range []*flow.Engine{wrongKey, noCodec} {
			registerFunc(other, fn)
			f.drain(other)
			requireBlockedBy(f, other, "run", "the input cannot be decoded")
			require.NoError(t, other.Resume(t.Context(), "run"))
		}

		require.NoError(t, noCodec.Signal(t.Context(), "run", "item", json.RawMessage(`"from a tool"`), ""))
		require.NoError(t, noCodec.Cancel(t.Context(), "run"))
		f.drain(e)
		require.Equal(t, []string{"from a tool", flow.ErrCancelled.Error()}, result(f, run))
	})
}

func TestCodecNeedNotProduceJSON(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		type values map[[2]int]complex128 // JSON has neither such keys nor such values
		e := engineWithCodec(f, gobCodec{})
		run := start(f, flow.Register(e, "job", func(c *flow.Context, in values) (values, error) {
			new(stepLog).do(c, "without value")
			in[[2]int{0, 1}], _ = flow.Step(c, "step", func(context.Context) (complex128, error) { return 2i, nil })
			signal, err := flow.WaitForSignal[complex128](c, "item", 0)
			in[[2]int{0, 2}] = signal
			return in, err
		}), "run", values{{0, 0}: 1i})
		f.drain(e)
		requireInvalidField(t, e.Signal(t.Context(), "run", "item", nil, ""), "payload")
		require.NoError(t, e.Signal(t.Context(), "run", "item", 3i, ""))
		f.drain(e)

		require.Equal(t, values{{0, 0}: 1i, {0, 1}: 2i, {0, 2}: 3i}, result(f, run))
	})
}

// Retrying would repeat the effect of a step that has succeeded, without end.
func TestStepResultOnWhichCodecPanicsBlocksRun(t *testing.T) {
	onAnyServer(t, func(_ *testing.T, f *fixture) {
		e := engineWithCodec(f, gobCodec{})
		start(f, registerFunc(e, func(c *flow.Context) (int, error) {
			_, err := flow.Step(c, "find", func(context.Context) (*string, error) { return nil, nil }) // gob panics on a nil pointer
			return 0, err
		}), "run", 0)
		f.drain(e)

		requireBlockedBy(f, e, "run", "cannot be encoded: panic")
	})
}

func TestValueThatEncodesToNoBytesIsStillValue(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := verbatimEngine(f)
		run := start(f, flow.Register(e, "job", func(c *flow.Context, in []byte) ([]byte, error) {
			_, _ = flow.Step(c, "step", func(context.Context) ([]byte, error) { return in, nil })
			_, _ = flow.WaitForSignal[[]byte](c, "item", 0)
			return nil, flow.Sleep(c, "replay", time.Hour)
		}), "run", nil)
		require.NoError(t, e.Signal(t.Context(), "run", "item", []byte(nil), ""))
		f.clock.RunFor(t, time.Hour, e)

		f.requireStatus(e, "run", "DONE")
		require.Empty(t, result(f, run))
	})
}

func TestJSONPayloadsKeepEveryDigitAndCharacter(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		raw := json.RawMessage(`{"$set":{"a.b":18446744073709551617},"text":"<\u0000\ud83d\ude00é","n":1.10,"n":1e999}`)
		e := f.engine(flow.Options{})
		run := start(f, flow.Register(e, "job", func(c *flow.Context, in json.RawMessage) (json.RawMessage, error) {
			out, err := flow.Step(c, "step", func(context.Context) (json.RawMessage, error) { return in, nil })
			return out, errors.Join(err, flow.Sleep(c, "replay", time.Hour))
		}), "run", raw)
		f.clock.RunFor(t, time.Hour, e)

		require.Equal(t, string(raw), string(result(f, run)))
	})
}

// An error would make the function compensate for a step that has succeeded.
func TestNilRawMessageIsStoredAsNull(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, run := startFunc(f, func(c *flow.Context) (json.RawMessage, error) {
			return flow.Step(c, "empty body", func(context.Context) (json.RawMessage, error) { return nil, nil })
		})
		f.drain(e)

		require.Equal(t, "null", string(result(f, run)))
	})
}

func TestContinueAsNewWithWrongInputIsFixedByADeployWithAnyCodec(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withTransactions(t, func(t *testing.T, f *fixture) {
		deploy := func(next any) (*flow.Engine, *flow.Workflow[int, int]) {
			e := f.engineOn(f.client, mongostore.Config{Clock: f.clock, Codec: gobCodec{}}, flow.Options{})
			return e, flow.Register(e, "w", func(_ *flow.Context, n int) (int, error) {
				if n == 1 {
					return 0, flow.ContinueAsNew(next)
				}
				return n, nil
			})
		}
		e, w := deploy("2")
		start(f, w, "r", 1)
		f.drain(e)
		f.requireStatus(e, "r", "RETRYING")
		e, _ = deploy(2)
		f.clock.RunFor(t, time.Minute, e)
		f.requireStatus(e, "r", "DONE")
	})
}

// Go 1.26 stores the field as Price, and Go 1.27 as €.
// displayedBill has a marshaler with a pointer receiver, and no unmarshaler.
type displayedBill struct{ Cents int }

func (b *displayedBill) MarshalJSON() ([]byte, error) {
	return json.Marshal(map[string]int{"amount": b.Cents})
}

// An older value can lack the form of its marshaler, and can have half of a surrogate pair.
func TestRunContinuesWithAValueThatIsNowRefused(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		type input struct {
			Bill displayedBill
			Note json.RawMessage
		}
		e := f.engine(flow.Options{})
		w := flow.Register(e, "job", func(_ *flow.Context, in input) (int, error) { return in.Bill.Cents, nil })
		_, err := w.Start(f.ctx(), "run", input{Bill: displayedBill{4200}})
		requireInvalidField(t, err, "in.Bill")
		start(f, w, "run", input{})
		patchSnapshot(f, e, "run", func(snapshot map[string]any) {
			snapshot["input"] = map[string]any{"json": `{"Bill":{"Cents":4200},"Note":"\ud800"}`}
		})

		f.drain(e)

		require.Equal(t, 4200, result(f, w.Handle("run")))
	})
}

type renamedByGo127 struct {
	Price int `json:"€"`
}

// storePrices waits until a later deploy replaces it with addPrices. It stores an input and a step's result in the given form.
func storePrices(c *flow.Context, stored json.RawMessage) (int, error) {
	if _, err := flow.Step(c, "quote", func(context.Context) (json.RawMessage, error) { return stored, nil }); err != nil {
		return 0, err
	}
	return flow.WaitForSignal[int](c, "tip", time.Hour)
}

func addPrices(c *flow.Context, in renamedByGo127) (int, error) {
	quote, err := flow.Step(c, "quote", func(context.Context) (renamedByGo127, error) { return renamedByGo127{}, nil })
	if err != nil {
		return 0, err
	}
	tip, err := flow.WaitForSignal[renamedByGo127](c, "tip", time.Hour)
	return in.Price + quote.Price + tip.Price, err
}

func TestRunContinuesInEveryGoVersion(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		before, after := f.engine(flow.Options{}), f.engine(flow.Options{})
		stores, adds := flow.Register(before, "job", storePrices), flow.Register(after, "job", addPrices)
		for _, name := range []string{"Price", "€"} {
			stored := json.RawMessage(`{"` + name + `":5}`)
			start(f, stores, name, stored)
			f.drain(before)
			require.NoError(t, before.Signal(f.ctx(), name, "tip", stored, ""))

			f.drain(after)

			require.Equal(t, 15, result(f, adds.Handle(name)))
		}
	})
}

const (
	snowflakeID = int64(1790000000000000123)
	// JSON has the same digits for these two, although their values differ.
	floatLikeID = int64(1234567890123456800)
	idLikeFloat = 1.2345678901234567e18
)

func TestBigIntegersAreKeptInEveryKindOfValue(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		type values = map[string]any
		sent := values{
			"id": snowflakeID, "float-like id": floatLikeID, "float": 2.345678901234568e18, "small": 7.0, "limit": float64(1 << 53),
			"nested": []any{values{"min": int64(math.MinInt64)}, uint64(math.MaxUint64), json.Number("123456789012345678901234567890")},
		}
		seen := map[string]values{}
		e := f.engine(flow.Options{})
		child := flow.Register(e, "child", func(_ *flow.Context, in values) (values, error) { return in, nil })
		run := start(f, flow.Register(e, "job", func(c *flow.Context, in values) (values, error) {
			if seen["input"] == nil {
				seen["input"] = in
				return nil, flow.ContinueAsNew(sent)
			}
			seen["next input"] = in
			seen["step"], _ = flow.Step(c, "step", func(context.Context) (values, error) { return sent, nil })
			seen["signal"], _ = flow.WaitForSignal[values](c, "item", 0)
			seen["child"], _ = flow.RunChild(c, child, "child", sent)
			return sent, nil
		}), "run", sent)
		require.NoError(t, e.Signal(f.ctx(), "run", "item", sent, ""))
		f.drain(e)

		seen["result"] = result(f, run)
		var decoded values
		require.NoError(t, f.describe(e, "run").Checkpoints[0].Decode(&decoded))
		seen["checkpoint"] = decoded
		require.Len(t, seen, 7)
		for kind, got := range seen {
			require.Equal(t, sent, got, kind)
		}
	})
}

func TestTypedAndRawIntegersAreKeptWhenReceivedAsAny(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		payloads := []any{floatLikeID, json.RawMessage("\t1234567890123456800"), struct{ ID int64 }{floatLikeID}, idLikeFloat}
		e, run := startFunc(f, func(c *flow.Context) (types []string, _ error) {
			for range payloads {
				v, _ := flow.WaitForSignal[any](c, "item", 0)
				types = append(types, fmt.Sprintf("%T %v", v, v))
			}
			return types, nil
		})
		for _, payload := range payloads {
			require.NoError(t, e.Signal(f.ctx(), "run", "item", payload, ""))
		}
		f.drain(e)

		require.Equal(t, []string{
			"int64 1234567890123456800", "int64 1234567890123456800", "map[string]interface {} map[ID:1234567890123456800]",
			"float64 1.2345678901234568e+18",
		}, result(f, run))
	})
}

func TestNumbersStoredWithoutMarksKeepTheirType(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		run := start(f, flow.Register(e, "job", func(_ *flow.Context, in []any) ([]any, error) { return in, nil }), "run", nil)
		patchSnapshot(f, e, "run", func(fields map[string]any) {
			fields["input"] = map[string]any{"json": "[1234567890123456800,1790000000000000123]"}
		})
		f.drain(e)

		require.Equal(t, []any{idLikeFloat, snowflakeID}, result(f, run))
	})
}

func TestIntegerThatCodecRoundsIsRejected(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := engineWithCodec(f, newSealingCodec(t, 1))
		w := flow.Register(e, "job", func(c *flow.Context, _ any) (any, error) {
			v := map[string]any{"ids": []any{1, snowflakeID}}
			if c.RunID() == "step" {
				return flow.Step(c, "step", func(context.Context) (any, error) { return v, nil })
			}
			return v, nil
		})
		for _, id := range []int64{snowflakeID, floatLikeID} {
			v := map[string]any{"ids": []any{1, id}}
			_, err := w.Start(f.ctx(), "run", v)
			requireInvalidField(t, err, "in.ids[1]")
			err = e.Signal(f.ctx(), "run", "item", v, "")
			requireInvalidField(t, err, "payload.ids[1]")
		}
		start(f, w, "run", any([]any{idLikeFloat, int64(1 << 60)})) // a float64 holds both exactly
		start(f, w, "step", nil)
		require.NoError(t, e.Signal(f.ctx(), "run", "typed", snowflakeID, ""))
		f.drain(e)

		for _, id := range []string{"run", "step"} {
			require.NotContains(t, requireBlockedBy(f, e, id, ".ids[1]").Error, "1790000", "the error is stored unencrypted")
		}
	})
}

// selfDecodingFields decodes its numbers with plain encoding/json.
type selfDecodingFields struct{ fields map[string]any }

func (s selfDecodingFields) MarshalJSON() ([]byte, error) { return json.Marshal(s.fields) }
func (s *selfDecodingFields) UnmarshalJSON(text []byte) error {
	return json.Unmarshal(text, &s.fields)
}

func TestIntegerThatUnmarshalJSONRoundsIsRejected(t *testing.T) {
	withTransactions(t, func(t *testing.T, f *fixture) {
		w := flow.Register[selfDecodingFields, int](f.engine(flow.Options{}), "job", nil)

		_, err := w.Start(f.ctx(), "run", selfDecodingFields{map[string]any{"id": snowflakeID}})
		requireInvalidField(t, err, "in.id")
		start(f, w, "run", selfDecodingFields{map[string]any{"amount": idLikeFloat}})
	})
}

type panicsWhenDecoded struct{}

func (*panicsWhenDecoded) UnmarshalJSON([]byte) error { panic("not implemented") }

func TestStepResultThatCannotBeDecodedBlocksRun(t *testing.T) {
	onAnyServer(t, func(_ *testing.T, f *fixture) {
		requireEachBugBlocks(f, map[string]blockingBug{
			"interface": {"result: cannot be decoded", func(c *flow.Context) {
				_, _ = flow.Step(c, "a", func(context.Context) (fmt.Stringer, error) { return time.Second, nil })
			}},
			"panic": {"result: cannot be decoded", func(c *flow.Context) {
				_, _ = flow.Step(c, "a", func(context.Context) (panicsWhenDecoded, error) { return panicsWhenDecoded{}, nil })
			}},
		})
	})
}

func TestRunResultThatCannotBeDecodedBlocksRun(t *testing.T) {
	onAnyServer(t, func(_ *testing.T, f *fixture) {
		type report struct{ Cause error }
		e, _ := startFunc(f, func(*flow.Context) (report, error) { return report{errors.New("late")}, nil })
		f.drain(e)

		requireBlockedBy(f, e, "run", "result.Cause")
	})
}

package flow_test

import (
	"bytes"
	"context"
	"crypto/aes"
	"crypto/cipher"
	"encoding/gob"
	"encoding/json"
	"errors"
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
func TestStepResultOnWhichCodecPanicsIsFinalError(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := engineWithCodec(f, gobCodec{})
		start(f, registerFunc(e, func(c *flow.Context) (int, error) {
			_, err := flow.Step(c, "find", func(context.Context) (*string, error) { return nil, nil }) // gob panics on a nil pointer
			return 0, err
		}), "run", 0)
		f.drain(e)

		requireOnlyCheckpoint(f, e, "error", 1)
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
		raw := json.RawMessage(`{"$set":{"a.b":18446744073709551617},"text":"<\u0000\ud800é","n":1.10,"n":1e999}`)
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

package flow_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
)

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

func TestNumbersStoredByEarlierReleaseKeepTheirType(t *testing.T) {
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
		var stepErr error
		w := flow.Register(e, "job", func(c *flow.Context, _ any) (any, error) {
			v := map[string]any{"ids": []any{1, snowflakeID}}
			_, stepErr = flow.Step(c, "step", func(context.Context) (any, error) { return v, nil })
			return v, nil
		})
		for _, id := range []int64{snowflakeID, floatLikeID} {
			v := map[string]any{"ids": []any{1, id}}
			_, err := w.Start(f.ctx(), "run", v)
			requireInvalidField(t, err, "in")
			require.ErrorContains(t, err, ".ids[1]")
			err = e.Signal(f.ctx(), "run", "item", v, "")
			requireInvalidField(t, err, "payload")
			require.ErrorContains(t, err, ".ids[1]")
		}
		run := start(f, w, "run", any([]any{idLikeFloat, int64(1 << 60)})) // a float64 holds both exactly
		require.NoError(t, e.Signal(f.ctx(), "run", "typed", snowflakeID, ""))
		f.drain(e)

		require.ErrorAs(t, stepErr, new(*flow.StepError))
		require.ErrorContains(t, stepErr, ".ids[1]")
		message := requireRunFailed(f, e, run)
		require.Contains(t, message, ".ids[1]")
		require.NotContains(t, message, "1790000", "the error is stored unencrypted")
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
		requireInvalidField(t, err, "in")
		require.ErrorContains(t, err, ".id")
		start(f, w, "run", selfDecodingFields{map[string]any{"amount": idLikeFloat}})
	})
}

type panicsWhenDecoded struct{}

func (*panicsWhenDecoded) UnmarshalJSON([]byte) error { panic("not implemented") }

func TestStepResultThatCannotBeDecodedIsFinalError(t *testing.T) {
	withTransactions(t, func(t *testing.T, f *fixture) {
		account := newTxAccount(f)
		var errs [3]error
		e, _ := startFunc(f, func(c *flow.Context) (int, error) {
			_, errs[0] = flow.Step(c, "interface", func(context.Context) (fmt.Stringer, error) { return time.Second, nil })
			_, errs[1] = flow.Step(c, "panic", func(context.Context) (panicsWhenDecoded, error) { return panicsWhenDecoded{}, nil })
			_, errs[2] = flow.Transaction(c, "book", func(ctx context.Context) (fmt.Stringer, error) { return time.Second, account.add(ctx, 5) })
			return 0, nil
		})
		f.drain(e)

		f.requireStatus(e, "run", "DONE")
		for _, err := range errs {
			var failure *flow.StepError
			require.ErrorAs(t, err, &failure)
			require.Equal(t, 1, failure.Attempts)
			require.Contains(t, failure.Message, "result: cannot be decoded")
		}
		account.requireBalance(0)
	})
}

func TestRunResultThatCannotBeDecodedFailsRun(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		type report struct{ Cause error }
		e, run := startFunc(f, func(*flow.Context) (report, error) { return report{errors.New("late")}, nil })
		f.drain(e)

		require.Contains(t, requireRunFailed(f, e, run), "report.Cause")
	})
}

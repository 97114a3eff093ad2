package flow_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// requireRunFailed returns the message of a run that is FAILED.
func requireRunFailed[Out any](f *fixture, e *flow.Engine, run *flow.Handle[Out]) string {
	f.t.Helper()
	f.requireStatus(e, "run", "FAILED")
	_, err := run.Result(f.ctx())
	var failure *flow.WorkflowError
	require.ErrorAs(f.t, err, &failure)
	return failure.Message
}

func TestStepReturnsDecodedValueOnFirstExecutionAndOnReplay(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		type quote struct {
			Amount any
			Cached string `json:"-"`
		}
		var seen []quote
		e, _ := startFunc(f, func(c *flow.Context) (int, error) {
			q, _ := flow.Step(c, "quote", func(context.Context) (quote, error) { return quote{Amount: 7, Cached: "yes"}, nil })
			seen = append(seen, q)
			return 0, flow.Sleep(c, "pause", time.Hour)
		})
		f.clock.RunUntilIdle(t, e)

		require.Equal(t, []quote{{Amount: 7.0}, {Amount: 7.0}}, seen)
	})
}

func TestStepReturnsOnlyErrorTextOnFirstExecutionAndOnReplay(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		causes := []struct {
			err     error
			message string
		}{
			{errors.New("declined"), "declined"},
			{errors.New(""), ""},
			{errors.New("a\x00b\xff"), "a\uFFFDb\uFFFD"},
			{errors.New(strings.Repeat("x", 1<<16)), strings.Repeat("x", 4096) + "..."},
			{flow.ErrCancelled, flow.ErrCancelled.Error()},
			{flow.ErrTimeout, flow.ErrTimeout.Error()},
		}
		seen := make([][]error, len(causes))
		e, run := startFunc(f, func(c *flow.Context) (sum int, _ error) {
			for i, cause := range causes {
				n, err := flow.Step(c, strconv.Itoa(i), func(context.Context) (int, error) { return 1, cause.err }, flow.StepOptions{MaxAttempts: 1})
				seen[i], sum = append(seen[i], err), sum+n
			}
			return sum, flow.Sleep(c, "pause", time.Hour)
		})
		f.clock.RunUntilIdle(t, e)

		require.Zero(t, result(f, run), "a failed step has no value")
		for i, cause := range causes {
			want := &flow.StepError{Step: strconv.Itoa(i), Message: cause.message, Attempts: 1}
			require.Equal(t, []error{want, want}, seen[i])
			require.NotErrorIs(t, seen[i][0], cause.err)
		}
	})
}

func TestErrorOfFunctionFailsRun(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, run := startFunc(f, func(*flow.Context) (int, error) { return 7, errors.New("out of\x00stock") })
		f.drain(e)

		out, err := run.Result(f.ctx())
		require.Equal(t, &flow.WorkflowError{RunID: "run", Workflow: "job", Message: "out of\uFFFDstock"}, err)
		require.EqualError(t, err, "flow: run \"run\" of workflow \"job\" failed: out of\uFFFDstock")
		require.Zero(t, out)
	})
}

func TestSuspensionIsNotAnErrorAndRunsDeferredFunctions(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var executed stepLog
		e, run := startFunc(f, func(c *flow.Context) (string, error) {
			defer func() { executed = append(executed, fmt.Sprint("deferred, recovered ", recover())) }()
			parcel, err := flow.WaitForSignal[string](c, "shipped", time.Hour)
			if err != nil {
				executed.do(c, "refund")
			}
			return parcel, err
		})
		f.drain(e)
		f.requireStatus(e, "run", "WAITING")
		require.NoError(t, e.Signal(t.Context(), "run", "shipped", "parcel", ""))
		f.drain(e)

		require.Equal(t, "parcel", result(f, run))
		require.Equal(t, stepLog{"deferred, recovered <nil>", "deferred, recovered <nil>"}, executed)
	})
}

func TestFunctionHasNoEffectAfterSuspension(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var executed stepLog
		deferred := map[string]func(*flow.Context, *error){
			"step":   func(c *flow.Context, _ *error) { executed.do(c, "refund"); executed = append(executed, "went on") },
			"label":  func(c *flow.Context, _ *error) { c.SetLabel("state", "refunded") },
			"return": func(_ *flow.Context, err *error) { *err = errors.New("too late") },
			"panic":  func(*flow.Context, *error) { panic("too late") },
		}
		e := f.engine(flow.Options{})
		w := registerFunc(e, func(c *flow.Context) (_ int, err error) {
			defer deferred[c.RunID()](c, &err)
			return flow.WaitForSignal[int](c, "shipped", 0)
		})
		for id := range deferred {
			start(f, w, id, 0)
		}
		f.drain(e)

		require.Empty(t, executed)
		for id := range deferred {
			f.requireStatus(e, id, "WAITING")
			require.Empty(t, f.checkpoints(e, id))
			require.Empty(t, f.describe(e, id).Summary.Labels())
		}
	})
}

func TestDatabaseErrorIsNeverReturnedByCall(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		validateCheckpoints := func(validator bson.M) {
			command := bson.D{{Key: "collMod", Value: "flow_checkpoints"}, {Key: "validator", Value: validator}}
			require.NoError(t, f.client.Database(f.db).RunCommand(f.ctx(), command).Err())
		}
		var returned []error
		e, _ := startFunc(f, func(c *flow.Context) (int, error) {
			returned = append(returned, flow.Do(c, "charge", func(context.Context) error { return nil }, flow.StepOptions{MaxAttempts: 1}))
			return 0, nil
		})
		validateCheckpoints(bson.M{"kind": "none is valid"})
		f.drain(e)
		f.requireStatus(e, "run", "RUNNING")
		require.Empty(t, returned)

		validateCheckpoints(bson.M{})
		f.clock.RunUntilIdle(t, e)
		f.requireStatus(e, "run", "DONE")
		require.Equal(t, []error{nil}, returned)
	})
}

func TestStepResultThatCannotBeEncodedIsFinalError(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		values := []any{math.NaN(), make(chan int), json.RawMessage("{")}
		var errs []error
		e, _ := startFunc(f, func(c *flow.Context) (int, error) {
			for i, v := range values {
				_, err := flow.Step(c, strconv.Itoa(i), func(context.Context) (any, error) { return v, nil })
				errs = append(errs, err)
			}
			return 0, nil
		})
		f.drain(e)

		f.requireStatus(e, "run", "DONE")
		for i := range values {
			var failure *flow.StepError
			require.ErrorAs(t, errs[i], &failure)
			require.Equal(t, 1, failure.Attempts)
			require.Contains(t, failure.Message, "result")
		}
	})
}

func TestRunResultThatCannotBeEncodedFailsRun(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, run := startFunc(f, func(*flow.Context) (float64, error) { return math.Inf(1), nil })
		f.drain(e)

		require.Contains(t, requireRunFailed(f, e, run), "result")
	})
}

func TestRunResultThatDoesNotFitDocumentFailsRun(t *testing.T) {
	mongotest.SkipIfShort(t, "stores a document of almost 16 MiB")
	withTransactions(t, func(t *testing.T, f *fixture) {
		e := f.engineOn(f.client, mongostore.Config{Clock: f.clock, Codec: verbatimCodec{}}, flow.Options{})
		run := start(f, flow.Register(e, "job", func(*flow.Context, []byte) ([]byte, error) { return make([]byte, 256<<10), nil }), "run", nil)
		padding := bson.M{"$set": bson.M{"padding": make([]byte, 16<<20-200<<10)}}
		_, err := f.client.Database(f.db).Collection("flow_executions").UpdateByID(f.ctx(), "run", padding)
		require.NoError(t, err)
		f.drain(e)

		require.Contains(t, requireRunFailed(f, e, run), "too large")
	})
}

func TestResultThatDoesNotDecodeIsDamaged(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var executed stepLog
		e, _ := startFunc(f, func(c *flow.Context) (string, error) {
			executed.do(c, "without value")
			return flow.Step(c, "text", func(context.Context) (string, error) { return "seven", nil })
		})
		f.drain(e)

		_, err := flow.Register[int, int](f.engine(flow.Options{}), "job", nil).Handle("run").Result(f.ctx())
		require.ErrorIs(t, err, mongostore.ErrDamaged)
		checkpoints := f.describe(e, "run").Checkpoints
		require.ErrorIs(t, checkpoints[0].Decode(new(any)), mongostore.ErrDamaged)
		require.ErrorIs(t, checkpoints[1].Decode(new(int)), mongostore.ErrDamaged)
	})
}

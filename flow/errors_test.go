package flow_test

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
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

		require.Equal(t, slices.Repeat([]quote{{Amount: 7.0}}, 3), seen, "the first execution, the dry run and the replay")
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
			require.Equal(t, []error{want, want, want}, seen[i], "the first execution, the dry run and the replay")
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
		require.Equal(t, slices.Repeat(stepLog{"deferred, recovered <nil>"}, 3), executed, "two replays and a dry run")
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
			return 0, flow.Parallel(c, func(c *flow.Context) error { // a branch holds no result, so its step waits for the insert
				returned = append(returned, flow.Do(c, "charge", func(context.Context) error { return nil }, flow.StepOptions{MaxAttempts: 1}))
				return nil
			})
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

func TestRunResultThatCannotBeEncodedBlocksRun(t *testing.T) {
	onAnyServer(t, func(_ *testing.T, f *fixture) {
		e, _ := startFunc(f, func(*flow.Context) (float64, error) { return math.Inf(1), nil })
		f.drain(e)

		requireBlockedBy(f, e, "run", "result cannot be stored")
	})
}

func TestRunResultThatDoesNotFitDocumentBlocksRun(t *testing.T) {
	mongotest.SkipIfShort(t, "stores a document of almost 16 MiB")
	withTransactions(t, func(t *testing.T, f *fixture) {
		e := f.engineOn(f.client, mongostore.Config{Clock: f.clock, Codec: verbatimCodec{}}, flow.Options{})
		start(f, flow.Register(e, "job", func(*flow.Context, []byte) ([]byte, error) { return make([]byte, 256<<10), nil }), "run", nil)
		padding := bson.M{"$set": bson.M{"padding": make([]byte, 16<<20-200<<10)}}
		_, err := f.client.Database(f.db).Collection("flow_executions").UpdateByID(f.ctx(), "run", padding)
		require.NoError(t, err)
		f.drain(e)

		requireBlockedBy(f, e, "run", "too large")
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

const errDeclined, errExpired = flow.Code("declined"), flow.Code("expired")

func failForGood(c *flow.Context, name string, err error) error {
	return flow.Do(c, name, func(context.Context) error { return mongostore.Permanent(err) })
}

func codeOf(err error) (code flow.Code) {
	errors.As(err, &code)
	return code
}

func failureOf(f *fixture, h *flow.Handle[int]) *flow.WorkflowError {
	f.t.Helper()
	_, err := h.Result(f.ctx())
	var failure *flow.WorkflowError
	require.ErrorAs(f.t, err, &failure)
	return failure
}

func TestCodeSurvivesAChildAReplayAndAnUndo(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var undone stepJournal
		deploy := func() (*flow.Engine, *flow.Workflow[int, int]) {
			e := f.engine(flow.Options{})
			action := func(name string, err error) *flow.Action[int, int] {
				return flow.RegisterAction(e, name, func(context.Context, int) (int, error) { return 0, err },
					func(context.Context, int, int) error { undone.add(name); return nil })
			}
			reserve, charge := action("reserve", nil), action("charge", mongostore.Permanent(fmt.Errorf("card 7: %w", errDeclined)))
			child := registerProcedure(e, "pay", func(c *flow.Context) error {
				_, _ = reserve.Do(c, "reserve", 0)
				_, err := charge.Do(c, "charge", 0)
				return errors.Join(err, flow.Sleep(c, "replay", time.Hour))
			})
			return e, registerProcedure(e, "order", func(c *flow.Context) error {
				_, err := flow.RunChild(c, child, "child", 0)
				return err
			})
		}
		first, _ := deploy()
		second, order := deploy()
		h := start(f, order, "r", 0)
		f.drain(first)
		f.clock.RunUntilIdle(t, second)

		failure := failureOf(f, h)
		require.ErrorIs(t, failure, errDeclined)
		require.NotErrorIs(t, failure, errExpired)
		require.Equal(t, `flow: step "child" failed: flow: step "charge" failed: card 7: declined`, failure.Message)
		require.Equal(t, `[flow code "declined"] `+failure.Message, f.describe(second, "r").Summary.Outcome)
		require.Equal(t, []string{"reserve"}, undone.all(), "a declined charge is not refunded")
	})
}

func TestCodeLeavesARunResumable(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, outcomes := f.engine(flow.Options{}), []error{mongostore.Permanent(errDeclined), mongostore.Permanent(errExpired), nil}
		child := registerProcedure(e, "pay", func(c *flow.Context) error {
			return flow.Do(c, "charge", func(context.Context) error { return outcomes[0] })
		})
		h := start(f, registerProcedure(e, "order", func(c *flow.Context) error {
			_, err := flow.RunChild(c, child, "child", 0)
			return err
		}), "r", 0)
		for _, want := range []flow.Code{errDeclined, errExpired} {
			f.drain(e)
			require.Equal(t, want, codeOf(failureOf(f, h)))
			outcomes = outcomes[1:]
			require.NoError(t, e.Resume(f.ctx(), "r"))
		}
		f.drain(e)
		f.requireStatus(e, "r", "DONE")
	})
}

func TestCodeAndTextAreStoredExactly(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	odd, lookalike := flow.Code("a\"] \\\n\x00\xff"), errors.New(`[flow code "declined"] no`)
	longest := flow.Code(strings.Repeat("\x00", 256))
	for name, tc := range map[string]struct {
		err  error
		code flow.Code
		text string
	}{
		"First":          {errors.Join(errExpired, errDeclined), errExpired, "expired\ndeclined"},
		"Odd":            {odd, odd, "a\"] \\\n\uFFFD\uFFFD"},
		"Longest":        {fmt.Errorf("%s%.0w", strings.Repeat("x", 5000), longest), longest, "xxx"},
		"Empty":          {fmt.Errorf("a%w", flow.Code("")), "", "a"},
		"Lookalike":      {lookalike, "", lookalike.Error()},
		"CodedLookalike": {fmt.Errorf("%w%.0w", lookalike, errExpired), errExpired, lookalike.Error()},
		"Unfinished":     {errors.New(`[flow code "a`), "", `[flow code "a`},
	} {
		t.Run(name, func(t *testing.T) {
			onAnyServer(t, func(t *testing.T, f *fixture) {
				e := f.engine(flow.Options{})
				var failed *flow.StepError
				h := start(f, registerProcedure(e, "w", func(c *flow.Context) error {
					errors.As(failForGood(c, "a", tc.err), &failed)
					return tc.err
				}), "r", 0)
				f.drain(e)

				failure := failureOf(f, h)
				require.Equal(t, []flow.Code{tc.code, tc.code}, []flow.Code{codeOf(failed), codeOf(failure)})
				require.Equal(t, failed.Message, failure.Message)
				require.True(t, strings.HasPrefix(failed.Message, tc.text), failed.Message)
			})
		})
	}
}

func TestCodeIsNotForgedByTheReasonForTerminate(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		const reason = `[flow code "declined"] no`
		e := f.engine(flow.Options{})
		h := start(f, flow.Register[int, int](e, "w", nil), "r", 0)
		require.NoError(t, e.Terminate(f.ctx(), "r", reason))
		require.Equal(t, &flow.WorkflowError{RunID: "r", Workflow: "w", Message: reason}, failureOf(f, h))
	})
}

func TestCodeSurvivesRetriesATransactionAnInterceptorAndATimeout(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withTransactions(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{Interceptor: func(ctx context.Context, _ flow.StepInfo, next func(context.Context) error) error {
			_ = next(ctx)
			return errors.New("redacted")
		}})
		var failed *flow.StepError
		child := registerProcedure(e, "pay", func(c *flow.Context) error {
			_, err := flow.Transaction(c, "a", func(context.Context) (int, error) { return 0, errDeclined }, flow.StepOptions{MaxAttempts: 2})
			errors.As(err, &failed)
			return errors.Join(err, flow.Sleep(c, "long", 2*time.Hour))
		})
		h := start(f, registerProcedure(e, "order", func(c *flow.Context) error {
			started, err := flow.StartChild(c, child, "child", 0, flow.StartOptions{Timeout: time.Hour})
			if err == nil {
				_, err = started.Wait(c)
			}
			return err
		}), "r", 0)
		f.clock.RunUntilIdle(t, e)

		require.Equal(t, 2, failed.Attempts)
		require.Equal(t, errDeclined, codeOf(failureOf(f, h)))
		require.Contains(t, failureOf(f, h).Message, `failed: timed out: flow: step "a" failed: redacted`)
	})
}

func TestCodeThatIsTooLongIsReportedAndRepeatsNoStep(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, long := f.engine(flow.Options{}), flow.Code(strings.Repeat("x", 257))
		inStep := start(f, registerProcedure(e, "a", func(c *flow.Context) error { return failForGood(c, "a", long) }), "a", 0)
		inRun := start(f, registerProcedure(e, "b", func(*flow.Context) error { return long }), "b", 0)
		h := start(f, registerOneStep(e, func(context.Context) error { return long }), "step", 0)
		f.drain(e)
		for _, failure := range []*flow.WorkflowError{failureOf(f, inStep), failureOf(f, inRun)} {
			require.Empty(t, codeOf(failure))
			require.Regexp(t, "Code: must have at most 256 bytes, got 257.*xxx$", failure.Message)
		}

		_, err := e.Store().Pause(f.ctx(), "step")
		require.NoError(t, err)
		requireInvalidField(t, e.ResolveStep(f.ctx(), "step", f.describe(e, "step").Pending[0].Name, nil, long), "Code")
		require.NoError(t, e.ResolveStep(f.ctx(), "step", f.describe(e, "step").Pending[0].Name, nil, errDeclined))
		_, err = e.Store().Resume(f.ctx(), "step")
		require.NoError(t, err)
		f.drain(e)
		require.ErrorIs(t, failureOf(f, h), errDeclined)
	})
}

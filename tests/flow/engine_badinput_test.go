package flow_test

import (
	"context"
	"encoding/json"
	"fmt"
	"math"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

var invalidNames = []string{"", "a\x00b", "\xff", strings.Repeat("x", 1025)}

func requireInvalidField(t *testing.T, err error, field string) {
	t.Helper()
	var invalid *mongostore.ValidationError
	require.ErrorAs(t, err, &invalid, "field %s", field)
	require.ErrorIs(t, err, mongostore.ErrInvalid)
	require.Equal(t, field, invalid.Field, invalid.Reason)
}

// silentEngine returns an engine that fails the test if it sends a command.
func silentEngine(f *fixture, cfg mongostore.Config) *flow.Engine {
	var commands mongotest.Commands
	client := f.server.Client(f.t, options.Client().SetMonitor(commands.Monitor()))
	f.t.Cleanup(func() { require.Empty(f.t, commands.Names()) })
	return f.engineOn(client, cfg, flow.Options{})
}

// callsByRunID returns the calls that need an existing run, by name.
func callsByRunID(e *flow.Engine, w *flow.Workflow[int, int]) map[string]func(ctx context.Context, id string) error {
	return map[string]func(context.Context, string) error{
		"Cancel": e.Cancel, "Resume": e.Resume, "Delete": e.Delete,
		"Terminate": func(ctx context.Context, id string) error { return e.Terminate(ctx, id, "reason") },
		"Signal":    func(ctx context.Context, id string) error { return e.Signal(ctx, id, "name", 1, "") },
		"Ask":       func(ctx context.Context, id string) error { return e.Ask(ctx, id, "name", 1, "key", nil) },
		"State":     func(ctx context.Context, id string) error { _, err := e.State(ctx, id, nil); return err },
		"Describe":  func(ctx context.Context, id string) error { _, err := e.Describe(ctx, id); return err },
		"Result":    func(ctx context.Context, id string) error { _, err := w.Handle(id).Result(ctx); return err },
	}
}

func TestNewRejectsInvalidOptions(t *testing.T) {
	withTransactions(t, func(t *testing.T, f *fixture) {
		store, err := mongostore.New(f.client, mongostore.Config{Database: f.db})
		require.NoError(t, err)
		for field, all := range map[string][]flow.Options{
			"Options.Queue":       {{Queue: "a_b"}, {Queue: "a.b"}, {Queue: "é"}, {Queue: "a\n"}, {Queue: strings.Repeat("q", 255)}},
			"Options.Workers":     {{Workers: -1}, {Workers: 10_001}},
			"Options.LeaseFor":    {{LeaseFor: -1}, {LeaseFor: 100*time.Millisecond - 1}, {LeaseFor: math.MaxInt64}},
			"Options.PollEvery":   {{PollEvery: -1}},
			"Options.StopTimeout": {{StopTimeout: -1}},
		} {
			for _, opts := range all {
				e, err := flow.New(store, opts)
				requireInvalidField(t, err, field)
				require.Nil(t, e)
			}
		}

		e, err := flow.New(store, flow.Options{Queue: "Mail2", Workers: 10_000, LeaseFor: 100 * time.Millisecond, Retention: math.MaxInt64})
		require.NoError(t, err)
		for _, store := range []*mongostore.Store{nil, e.Store()} {
			_, err = flow.New(store, flow.Options{})
			requireInvalidField(t, err, "store")
		}
	})
}

func TestInvalidRunIDIsRejectedBeforeAnyCommand(t *testing.T) {
	withTransactions(t, func(t *testing.T, f *fixture) {
		e := silentEngine(f, mongostore.Config{})
		w := flow.Register[int, int](e, "job", nil)
		calls := callsByRunID(e, w)
		calls["Start"] = func(ctx context.Context, id string) error { _, err := w.Start(ctx, id, 0); return err }
		for name, call := range calls {
			t.Run(name, func(t *testing.T) {
				for _, id := range invalidNames {
					requireInvalidField(t, call(f.ctx(), id), "id")
				}
			})
		}
	})
}

func TestMissingRunIsNotFoundAndNotCreated(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		for name, call := range callsByRunID(e, flow.Register[int, int](e, "job", nil)) {
			require.ErrorIs(t, call(f.ctx(), "missing"), mongostore.ErrNotFound, name)
		}
		require.NotContains(t, rawDatabaseContents(f), "missing")
	})
}

func TestInvalidArgumentsOfStartAndSignalAreRejectedBeforeAnyCommand(t *testing.T) {
	withTransactions(t, func(t *testing.T, f *fixture) {
		e, ctx := silentEngine(f, mongostore.Config{}), f.ctx()
		w := flow.Register[any, int](e, "job", nil)
		tryStart := func(in any, opts ...flow.StartOptions) error { _, err := w.Start(ctx, "run", in, opts...); return err }

		for _, name := range invalidNames {
			requireInvalidField(t, e.Signal(ctx, "run", name, 1, ""), "name")
		}
		for _, key := range invalidNames[1:] {
			requireInvalidField(t, e.Signal(ctx, "run", "name", 1, key), "key")
		}
		for _, value := range []any{math.NaN(), func() {}, json.RawMessage("{"), json.RawMessage("\"\xff\"")} {
			requireInvalidField(t, e.Signal(ctx, "run", "name", value, ""), "payload")
			requireInvalidField(t, tryStart(value), "in")
		}
		requireInvalidField(t, tryStart(1, flow.StartOptions{}, flow.StartOptions{}), "opts")
		requireInvalidField(t, tryStart(1, flow.StartOptions{Labels: numberedLabels(65)}), "StartOptions.Labels")
		requireInvalidField(t, tryStart(1, flow.StartOptions{Labels: map[string]string{"k": "\x00"}}), `StartOptions.Labels["k"]`)
		_, err := flow.Register[fmt.Stringer, int](e, "cannot be decoded", nil).Start(ctx, "run", time.Second)
		requireInvalidField(t, err, "in")
	})
}

func TestOversizedInputAndSignalAreRejectedBeforeAnyCommand(t *testing.T) {
	withTransactions(t, func(t *testing.T, f *fixture) {
		e := silentEngine(f, mongostore.Config{Codec: verbatimCodec{}})

		_, err := flow.Register[[]byte, int](e, "job", nil).Start(f.ctx(), "run", make([]byte, 4<<20+1))
		requireInvalidField(t, err, "in")
		require.ErrorIs(t, err, mongostore.ErrTooLarge)

		err = e.Signal(f.ctx(), "run", "name", make([]byte, 1<<20+1), "")
		requireInvalidField(t, err, "payload")
		require.ErrorIs(t, err, mongostore.ErrTooLarge)
	})
}

func TestOversizedResultFailsStepAndRunWithoutRetry(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := verbatimEngine(f)
		run := start(f, flow.Register(e, "job", func(c *flow.Context, _ []byte) ([]byte, error) {
			_, _ = flow.Step(c, "large", func(context.Context) ([]byte, error) { return make([]byte, 15<<20+1), nil })
			return make([]byte, 4<<20+1), nil
		}), "run", nil)
		f.drain(e)

		require.Contains(t, requireOnlyCheckpoint(f, e, "error", 1).Error, "the limit is 15728640")
		require.Contains(t, requireRunFailed(f, e, run), "the limit is 4194304")
	})
}

func TestValuesOfMaximumSizeAreStored(t *testing.T) {
	mongotest.SkipIfShort(t, "stores documents of 15 MiB")
	withTransactions(t, func(t *testing.T, f *fixture) {
		e, longest := f.engineOn(f.client, mongostore.Config{Clock: f.clock, Codec: verbatimCodec{}}, flow.Options{}), strings.Repeat("x", 1024)
		run := start(f, flow.Register(e, "job", func(c *flow.Context, in []byte) ([]byte, error) {
			_, err := flow.Step(c, longest, func(context.Context) ([]byte, error) { return make([]byte, 15<<20), nil })
			return in, err
		}), longest, make([]byte, 4<<20))
		f.drain(e)

		require.Equal(t, 4<<20, len(result(f, run))) //nolint:testifylint // Len would print the value
	})
}

func TestCallsOtherThanStartSignalAndDescribeRejectTransaction(t *testing.T) {
	withTransactions(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		w := flow.Register[int, int](e, "job", nil)
		start(f, w, "run", 0)
		before := f.describe(e, "run").Summary.Version
		calls := callsByRunID(e, w)
		require.NoError(t, inUserTransaction(f, func(ctx context.Context) error {
			for _, name := range []string{"Cancel", "Resume", "Delete", "Terminate", "Result", "Ask"} {
				requireInvalidField(t, calls[name](ctx, "run"), "ctx")
			}
			_, drainErr := e.Drain(ctx)
			for _, err := range []error{drainErr, e.Run(ctx), e.Setup(ctx), e.Shard(ctx)} {
				requireInvalidField(t, err, "ctx")
			}
			return calls["Describe"](ctx, "run")
		}))

		require.Equal(t, before, f.describe(e, "run").Summary.Version)
	})
}

func TestInvalidArgumentInWorkflowBlocksRun(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		child := flow.Register[float64, int](f.engine(flow.Options{}), "child", nil)
		foreign := flow.Register[int, int](f.engineOn(f.client, mongostore.Config{Prefix: "other_"}, flow.Options{}), "child", nil)
		nothing, each := failTimes(0), func(*flow.Context, int, int) error { return nil }
		bugs := map[string]blockingBug{
			"Do, empty name":     {"invalid name:", func(c *flow.Context) { _ = flow.Do(c, "", nothing) }},
			"Do, long name":      {"invalid name:", func(c *flow.Context) { _ = flow.Do(c, invalidNames[3], nothing) }},
			"Do, nil":            {"invalid fn:", func(c *flow.Context) { _ = flow.Do(c, "x", nil) }},
			"Do, two options":    {"invalid opts:", func(c *flow.Context) { _ = flow.Do(c, "x", nothing, flow.StepOptions{}, flow.StepOptions{}) }},
			"Step, nil":          {"invalid fn:", func(c *flow.Context) { _, _ = flow.Step[int](c, "x", nil) }},
			"Transaction, nil":   {"invalid fn:", func(c *flow.Context) { _, _ = flow.Transaction[int](c, "x", nil) }},
			"WaitForSignal, NUL": {"invalid name:", func(c *flow.Context) { _, _ = flow.WaitForSignal[int](c, "\x00", 0) }},
			"Sleep, not UTF-8":   {"invalid name:", func(c *flow.Context) { _ = flow.Sleep(c, "\xff", 0) }},
			"SleepUntil, too far": {"invalid t:", func(c *flow.Context) {
				_ = flow.SleepUntil(c, "x", time.Date(10000, 1, 1, 0, 0, 0, 0, time.UTC))
			}},
			"Parallel, nil":   {"invalid branches[0]:", func(c *flow.Context) { _ = flow.Parallel(c, nil) }},
			"ForEach, limit":  {"invalid limit:", func(c *flow.Context) { _ = flow.ForEach(c, []int{1}, 0, each) }},
			"ForEach, nil":    {"invalid fn:", func(c *flow.Context) { _ = flow.ForEach(c, []int{1}, 1, nil) }},
			"RunChild, id":    {"invalid id:", func(c *flow.Context) { _, _ = flow.RunChild(c, child, "", 0) }},
			"RunChild, input": {"invalid in:", func(c *flow.Context) { _, _ = flow.RunChild(c, child, "x", math.NaN()) }},
			"RunChild, nil":   {"invalid w:", func(c *flow.Context) { _, _ = flow.RunChild[int, int](c, nil, "x", 0) }},
			"RunChild, store": {"invalid w:", func(c *flow.Context) { _, _ = flow.RunChild(c, foreign, "x", 0) }},
		}
		e := requireEachBugBlocks(f, bugs)

		for id := range bugs {
			require.Empty(t, f.checkpoints(e, id), id)
		}
	})
}

func TestRegisterPanicsForInvalidOrTakenName(t *testing.T) {
	withTransactions(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		flow.Register[int, int](e, "job", nil)

		require.PanicsWithValue(t, `flow: Register: the name "job" is taken`, func() { flow.Register[string, string](e, "job", nil) })
		for _, name := range invalidNames {
			require.Panics(t, func() { flow.Register[int, int](e, name, nil) })
		}
	})
}

func TestRunningEngineRejectsRegisterRunAndDrain(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, run := startFunc(f, funcOfOneStep(failTimes(0)))
		stop := f.run(e)
		result(f, run)

		require.PanicsWithValue(t, `flow: Register: cannot add "late" while the engine runs`, func() { flow.Register[int, int](e, "late", nil) })
		requireInvalidField(t, e.Run(f.ctx()), "Engine")
		_, err := e.Drain(f.ctx())
		requireInvalidField(t, err, "Engine")

		stop()
		require.NotPanics(t, func() { flow.Register[int, int](e, "late", nil) })
		f.drain(e)
	})
}

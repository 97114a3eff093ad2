package flow_test

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/event"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func inputOfPeriod[T any](f *fixture, e *flow.Engine, number int) (input T) {
	f.t.Helper()
	require.NoError(f.t, f.describePeriod(e, number).DecodeInput(&input), "period %d", number)
	return input
}

// registerCountdown registers a workflow that makes the calls in each period, and continues as new until its input has one letter.
func registerCountdown(e *flow.Engine, calls ...call) *flow.Workflow[string, int] {
	return flow.Register(e, "countdown", func(c *flow.Context, in string) (int, error) {
		if err := inOrder(calls...)(c); err != nil || len(in) == 1 {
			return 0, err
		}
		return 0, flow.ContinueAsNew(in[1:])
	})
}

// withAndWithoutCheckpoints covers both places of an input: a checkpoint, and a document of its own.
func withAndWithoutCheckpoints(t *testing.T, test func(t *testing.T, f *fixture, calls ...call)) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	emit := func(c *flow.Context) error {
		return flow.Do(c, "emit", func(ctx context.Context) error { return flow.Emit(ctx, "item") })
	}
	for name, calls := range map[string][]call{"WithCheckpoints": {emit, new(stepJournal).step("work")}, "WithoutCheckpoints": nil} {
		t.Run(name, func(t *testing.T) { withTransactions(t, func(t *testing.T, f *fixture) { test(t, f, calls...) }) })
	}
}

func TestContinueAsNewKeepsThePeriodsInput(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		s := subscribe(f, f.engine(flow.Options{KeepPeriods: 1}), time.Second)

		s.endMonths(1)

		require.Equal(t, 1, inputOfPeriod[int](f, s.e, 1))
		require.Equal(t, 2, inputOfPeriod[int](f, s.e, 2))
		require.ErrorIs(t, f.describePeriod(s.e, 1).DecodeInput(new(string)), mongostore.ErrDamaged)
	})
}

func TestRerunKeepsThePeriodsInput(t *testing.T) {
	withAndWithoutCheckpoints(t, func(t *testing.T, f *fixture, calls ...call) {
		worker := f.engine(flow.Options{KeepPeriods: 10})
		caller := f.engine(flow.Options{})
		registerCountdown(worker, calls...)
		w := registerCountdown(caller)
		rerunWith := func(ctx context.Context, in string) error { _, err := w.Start(ctx, "r", in, rerun); return err }
		signalWith := func(ctx context.Context, in string) error {
			_, err := w.SignalWithStart(ctx, "r", in, "go", 0, "")
			return err
		}
		inputs := []string{"a"}
		start(f, w, "r", "a")
		for _, end := range []func(context.Context, string) error{rerunWith, signalWith} {
			for _, isInTransaction := range []bool{false, true} {
				f.drain(worker)
				next := fmt.Sprint(len(inputs))
				if isInTransaction {
					require.NoError(t, inUserTransaction(f, func(ctx context.Context) error { return end(ctx, next) }))
				} else {
					require.NoError(t, end(f.ctx(), next))
				}
				inputs = append(inputs, next)
			}
		}

		for i, input := range inputs {
			require.Equal(t, input, inputOfPeriod[string](f, caller, i+1))
		}
		require.Len(t, f.describePeriod(caller, 1).Checkpoints, len(calls))
	})
}

func TestAbortedRerunLeavesThePeriodAsItWas(t *testing.T) {
	withAndWithoutCheckpoints(t, func(t *testing.T, f *fixture, calls ...call) {
		e := f.engine(flow.Options{KeepPeriods: 1, Strict: true})
		w := registerCountdown(e, calls...)
		start(f, w, "r", "a")
		f.drain(e)
		before := f.describe(e, "r")

		require.ErrorIs(t, inUserTransaction(f, func(ctx context.Context) error {
			_, err := w.Start(ctx, "r", "b", rerun)
			require.NoError(t, err)
			return errOrderRejected
		}), errOrderRejected)

		require.Equal(t, before, f.describe(e, "r"))
		_, err := w.Start(f.ctx(), "r", "c", rerun)
		require.NoError(t, err)
		require.Equal(t, "a", inputOfPeriod[string](f, e, 1))
	})
}

func TestStartOverKeepsThePeriodsInput(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{KeepPeriods: 5})
		w := registerCountdown(e, waitFor("item"))
		for range 4 { // each period reads one
			_, err := w.SignalWithStart(f.ctx(), "r", "ab", "item", "x", "")
			require.NoError(t, err)
		}

		f.drain(e)

		require.Equal(t, "Rerun", f.describe(e, "r").EndedPeriods[1].EndedBy)
		for i, input := range []string{"ab", "b", "ab", "b"} {
			require.Equal(t, input, inputOfPeriod[string](f, e, i+1))
		}
	})
}

func TestRewindKeepsThePeriodsInput(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		s := subscribe(f, f.engine(flow.Options{KeepPeriods: 2}), time.Second)

		rewindPaused(f, f.engine(flow.Options{}), "step invoice")
		f.drain(s.e)
		s.endMonths(1)

		for i, month := range []int{1, 1, 2} {
			require.Equal(t, month, inputOfPeriod[int](f, s.e, i+1))
		}
	})
}

func TestPeriodDoesNotEndBeforeItsInputIsStored(t *testing.T) {
	withAndWithoutCheckpoints(t, func(t *testing.T, f *fixture, calls ...call) {
		opts := flow.Options{KeepPeriods: 2}
		e := f.engine(opts)
		start(f, registerCountdown(e, calls...), "r", "ab")
		crashing, proxy := engineBehindProxy(f, opts)
		w := registerCountdown(crashing, calls...)
		proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
			if strings.Contains(m.Request.String(), "period_input") {
				return mongotest.Reject(unauthorizedCode)
			}
			return mongotest.Pass
		})

		_, _ = crashing.Drain(f.ctx())
		require.Equal(t, 1, f.describe(e, "r").Period)
		f.clock.Advance(time.Minute)
		f.drain(e)
		_, err := w.Start(f.ctx(), "r", "c", rerun)

		require.Error(t, err)
		require.Equal(t, 2, f.describe(e, "r").Period)
		require.Equal(t, "ab", inputOfPeriod[string](f, e, 1))
	})
}

func TestPeriodsInputIsWrittenOnceDespiteConflicts(t *testing.T) {
	mongotest.SkipIfShort(t, "is a variant of the ordinary path")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var writes atomic.Int64
		sender := f.engine(flow.Options{})
		client := clientWithCommandHook(f, "update flow_checkpoints", func() {
			if writes.Add(1) < 3 {
				f.expectNoError(sender.Signal(f.ctx(), "r", "other", 0, ""))
			}
		})
		e := f.engineOn(client, mongostore.Config{Clock: f.clock}, flow.Options{KeepPeriods: 1})
		start(f, registerCountdown(e, new(stepJournal).step("work")), "r", "ab")

		f.drain(e)

		require.EqualValues(t, 1, writes.Load())
		require.Equal(t, "ab", inputOfPeriod[string](f, e, 1))
	})
}

func TestPeriodsInputIsDeletedWithItsPeriod(t *testing.T) {
	withAndWithoutCheckpoints(t, func(t *testing.T, f *fixture, calls ...call) {
		e := f.engine(flow.Options{KeepPeriods: 1, Retention: time.Hour})
		w := registerCountdown(e, calls...)
		countInputs := func() int { return len(dumpDatabase(f).search("period_input")) }
		passRetention := func() error {
			f.clock.Advance(fullScanInterval)
			_, err := e.Drain(f.ctx())
			return err
		}
		for name, remove := range map[string]func() error{
			"Erase": func() error { return e.Erase(f.ctx(), "r") }, "Delete": func() error { return e.Delete(f.ctx(), "r") },
			"retention": passRetention,
			"orphan scan": func() error {
				_, err := f.client.Database(f.db).Collection("flow_executions").DeleteOne(f.ctx(), bson.M{"_id": "r"})
				require.NoError(t, err)
				return passRetention()
			},
		} {
			start(f, w, "r", "abcd")
			f.drain(e)
			require.Equal(t, 1, countInputs(), "the dropped periods have left an input")

			require.NoError(t, remove(), name)

			require.Zero(t, countInputs(), name)
		}
	})
}

func TestPeriodsInputOutlivesTheScan(t *testing.T) {
	withAndWithoutCheckpoints(t, func(t *testing.T, f *fixture, calls ...call) {
		e := f.engine(flow.Options{KeepPeriods: 1, Retention: time.Hour})
		w := registerCountdown(e, calls...)
		start(f, w, "r", "a")
		f.drain(e)
		_, err := w.Start(f.ctx(), "r", "b", flow.StartOptions{Rerun: true, At: f.clock.Now().Add(2 * fullScanInterval)})
		require.NoError(t, err)

		f.clock.Advance(fullScanInterval)
		f.drain(e)

		require.Equal(t, "a", inputOfPeriod[string](f, e, 1))
	})
}

func TestPeriodsInputIsEncodedByTheCodec(t *testing.T) {
	withAndWithoutCheckpoints(t, func(t *testing.T, f *fixture, calls ...call) {
		e := f.engineOn(f.client, mongostore.Config{Clock: f.clock, Codec: gobCodec{}}, flow.Options{KeepPeriods: 1})
		if len(calls) > 0 {
			calls = []call{func(c *flow.Context) error { flow.Now(c, "now"); return nil }}
		}
		start(f, flow.Register(e, "w", func(c *flow.Context, in string) (string, error) {
			if err := inOrder(calls...)(c); err != nil || in == "last" {
				return "", err
			}
			return "", flow.ContinueAsNew("last")
		}), "r", "first")

		f.drain(e)

		require.Equal(t, "first", inputOfPeriod[string](f, e, 1))
		require.Error(t, f.describePeriod(f.engine(flow.Options{}), 1).DecodeInput(new(string)), "the input is stored as JSON")
	})
}

func TestLargestInputIsKeptBesideTheLargestCheckpoint(t *testing.T) {
	mongotest.SkipIfShort(t, "moves large documents")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{KeepPeriods: 1})
		input := strings.Repeat("i", 4<<20-2)
		start(f, flow.Register(e, "w", func(c *flow.Context, in string) (int, error) {
			if in == "" {
				return 0, nil
			}
			_, _ = flow.Step(c, "large", func(context.Context) (string, error) { return strings.Repeat("r", 15<<20-2), nil })
			return 0, flow.ContinueAsNew("")
		}), "r", input)

		f.drain(e)

		require.Zero(t, strings.Compare(input, inputOfPeriod[string](f, e, 1))) // Equal would print megabytes
		require.Equal(t, []string{"step large"}, namesOfCheckpoints(f.describePeriod(e, 1)))
	})
}

func TestPackedInputIsKeptAsJSON(t *testing.T) {
	mongotest.SkipIfShort(t, "is a variant of the ordinary path")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{KeepPeriods: 1})
		start(f, registerCountdown(e), "r", "xy")
		patchSnapshot(f, e, "r", func(fields map[string]any) {
			fields["input"] = map[string]any{"binary": []byte(`"ab"`), "is_json": true}
		})

		f.drain(e)

		require.Equal(t, "ab", inputOfPeriod[string](f, e, 1))
	})
}

func TestPeriodWithoutAnInputSaysSo(t *testing.T) {
	mongotest.SkipIfShort(t, "is a variant of the ordinary path")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		s := subscribe(f, f.engine(flow.Options{KeepPeriods: 1}), time.Second)
		s.endMonths(1)
		_, err := f.client.Database(f.db).Collection("flow_checkpoints").
			UpdateMany(f.ctx(), bson.M{}, bson.M{"$unset": bson.M{"period_input": 1}})
		require.NoError(t, err)

		require.ErrorIs(t, f.describePeriod(s.e, 1).DecodeInput(new(int)), mongostore.ErrNotFound)
	})
}

// bytesOfWake returns the bytes of the commands and replies with which a new engine wakes a run that has three kept periods. The first
// and the current period have small inputs, because the run's document holds those.
func bytesOfWake(f *fixture, keptInputBytes int) int64 {
	opts := flow.Options{KeepPeriods: 3}
	register := func(e *flow.Engine) *flow.Workflow[string, int] {
		return flow.Register(e, "w", func(c *flow.Context, in string) (int, error) {
			if err := new(stepJournal).do(c, "work"); err != nil || in == "last" {
				return 0, inOrder(waitFor("wake"), waitFor("never"))(c)
			} else if in[0] == '3' {
				return 0, flow.ContinueAsNew("last")
			}
			return 0, flow.ContinueAsNew(string(in[0]+1) + strings.Repeat("x", keptInputBytes))
		})
	}
	e := f.engine(opts)
	start(f, register(e), "r", "0")
	f.drain(e)
	require.Len(f.t, inputOfPeriod[string](f, e, 4), 1+keptInputBytes)

	var moved atomic.Int64
	monitor := &event.CommandMonitor{
		Started:   func(_ context.Context, e *event.CommandStartedEvent) { moved.Add(int64(len(e.Command))) },
		Succeeded: func(_ context.Context, e *event.CommandSucceededEvent) { moved.Add(int64(len(e.Reply))) },
	}
	waker := f.engineOn(f.server.Client(f.t, options.Client().SetMonitor(monitor)), mongostore.Config{Clock: f.clock}, opts)
	register(waker)
	f.drain(waker) // does the setup and the cleanup
	require.NoError(f.t, e.Signal(f.ctx(), "r", "wake", "x", ""))
	moved.Store(0)
	f.drain(waker)
	require.True(f.t, slices.Contains(namesOfCheckpoints(f.describe(e, "r")), "signal wake#1"))
	return moved.Load()
}

func TestKeptInputsAddNoBytesToAWake(t *testing.T) {
	mongotest.SkipIfShort(t, "moves large documents")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		const inputBytes = 200_000
		small := bytesOfWake(f, 0)
		large := bytesOfWake(newFixture(t, f.server), inputBytes)

		t.Logf("a wake moves %d bytes with small kept inputs, and %d with large ones", small, large)
		require.Less(t, large, small+inputBytes/20, "the margin allows for the polls of Drain")
	})
}

func TestPrintedDescriptionOmitsTheInput(t *testing.T) {
	mongotest.SkipIfShort(t, "a variant")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		start(f, flow.Register[string, int](e, "w", nil), "r", "secret")
		require.NotContains(t, fmt.Sprintf("%+v", f.describe(e, "r")), "secret")
	})
}

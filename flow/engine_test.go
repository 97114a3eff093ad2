package flow_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/runs/runquery"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

// A build also waits while a member of the replica set is down.
func TestUpgradeExecutesRunsWhileTheNewIndexesBuild(t *testing.T) {
	t.Parallel()
	f := &fixture{t: t, server: mongotest.Standalone(t)}
	f.client, f.db = f.server.Database(t)
	before := f.engineOn(f.client, mongostore.Config{}, flow.Options{})
	require.NoError(t, before.Store().Setup(t.Context())) // an older queue has only the store's indexes
	proxy, built := mongotest.NewProxy(t, f.server.Addr(t)), make(chan struct{})
	proxy.OnRequest(mongotest.Always(mongotest.Hold(built), "createIndexes"))
	e := f.engineOn(f.server.Client(t, mongotest.Through(proxy)), mongostore.Config{}, flow.Options{})
	w := registerProcedure(e, "w", func(*flow.Context) error { return nil })
	lacksIndexes := func() bool {
		lacks, err := runquery.Open(before.Store()).LacksIndexes(f.ctx())
		require.NoError(t, err)
		return lacks
	}

	start(f, w, "drained", 0)
	ctx, cancel := context.WithCancel(f.ctx())
	go func() {
		defer cancel()
		for proxy.Seen("createIndexes") == 0 && ctx.Err() == nil {
			time.Sleep(5 * time.Millisecond)
		}
	}()
	_, err := e.Drain(ctx)
	require.NoError(t, err)
	f.requireStatus(e, "drained", "DONE")

	f.run(e)
	result(f, start(f, w, "new", 0))
	require.True(t, lacksIndexes())
	close(built)
	pollUntil(f, "the indexes exist", func() bool { return !lacksIndexes() })
}

func TestOnlyOneDrainWaitsForTheNewIndexes(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "waits until Drain leaves the build to the server")
	f := &fixture{t: t, server: mongotest.Standalone(t)}
	f.client, f.db = f.server.Database(t)
	require.NoError(t, f.engineOn(f.client, mongostore.Config{}, flow.Options{}).Store().Setup(t.Context()))
	proxy, built := mongotest.NewProxy(t, f.server.Addr(t)), make(chan struct{})
	defer close(built)
	proxy.OnRequest(mongotest.Always(mongotest.Hold(built), "createIndexes"))
	e := f.engineOn(f.server.Client(t, mongotest.Through(proxy)), mongostore.Config{}, flow.Options{})
	start(f, registerProcedure(e, "w", func(*flow.Context) error { return nil }), "r", 0)

	f.drain(e)
	f.drain(e)

	require.LessOrEqual(t, proxy.Seen("createIndexes"), 1)
}

func TestDrainTalliesTheRunsThatHaveFinished(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engineOn(f.client, mongostore.Config{}, flow.Options{})
		w := registerProcedure(e, "w", func(*flow.Context) error { return nil })
		start(f, w, "earlier", 0)
		require.NoError(t, e.Terminate(f.ctx(), "earlier", ""))
		_, err := f.client.Database(f.db).Collection("flow_executions").UpdateByID(f.ctx(), "earlier", bson.M{"$inc": bson.M{"finished_at": -60}})
		require.NoError(t, err)

		f.drain(e)

		require.NoError(t, e.Delete(f.ctx(), "earlier"))
		finished, err := runquery.Open(e.Store()).ReadFinished(f.ctx(), time.Now(), 10)
		require.NoError(t, err)
		require.Len(t, finished.Counts, 1)
		require.EqualValues(t, 1, finished.Counts[0].Runs)
	})
}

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

func TestResultOfOneByteTooManyBlocksRun(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(_ *testing.T, f *fixture) {
		e := verbatimEngine(f)
		w := flow.Register(e, "job", func(c *flow.Context, _ []byte) ([]byte, error) {
			if c.RunID() == "step" {
				return flow.Step(c, "large", func(context.Context) ([]byte, error) { return make([]byte, 15<<20+1), nil })
			}
			return make([]byte, 4<<20+1), nil
		})
		start(f, w, "step", nil)
		start(f, w, "run", nil)
		f.drain(e)

		requireBlockedBy(f, e, "step", "the limit is 15728640")
		requireBlockedBy(f, e, "run", "the limit is 4194304")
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
			_, pauseErr := e.PauseWorkflow(ctx, "job", "")
			_, resumeErr := e.ResumeWorkflow(ctx, "job")
			_, listErr := e.PausedWorkflows(ctx)
			for _, err := range []error{drainErr, pauseErr, resumeErr, listErr, e.Run(ctx), e.Setup(ctx), e.Shard(ctx)} {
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

// pollUntil is for state that no event announces.
func pollUntil(f *fixture, what string, condition func() bool) {
	f.t.Helper()
	for ctx := f.ctx(); !condition(); time.Sleep(10 * time.Millisecond) {
		require.NoError(f.t, ctx.Err(), "waiting until %s", what)
	}
}

// registerLongJob registers the workflow "long", whose step records where it runs and lasts until the test ends.
func registerLongJob(f *fixture, e *flow.Engine, begun *stepJournal, engineName string) *flow.Workflow[int, int] {
	return registerProcedure(e, "long", func(c *flow.Context) error {
		return new(stepJournal).do(c, "work", func() {
			begun.add(engineName)
			<-f.t.Context().Done()
		})
	})
}

func registerShortJob(e *flow.Engine) *flow.Workflow[int, int] {
	return registerProcedure(e, "short", func(c *flow.Context) error { return new(stepJournal).do(c, "work") })
}

// The clock stands still, so a run that the busy engine keeps leased never begins.
func TestBusyEngineLeavesLongRunsToAnIdleOne(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var begun stepJournal
		opts := flow.Options{Workers: 4, LeaseFor: time.Hour, PollEvery: 20 * time.Millisecond}
		busy, idle := f.engine(opts), f.engine(opts)
		long, short := registerLongJob(f, busy, &begun, "busy"), registerShortJob(busy)
		registerLongJob(f, idle, &begun, "idle")
		for i := range 20 { // short runs teach the engine to claim ahead
			start(f, short, fmt.Sprint("short ", i), 0)
		}
		f.clock.Advance(time.Second)
		for i := range 8 {
			start(f, long, fmt.Sprint("long ", i), 0)
		}
		registerShortJob(idle)

		f.run(busy)
		pollUntil(f, "the first engine is busy", func() bool { return len(begun.all()) >= 4 })
		f.run(idle)
		pollUntil(f, "all runs have begun", func() bool { return len(begun.all()) >= 8 })

		require.Equal(t, []string{"busy", "busy", "busy", "busy", "idle", "idle", "idle", "idle"}, begun.all())
	})
}

func TestRunsSuspectedOfCrashesDoNotHoldUpNewRuns(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		for range 2 {
			p := newFreezingProcess(f)
			long := registerProcedure(p.Engine, "long", func(c *flow.Context) error { return new(stepJournal).do(c, "work", p.freeze) })
			for i := range 8 {
				start(f, long, fmt.Sprint("long ", i), 0)
			}
			require.True(t, p.drainUntilFrozen(8))
		}
		var begun stepJournal
		e := f.engine(flow.Options{Workers: 8, LeaseFor: time.Hour, PollEvery: 20 * time.Millisecond})
		registerLongJob(f, e, &begun, "")
		short := registerShortJob(e)
		f.run(e)
		pollUntil(f, "suspects have begun", func() bool { return len(begun.all()) >= 4 })

		f.clock.Advance(time.Second) // the new run is due after the suspects
		result(f, start(f, short, "new", 0))

		require.Len(t, begun.all(), 4, "after two crashes, suspects get half of the workers")
	})
}

// restOfSlowTransaction outlasts the polls that follow any activity. The workers below poll again only after an hour.
const restOfSlowTransaction = 3 * time.Second

func TestSlowTransactionWakesEnginesAfterItsCommit(t *testing.T) {
	mongotest.SkipIfShort(t, "sleeps in a transaction")
	for name, ticket := range map[string]flow.Ticket{"without a limit": {}, "with a limit": {Limit: "l"}} {
		for process, isSeparate := range map[string]bool{"in the worker": false, "in another process": true} {
			t.Run(name+" "+process, func(t *testing.T) {
				withTransactions(t, func(t *testing.T, f *fixture) {
					startInSlowTransaction(newLimitsFixture(t, f.server), ticket, isSeparate)
				})
			})
		}
	}
}

func startInSlowTransaction(f *fixture, ticket flow.Ticket, isSeparate bool) {
	opts := concurrencyOf(1)
	opts.PollEvery = time.Hour
	deploy := func() (*flow.Engine, *flow.Workflow[int, int]) {
		e := f.engineOn(f.client, mongostore.Config{}, opts)
		require.NoError(f.t, e.Setup(f.ctx()))
		return e, flow.Register(e, "w", func(_ *flow.Context, n int) (int, error) { return n, nil })
	}
	worker, w := deploy()
	if isSeparate {
		_, w = deploy()
	}
	f.run(worker)
	transactions, err := outbox.New(f.client, outbox.Config{Database: f.db})
	require.NoError(f.t, err)

	require.NoError(f.t, transactions.Transaction(f.ctx(), func(ctx context.Context) error {
		_, err := w.Start(ctx, "run", 7, flow.StartOptions{Ticket: ticket})
		time.Sleep(restOfSlowTransaction)
		return err
	}))

	require.Equal(f.t, 7, result(f, w.Handle("run")))
}

func TestShutdownLetsAStepFinishAndYieldsBeforeTheNextCall(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		ctx, shutDown := context.WithCancel(f.ctx())
		defer shutDown()
		deploy := func(version string) (*flow.Engine, *flow.Workflow[int, int]) {
			e := f.engine(flow.Options{StopTimeout: mongotest.Timeout})
			return e, registerProcedure(e, "w", func(c *flow.Context) error {
				first := flow.Do(c, "first", func(ctx context.Context) error {
					steps.add("first in " + version)
					shutDown()
					return ctx.Err()
				})
				return errors.Join(first, flow.Do(c, "second", func(context.Context) error { steps.add("second in " + version); return nil }))
			})
		}
		old, w := deploy("old")
		start(f, w, "r", 0)

		require.NoError(t, old.Run(ctx))
		f.requireStatus(old, "r", "RUNNING")
		e, _ := deploy("new")
		f.drain(e) // without waiting for a lease to expire

		f.requireStatus(e, "r", "DONE")
		require.Equal(t, []string{"first in old", "second in new"}, steps.all())
	})
}

// The shutdown also resets the event's attempt count, so the next activation looks like the run's first.
func TestShutdownNeitherCancelsNorFailsARun(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		deploy := func(slow func(context.Context) error) (*flow.Engine, *flow.Workflow[int, int]) {
			e := f.engine(flow.Options{StopTimeout: time.Millisecond, Step: flow.StepOptions{MaxAttempts: 1}})
			return e, registerProcedure(e, "w", func(c *flow.Context) error {
				err := steps.do(c, "begin "+c.RunID())
				switch c.RunID() {
				case "signal":
					return errors.Join(err, awaitBareSignal(c, "go"))
				case "sleep":
					return errors.Join(err, flow.Sleep(c, "nap", time.Hour))
				case "branch":
					return errors.Join(err, flow.Parallel(c, func(c *flow.Context) error { return flow.Do(c, "slow", slow) }))
				}
				return errors.Join(err, flow.Do(c, "slow", slow))
			})
		}
		meet, allBegun := newRendezvous(f, 2)
		old, w := deploy(func(ctx context.Context) error { meet(); <-ctx.Done(); return ctx.Err() })
		start(f, w, "signal", 0)
		start(f, w, "sleep", 0)
		f.drain(old)
		start(f, w, "step", 0)
		start(f, w, "branch", 0)
		stop := f.run(old)
		awaitClosed(f, allBegun)

		stop()

		for id, status := range map[string]string{"signal": "WAITING", "sleep": "WAITING", "step": "RUNNING", "branch": "RUNNING"} {
			f.requireStatus(old, id, status)
		}
		e, _ := deploy(func(context.Context) error { return nil })
		require.NoError(t, e.Signal(t.Context(), "signal", "go", nil, ""))
		f.clock.RunUntilIdle(t, e)
		for _, id := range []string{"signal", "sleep", "step", "branch"} {
			f.requireStatus(e, id, "DONE")
		}
		require.ElementsMatch(t, []string{"begin signal", "begin sleep", "begin step", "begin branch"}, steps.all())
		require.Equal(t, 1, f.describe(e, "step").Checkpoints[1].Attempts)
	})
}

// A program often closes its connections as soon as its ctx ends, long before the ctx of a step does.
func TestStepErrorDuringAShutdownIsNotAnAttempt(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		ctx, shutDown := context.WithCancel(f.ctx())
		defer shutDown()
		e := f.engine(flow.Options{StopTimeout: mongotest.Timeout, Step: flow.StepOptions{MaxAttempts: 1}})
		start(f, registerProcedure(e, "w", func(c *flow.Context) error {
			return flow.Do(c, "query", func(context.Context) error {
				if ctx.Err() != nil {
					return nil
				}
				shutDown()
				return errors.New("the connection pool is closed")
			})
		}), "run", 0)

		require.NoError(t, e.Run(ctx))
		require.Empty(t, f.checkpoints(e, "run"))
		f.drain(e)

		f.requireStatus(e, "run", "DONE")
		requireOnlyCheckpoint(f, e, "result", 1)
	})
}

func TestShutdownKeepsAnOutcomeThatAStepHasReturned(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	declined := errors.New("declined")
	for name, test := range map[string]struct {
		outlastsStopTimeout bool
		value               any
		err                 error
		want                string // the status, once a new engine has had the run
	}{
		"permanent error":         {false, nil, mongostore.Permanent(declined), "FAILED"},
		"late permanent error":    {true, nil, mongostore.Permanent(declined), "FAILED"},
		"late unusable result":    {true, func() {}, nil, "RETRYING"},
		"delay":                   {false, nil, mongostore.RetryAfter(time.Hour, declined), "RETRYING"},
		"late delay":              {true, nil, mongostore.RetryAfter(time.Hour, declined), "RETRYING"},
		"permanent ended context": {true, nil, mongostore.Permanent(errors.New("rpc error: context canceled")), "DONE"},
	} {
		t.Run(name, func(t *testing.T) {
			withTransactions(t, func(t *testing.T, f *fixture) {
				stopping, shutDown := context.WithCancel(f.ctx())
				defer shutDown()
				old := f.engine(flow.Options{
					StopTimeout: map[bool]time.Duration{true: time.Millisecond, false: mongotest.Timeout}[test.outlastsStopTimeout],
				})
				waitForSlowWrites(old)
				start(f, registerFunc(old, func(c *flow.Context) (any, error) {
					return flow.Step(c, "charge", func(ctx context.Context) (any, error) {
						if shutDown(); test.outlastsStopTimeout {
							<-ctx.Done()
						}
						return test.value, test.err
					})
				}), "run", 0)
				require.NoError(t, old.Run(stopping))

				e := deployFunc(f, func(c *flow.Context) (any, error) {
					return flow.Step(c, "charge", func(context.Context) (any, error) { return "charged", nil })
				})
				f.clock.RunFor(t, 2*time.Minute, e) // longer than a lease, and shorter than the delay

				f.requireStatus(e, "run", test.want)
			})
		})
	}
}

func TestShutdownKeepsTheDeadlinesAndAttemptsOfOtherBranches(t *testing.T) {
	withTransactions(t, func(t *testing.T, f *fixture) {
		stopping, shutDown := context.WithCancel(f.ctx())
		defer shutDown()
		failed := make(chan struct{})
		e := f.engine(flow.Options{
			StopTimeout: time.Millisecond, Step: flow.StepOptions{Backoff: func(int) time.Duration { close(failed); return time.Hour }},
		})
		waitForSlowWrites(e)
		start(f, registerProcedure(e, "w", inParallel(
			func(c *flow.Context) error { return flow.Do(c, "flaky", failTimes(1)) },
			func(c *flow.Context) error {
				return flow.Do(c, "slow", func(ctx context.Context) error { awaitClosed(f, failed); shutDown(); <-ctx.Done(); return ctx.Err() })
			},
		)), "r", 0)

		require.NoError(t, e.Run(stopping))

		pending := f.describe(e, "r").Pending
		require.Len(t, pending, 1)
		require.Equal(t, []any{"step flaky", 1, f.clock.Now().Add(time.Hour)}, []any{pending[0].Name, pending[0].Attempts, pending[0].Until})
	})
}

package flow_test

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestCheckpointsAreMatchedByNameInAnyOrder(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		items, calls := []string{"a", "b", "c"}, 0
		e, run := startFunc(f, func(c *flow.Context) (map[string]string, error) {
			slices.Reverse(items) // like a map, whose order differs on each replay
			prices := map[string]string{}
			for _, item := range items {
				prices[item], _ = flow.Step(c, "price "+item, func(context.Context) (string, error) { calls++; return "of " + item, nil })
			}
			return prices, flow.Sleep(c, "pause", time.Hour)
		})
		f.clock.RunUntilIdle(t, e)

		require.Equal(t, map[string]string{"a": "of a", "b": "of b", "c": "of c"}, result(f, run))
		require.Equal(t, 3, calls)
	})
}

func TestNameUsedTwiceBlocksOnFirstExecutionAndOnReplay(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var executed stepLog
		e, _ := startFunc(f, func(c *flow.Context) (int, error) {
			executed.do(c, "send", "send", "later")
			return 0, nil
		})
		f.clock.RunFor(t, time.Second, e)

		require.Equal(t, 2, requireBlockedBy(f, e, "run", `"step send" is used twice`).Attempts)
		require.Equal(t, stepLog{"send"}, executed)
	})
}

func TestEachKindOfCallHasItsOwnNames(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var executed stepLog
		e, _ := startFunc(f, func(c *flow.Context) (int, error) {
			executed.do(c, "x", "sleep x")
			_, _ = flow.WaitForSignal[int](c, "x", -1)
			_, _ = flow.WaitForSignal[int](c, "x#1", -1)
			return 0, flow.Sleep(c, "x", 0)
		})
		f.drain(e)

		f.requireStatus(e, "run", "DONE")
		require.Equal(t, []string{
			"step x: result", "step sleep x: result", "signal x#1: timeout", "signal x#1#1: timeout", "sleep x: result",
		}, f.checkpoints(e, "run"))
	})
}

func TestAnyValidTextWorksAsIDNameAndKey(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		for _, text := range []string{"$gt", "a.b", `{"$ne": null}\`, " <é\U0010FFFF\n\u2028", strings.Repeat("é", 512)} {
			var executed stepLog
			e := f.engine(flow.Options{})
			w := flow.Register(e, text, func(c *flow.Context, _ int) (string, error) {
				executed.do(c, text)
				_ = flow.Sleep(c, text, time.Minute)
				return flow.WaitForSignal[string](c, text, 0)
			})
			run := start(f, w, text, 0)
			f.clock.RunUntilIdle(t, e)
			require.NoError(t, e.Signal(t.Context(), text, text, text, text))
			f.drain(e)

			f.requireStatus(e, text, "DONE")
			require.Equal(t, text, result(f, run))
			require.Equal(t, stepLog{text}, executed)
			require.NoError(t, e.Signal(t.Context(), text, text, text, text), "the key is remembered")
		}
	})
}

func TestStartIsIdempotent(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, calls := f.engine(flow.Options{}), 0
		echo := flow.Register(e, "echo", func(_ *flow.Context, in string) (string, error) { calls++; return in, nil })
		other := flow.Register[string, string](e, "other", nil)

		start(f, echo, "run", "first")
		second := start(f, echo, "run", "first")
		f.drain(e)
		afterFinish := start(f, echo, "run", "first")
		f.drain(e)

		require.Equal(t, "first", result(f, second))
		require.Equal(t, "first", result(f, afterFinish))
		require.Equal(t, 1, calls)
		_, err := other.Start(t.Context(), "run", "fourth")
		require.ErrorIs(t, err, mongostore.ErrExists)
		_, err = other.Handle("run").Result(f.ctx())
		requireInvalidField(t, err, "id")
	})
}

func TestIdempotencyKeyIdentifiesStepRunAndGeneration(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, keys := f.engine(flow.Options{Workers: 1}), map[string]int{}
		failOnce := func(ctx context.Context) error {
			key := flow.IdempotencyKey(ctx)
			if keys[key]++; keys[key] == 1 {
				return errors.New("try again")
			}
			return nil
		}
		w := flow.Register(e, "job", func(c *flow.Context, isLast bool) (int, error) {
			twice := flow.StepOptions{MaxAttempts: 2}
			if err := errors.Join(flow.Do(c, "a", failOnce, twice), flow.Do(c, "b", failOnce, twice)); err != nil || isLast {
				return 0, err
			}
			return 0, flow.ContinueAsNew(true)
		})
		start(f, w, "two generations", false)
		start(f, w, "one generation", true)
		f.clock.RunUntilIdle(t, e)

		require.Len(t, keys, 6)
		for key, attempts := range keys {
			require.Regexp(t, `^[0-9a-f]{32}$`, key)
			require.Equal(t, 2, attempts)
		}
		require.Empty(t, flow.IdempotencyKey(t.Context()))
	})
}

// Other keys would repeat the effects of the steps that an upgrade interrupts.
func TestIdempotencyKeyDoesNotChange(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, run := startFunc(f, func(c *flow.Context) (string, error) {
			return flow.Step(c, "charge", func(ctx context.Context) (string, error) { return flow.IdempotencyKey(ctx), nil })
		})
		patchSnapshot(f, e, "run", func(fields map[string]any) { fields["generation"] = "659200800123456789abcdef" })
		f.drain(e)

		require.Equal(t, "451c228aa788a8e98fb440ab82c5bfb5", result(f, run))
	})
}

// storeCachedHistory makes a step whose result is large enough for the cache.
func storeCachedHistory(c *flow.Context) error {
	_, err := flow.Step(c, "large", func(context.Context) (string, error) { return strings.Repeat("x", 20<<10), nil })
	return err
}

func TestNoResultDependsOnTheCacheOfCheckpoints(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	stepFilter := func(name string) bson.M { return bson.M{"_id.name": "step " + name} }
	for name, test := range map[string]struct {
		change func(f *fixture, first bson.D) error
		want   string
	}{
		"late insert by a former lease holder": {func(f *fixture, id bson.D) error {
			named := func(name string) bson.D { return bson.D{id[0], id[1], {Key: "name", Value: name}} }
			_, err := f.client.Database(f.db).Collection("flow_checkpoints").InsertMany(f.ctx(), []bson.M{
				{"_id": named("sleep nap"), "kind": "result", "seq": 1, "at": f.clock.Now()},
				{"_id": named("step second"), "kind": "result", "data": `"late"`, "seq": 1, "at": f.clock.Now()},
			})
			return err
		}, "first1 late"},
		"restored backup": {func(f *fixture, _ bson.D) error {
			_, err := f.client.Database(f.db).Collection("flow_checkpoints").DeleteMany(f.ctx(), stepFilter("first"))
			return err
		}, "first2 second3"},
		"step repeated after a restore": {func(f *fixture, _ bson.D) error {
			again := bson.M{"$set": bson.M{"data": `"again"`, "at": f.clock.Now().Add(time.Second)}}
			_, err := f.client.Database(f.db).Collection("flow_checkpoints").UpdateMany(f.ctx(), stepFilter("first"), again)
			return err
		}, "again second2"},
	} {
		t.Run(name, func(t *testing.T) {
			withTransactions(t, func(t *testing.T, f *fixture) {
				executions := 0
				step := func(c *flow.Context, name string) string {
					text, _ := flow.Step(c, name, func(context.Context) (string, error) { executions++; return fmt.Sprint(name, executions), nil })
					return text
				}
				e, run := startFunc(f, func(c *flow.Context) (string, error) {
					var first string
					firstStep := func(c *flow.Context) error { first = step(c, "first"); return nil }
					err := flow.Parallel(c, inOrder(storeCachedHistory, firstStep), sleepFor("nap", time.Minute))
					return first + " " + step(c, "second"), err
				})
				f.drain(e)
				require.Positive(t, internalsOf(e).CachedHistoryBytes())
				var first struct {
					ID bson.D `bson:"_id"`
				}
				require.NoError(t, f.client.Database(f.db).Collection("flow_checkpoints").FindOne(f.ctx(), stepFilter("first")).Decode(&first))
				require.NoError(t, test.change(f, first.ID))

				f.clock.RunUntilIdle(t, e)

				require.Equal(t, test.want, result(f, run))
				require.Equal(t, test.want != "first1 late", executions > 1)
			})
		})
	}
}

func TestCacheOfCheckpointsStaysWithinItsBound(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withTransactions(t, func(t *testing.T, f *fixture) {
		const bound = 50 << 10
		e := f.engine(flow.Options{})
		*internalsOf(e).MaxHistoryCacheBytes = bound
		w := registerProcedure(e, "w", inOrder(storeCachedHistory, sleepFor("nap", time.Minute)))
		for i := range 5 {
			start(f, w, fmt.Sprint(i), 0)
		}
		f.drain(e)
		require.InDelta(t, 45<<10, internalsOf(e).CachedHistoryBytes(), 5<<10)

		f.clock.RunUntilIdle(t, e)

		require.Zero(t, internalsOf(e).CachedHistoryBytes(), "finished runs are not cached")
	})
}

func TestQueriesOfAnActivationReadOnlyItsOwnRun(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		f.client, f.db = f.server.Database(t)
		e, rec := engineWithRecorder(f, flow.Options{})
		*internalsOf(e).TimeSlice = 100 * time.Millisecond
		work, isWorking, finish := newGate(f)
		child := registerProcedure(e, "child", waitFor("go"))
		run := start(f, registerProcedure(e, "w", inOrder(storeCachedHistory, waitFor("go"), inParallel(
			func(c *flow.Context) error { return new(stepJournal).do(c, "slow", work) },
			func(c *flow.Context) error {
				awaitClosed(f, isWorking)
				_, err := flow.RunChild(c, child, "c", 0)
				finish()
				return err
			},
		))), "r", 0)
		f.drain(e)
		for _, offset := range []time.Duration{-time.Hour, time.Hour} {
			insertOrphanedCheckpoints(f, "r", f.clock.Now().Add(offset), 500)
		}
		rec.Reset()
		f.run(e)
		large := strings.Repeat("x", 600<<10)
		require.NoError(t, e.Signal(f.ctx(), "r", "go", nil, ""))
		awaitPending(f, e, "r", "child c")
		require.NoError(t, e.Signal(f.ctx(), "r", "other", large, ""))
		require.ErrorIs(t, e.Signal(f.ctx(), "r", "other", large, ""), flow.ErrTooManySignals)
		require.NoError(t, e.Signal(f.ctx(), "c", "go", nil, ""))
		result(f, run)

		q := checkpointQueries{f, e, rec}
		for _, query := range []struct {
			target    string
			path      []string
			documents int
		}{
			{"aggregate flow_checkpoints", []string{"pipeline"}, len(f.checkpoints(e, "r"))},
			{"find flow_checkpoints", []string{"filter", "_id", "$in"}, 1},
			{"find flow_checkpoints", []string{"filter", "signal"}, 1},
			{"find flow_executions", []string{"projection", "paused_at"}, 1},
		} {
			q.requireCost(firstCommandWith(t, rec, query.target, query.path...), 1, query.documents)
		}
	})
}

func firstCommandWith(t *testing.T, rec *mongotest.Commands, target string, path ...string) bson.Raw {
	t.Helper()
	for _, command := range commandsTo(rec, target) {
		if command.Lookup(path...).Type != 0 && command.Lookup("filter", "due_at").Type == 0 && command.Lookup("projection", "outbox").Type == 0 {
			return command
		}
	}
	require.FailNow(t, "no such command", "%s with %v", target, path)
	return nil
}

// requireBlockedBy returns the retry state of a run that is blocked by a bug whose message contains cause.
func requireBlockedBy(f *fixture, e *flow.Engine, id, cause string) flow.Pending {
	f.t.Helper()
	d := f.describe(e, id)
	require.Equal(f.t, "RETRYING", d.Summary.Status, "run %q, outcome %q", id, d.Summary.Outcome)
	require.Equal(f.t, "blocked", d.Pending[0].Name, "run %q", id)
	require.Contains(f.t, d.Pending[0].Error, cause, "run %q", id)
	require.Equal(f.t, d.Pending[0].Error, d.Summary.Outcome)
	require.Empty(f.t, d.DeadLetter)
	return d.Pending[0]
}

// blockingBug is the body of a workflow, and a part of the message with which it blocks its run.
type blockingBug struct {
	cause string
	fn    func(c *flow.Context)
}

// requireEachBugBlocks starts a run per bug, with the key as its ID. No run may get past its bug.
func requireEachBugBlocks(f *fixture, bugs map[string]blockingBug) *flow.Engine {
	f.t.Helper()
	e := f.engine(flow.Options{})
	w := registerFunc(e, func(c *flow.Context) (int, error) {
		bugs[c.RunID()].fn(c)
		return 0, flow.Do(c, "after the bug", failTimes(0))
	})
	for id := range bugs {
		start(f, w, id, 0)
	}
	f.drain(e)
	for id, bug := range bugs {
		requireBlockedBy(f, e, id, bug.cause)
		require.NotContains(f.t, f.checkpoints(e, id), "step after the bug: result", "run %q", id)
	}
	return e
}

func TestBugBlocksRunUntilDeployFixesIt(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		const misuse = "a Context was used inside a step, in another branch or concurrently"
		bugs := map[string]blockingBug{
			"panic":  {"panic: nil map", func(*flow.Context) { panic("nil map") }},
			"Goexit": {"runtime.Goexit", func(*flow.Context) { runtime.Goexit() }},
			"panic in a branch": {"panic: nil map", func(c *flow.Context) {
				_ = flow.Parallel(c, func(*flow.Context) error { panic("nil map") })
			}},
			"sleep name used twice": {"is used twice", func(c *flow.Context) { _, _ = flow.Sleep(c, "x", 0), flow.Sleep(c, "x", 0) }},
			"step in a step": {misuse, func(c *flow.Context) {
				_ = flow.Do(c, "outer", func(context.Context) error { return flow.Do(c, "inner", failTimes(0)) })
			}},
			"label in a step": {misuse, func(c *flow.Context) {
				_ = flow.Do(c, "outer", func(context.Context) error { c.SetLabel("k", "v"); return nil })
			}},
			"outer Context in a branch": {misuse, func(c *flow.Context) {
				_ = flow.Parallel(c, func(*flow.Context) error { return flow.Do(c, "inner", failTimes(0)) })
			}},
			"recovered misuse": {"is used twice", func(c *flow.Context) {
				defer func() { _ = recover() }()
				new(stepLog).do(c, "x", "x")
			}},
		}
		requireEachBugBlocks(f, bugs)

		var steps stepJournal
		fixed := deployCall(f, inOrder(
			ifHasCall("sleep x", sleepFor("x", 0)), ifHasCall("step x", steps.step("x")), ifHasCall("step outer", steps.step("outer")),
			steps.step("after the bug"),
		))
		f.clock.RunFor(t, time.Second, fixed)
		for id := range bugs {
			f.requireStatus(fixed, id, "DONE")
			require.Empty(t, f.describe(fixed, id).Summary.Outcome)
			require.Empty(t, f.describe(fixed, id).Pending)
		}
	})
}

// A checkpoint would hide the skipped work from the deploy that fixes the bug.
func TestStepWhoseGoroutineUsesContextGetsNoCheckpoint(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		useInGoroutine := func(c *flow.Context) func(context.Context) error {
			return func(context.Context) error {
				var wg sync.WaitGroup
				wg.Go(func() { _ = flow.Do(c, "inner", failTimes(0)) })
				wg.Wait()
				return nil
			}
		}
		e := requireEachBugBlocks(f, map[string]blockingBug{
			"run": {"a Context was used", func(c *flow.Context) { _ = flow.Do(c, "outer", useInGoroutine(c)) }},
		})

		require.Empty(t, f.checkpoints(e, "run"))
	})
}

func TestReturnWhileGoroutineUsesContextBlocksRun(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var leaked sync.WaitGroup
		inStep, release := make(chan struct{}), make(chan struct{})
		e, _ := startFunc(f, func(c *flow.Context) (int, error) {
			leaked.Go(func() { _ = flow.Do(c, "call", func(context.Context) error { close(inStep); <-release; return nil }) })
			<-inStep
			return 0, nil
		})
		f.drain(e)
		close(release)
		leaked.Wait()

		requireBlockedBy(f, e, "run", "another goroutine used its Context")
	})
}

func TestWorkflowWithoutFunctionOrWithOtherInputBlocksRun(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		starter := f.engine(flow.Options{})
		start(f, flow.Register[string, int](starter, "job", nil), "run", "text")
		f.drain(starter)
		requireBlockedBy(f, starter, "run", `workflow "job" is not registered`)

		f.clock.RunFor(t, time.Second, deployFunc(f, funcOfOneStep(failTimes(0))))
		requireBlockedBy(f, starter, "run", "the input cannot be decoded into int")
	})
}

func TestBackoffOfBlockedRunDoublesUpToMinuteAndRestartsAfterFix(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		isBroken := true
		e, _ := startFunc(f, func(c *flow.Context) (int, error) {
			if isBroken {
				panic("nil map")
			}
			return 0, flow.Sleep(c, "pause", time.Hour)
		})
		began := f.clock.Now()
		for i, seconds := range []time.Duration{1, 2, 4, 8, 16, 32, 60, 60} {
			f.drain(e)
			want := flow.Pending{
				Name: "blocked", Error: "panic: nil map", Attempts: i + 1, Since: began, Until: f.clock.Advance(seconds * time.Second),
			}
			require.Equal(t, want, requireBlockedBy(f, e, "run", "nil map"))
		}

		isBroken = false
		f.drain(e)
		f.requireStatus(e, "run", "WAITING")
		isBroken = true
		f.clock.RunFor(t, time.Hour, e)
		require.Equal(t, 1, requireBlockedBy(f, e, "run", "nil map").Attempts)
	})
}

func TestBadDeployKeepsDeadlinesAndAttempts(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		flaky := failTimes(9)
		good, _ := startFunc(f, func(c *flow.Context) (int, error) {
			return 0, flow.Parallel(c,
				func(c *flow.Context) error {
					_, err := flow.WaitForSignal[int](c, "approval", 48*time.Hour)
					return err
				},
				func(c *flow.Context) error {
					return flow.Do(c, "flaky", flaky, flow.StepOptions{MaxAttempts: 2, Backoff: constantBackoff(47 * time.Hour)})
				},
			)
		})
		f.drain(good)
		f.clock.Advance(47 * time.Hour)
		f.clock.RunFor(t, time.Second, deployFunc(f, func(*flow.Context) (int, error) { panic("nil map") }))
		requireBlockedBy(f, good, "run", "nil map")

		f.clock.RunUntilIdle(t, good)

		checkpoints := f.describe(good, "run").Checkpoints
		require.Equal(t, []string{"step flaky: error", "signal approval#1: timeout"}, f.checkpoints(good, "run"))
		require.Equal(t, "failure 2", checkpoints[0].Error)
		require.Equal(t, 48*time.Hour, checkpoints[1].Duration)
	})
}

func TestBlockedRunIsNotWokenByExpiredDeadline(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, _ := startFunc(f, func(c *flow.Context) (int, error) { return flow.WaitForSignal[int](c, "approval", time.Millisecond) })
		f.drain(e)
		f.clock.RunFor(t, 2*time.Second, deployFunc(f, func(*flow.Context) (int, error) { panic("bad deploy") }))

		require.Equal(t, 2, requireBlockedBy(f, e, "run", "bad deploy").Attempts)
	})
}

func TestDeferredCompensationDoesNotRunAfterPanic(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var parcels map[string]bool // nil until the fix
		e := f.engine(flow.Options{})
		order := flow.Register(e, "order", func(c *flow.Context, id string) (shipped bool, err error) {
			defer func() {
				if !shipped {
					err = flow.Do(c, "refund", func(context.Context) error { return nil })
				}
			}()
			parcels[id] = true
			return true, flow.Do(c, "ship", func(context.Context) error { return nil })
		})
		run := start(f, order, "order-1", "parcel-1")
		f.drain(e)
		f.requireStatus(e, "order-1", "RETRYING")
		require.Regexp(t, `^panic at context_test\.go:\d+`, f.describe(e, "order-1").Summary.Outcome)

		parcels = map[string]bool{}
		f.clock.RunUntilIdle(t, e)
		require.True(t, result(f, run))
		require.Equal(t, []string{"step ship: result"}, f.checkpoints(e, "order-1"))
	})
}

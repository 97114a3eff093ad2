package flow_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

var mayRepeat = flow.StepOptions{MayRepeatAfterCrash: true}

const insertCheckpoints = "insert flow_checkpoints"

// withHeldQueue makes e send its queued checkpoints only when something waits for them.
func withHeldQueue(e *flow.Engine) *flow.Engine {
	*internalsOf(e).PipelineDelay = time.Hour
	return e
}

// engineWith returns an engine with a held queue, whose workflow "w" is fn.
func engineWith(f *fixture, fn call) *flow.Engine {
	e := withHeldQueue(f.engine(flow.Options{}))
	registerProcedure(e, "w", fn)
	return e
}

// repeatable is like do, for a step with MayRepeatAfterCrash.
func (j *stepJournal) repeatable(name string, during ...func()) call {
	return func(c *flow.Context) error {
		return flow.Do(c, name, func(context.Context) error {
			j.add(name)
			for _, fn := range during {
				fn()
			}
			return nil
		}, mayRepeat)
	}
}

// repeatables makes one repeatable step for each letter.
func (j *stepJournal) repeatables(letters string) call {
	var calls []call
	for _, letter := range letters {
		calls = append(calls, j.repeatable(string(letter)))
	}
	return inOrder(calls...)
}

func resultsOf(letters string) (checkpoints []string) {
	for _, letter := range letters {
		checkpoints = append(checkpoints, "step "+string(letter)+": result")
	}
	return checkpoints
}

// insertSizes returns the number of checkpoints in each insert.
func insertSizes(rec *mongotest.Commands) (sizes []int) {
	for _, command := range commandsTo(rec, insertCheckpoints) {
		docs, _ := command.Lookup("documents").Array().Values()
		sizes = append(sizes, len(docs))
	}
	return sizes
}

func TestRepeatableStepsShareInsertsOfBoundedSize(t *testing.T) {
	for name, tt := range map[string]struct {
		steps, bytes int
		want         []int
	}{
		"five steps":    {5, 1, []int{5}},
		"many steps":    {23, 1, []int{10, 10, 3}},
		"large results": {2, 65 << 10, []int{1, 1}},
	} {
		t.Run(name, func(t *testing.T) {
			onAnyServer(t, func(t *testing.T, f *fixture) {
				e, rec := engineWithRecorder(f, flow.Options{Step: mayRepeat})
				start(f, registerProcedure(withHeldQueue(e), "w", func(c *flow.Context) (err error) {
					for i := 0; i < tt.steps && err == nil; i++ {
						_, err = flow.Step(c, fmt.Sprint(i), func(context.Context) (string, error) { return strings.Repeat("x", tt.bytes), nil })
					}
					return err
				}), "r", 0)
				f.drain(e)

				f.requireStatus(e, "r", "DONE")
				require.Equal(t, tt.want, insertSizes(rec))
			})
		})
	}
}

func TestBranchesWaitForAFullQueue(t *testing.T) {
	for name, tt := range map[string]struct{ branches, bytes, want int }{"many steps": {230, 1, 100}, "many bytes": {20, 60 << 10, 18}} {
		t.Run(name, func(t *testing.T) {
			onAnyServer(t, func(t *testing.T, f *fixture) {
				e, rec := engineWithRecorder(f, flow.Options{Step: mayRepeat})
				text := func(context.Context) (string, error) { return strings.Repeat("x", tt.bytes), nil }
				start(f, registerProcedure(withHeldQueue(e), "w", func(c *flow.Context) error {
					return flow.ForEach(c, make([]int, tt.branches), tt.branches, func(c *flow.Context, i, _ int) error {
						_, err := flow.Step(c, fmt.Sprint(i), text)
						return err
					})
				}), "r", 0)
				f.drain(e)

				f.requireStatus(e, "r", "DONE")
				require.Equal(t, tt.want, slices.Max(insertSizes(rec)))
			})
		})
	}
}

func TestQueuedCheckpointIsStoredWhileTheNextStepWorks(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		e := f.engineOn(f.client, mongostore.Config{}, flow.Options{})
		start(f, registerProcedure(e, "w", inOrder(steps.repeatable("a"), steps.repeatable("b", func() {
			pollUntil(f, "the first step is stored", func() bool { return countStoredCheckpoints(f, "r") == 1 })
		}))), "r", 0)
		f.drain(e)

		require.Equal(t, resultsOf("ab"), f.checkpoints(e, "r"))
	})
}

// callsAfterAQueue are the ways in which a run can act on a result. Each calls effect if it has an effect outside the store.
func callsAfterAQueue(child *flow.Workflow[int, int], effect func(context.Context) error) map[string]call {
	return map[string]call{
		"step":   func(c *flow.Context) error { return flow.Do(c, "next", effect) },
		"branch": inParallel(func(c *flow.Context) error { return flow.Do(c, "next", effect) }),
		"transaction": func(c *flow.Context) error {
			_, err := flow.Transaction(c, "next", func(ctx context.Context) (int, error) { return 0, effect(ctx) }, mayRepeat)
			return err
		},
		"child":  func(c *flow.Context) error { _, err := flow.RunChild(c, child, "child", 0); return err },
		"signal": waitFor("go"),
		"sleep":  sleepFor("nap", time.Hour),
		"final error": func(c *flow.Context) error {
			_ = flow.Do(c, "next", func(context.Context) error { return mongostore.Permanent(errors.New("no")) }, mayRepeat)
			return effect(context.Background())
		},
		"backoff": func(c *flow.Context) error { return flow.Do(c, "next", failTimes(1), mayRepeat) },
		"return":  func(c *flow.Context) error { c.SetLabel("seen", "yes"); return nil },
		"bug":     func(*flow.Context) error { panic("bug") },
	}
}

func TestNothingActsOnAResultThatCannotBeStored(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	for name := range callsAfterAQueue(nil, nil) {
		t.Run(name, func(t *testing.T) {
			withTransactions(t, func(t *testing.T, f *fixture) {
				var steps stepJournal
				// Another process stores "b" just before this one sends its queue.
				rival := func() { insertResultOf(f, "r", "b") }
				e := withHeldQueue(f.engine(flow.Options{}))
				child := registerProcedure(e, "child", func(*flow.Context) error { return nil })
				next := callsAfterAQueue(child, func(context.Context) error { steps.add("effect"); return nil })[name]
				ctx, stop := context.WithCancel(f.ctx())
				defer stop()
				start(f, registerProcedure(e, "w", func(c *flow.Context) error {
					defer stop()
					return inOrder(steps.repeatables("ab"), steps.repeatable("c", rival), next)(c)
				}), "r", 0)
				require.NoError(t, e.Signal(t.Context(), "r", "go", nil, ""))
				before := f.describe(e, "r").Summary.Version
				waitForSlowWrites(e)
				require.NoError(t, e.Run(ctx))

				require.Equal(t, []string{"a", "b", "c"}, steps.all())
				require.ElementsMatch(t, resultsOf("ab"), f.checkpoints(e, "r"))
				require.Equal(t, before, f.describe(e, "r").Summary.Version, "the activation has committed")
				require.Zero(t, internalsOf(e).CachedHistoryBytes())
				_, err := e.Describe(t.Context(), "child")
				require.ErrorIs(t, err, mongostore.ErrNotFound)
			})
		})
	}
}

// insertResultOf stores the result "rival" of a step, as another lease holder would.
func insertResultOf(f *fixture, id, step string) {
	stored, err := f.engine(flow.Options{}).Store().Inspect(f.ctx(), id)
	var run struct{ Generation bson.ObjectID }
	if !assert.NoError(f.t, err) || !assert.NoError(f.t, json.Unmarshal(stored.Data, &run)) {
		return
	}
	_, err = f.client.Database(f.db).Collection("flow_checkpoints").InsertOne(f.ctx(), bson.M{
		"_id":  bson.D{{Key: "gen", Value: run.Generation}, {Key: "run", Value: id}, {Key: "name", Value: "step " + step}},
		"kind": "result", "data": `"rival"`, "attempts": int64(1), "at": f.clock.Now(), "seq": int64(0), "duration": int64(0),
	})
	if !mongo.IsDuplicateKeyError(err) { // a lease holder accepts a result that is already stored
		assert.NoError(f.t, err)
	}
}

func TestReplacedResultAffectsOnlyItsOwnRun(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		const runs = 12
		var calls atomic.Int32
		meet, _ := newRendezvous(f, runs)
		e, rec := engineWithRecorder(f, flow.Options{Step: mayRepeat})
		w := flow.Register(withHeldQueue(e), "w", func(c *flow.Context, isReplaced bool) (string, error) {
			a, errA := flow.Step(c, "a", func(context.Context) (string, error) {
				if isReplaced {
					insertResultOf(f, c.RunID(), "a")
				}
				meet()
				return "own", nil
			})
			b, errB := flow.Step(c, "b", func(context.Context) (string, error) { calls.Add(1); return "after " + a, nil })
			return b, errors.Join(errA, errB)
		})
		for i := range runs {
			start(f, w, fmt.Sprint(i), i%4 == 1)
		}
		f.clock.RunUntilIdle(t, e)

		for i := range runs {
			require.Equal(t, map[bool]string{false: "after own", true: "after rival"}[i%4 == 1], result(f, w.Handle(fmt.Sprint(i))))
			require.Len(t, f.checkpoints(e, fmt.Sprint(i)), 2)
		}
		require.EqualValues(t, runs+runs/4, calls.Load())
		if f.server.IsSharded() {
			require.Equal(t, 2, slices.Max(insertSizes(rec)), "behind a router, runs must not share an ordered insert")
		}
	})
}

func TestLostInsertOfAQueueRepeatsNoStep(t *testing.T) {
	for _, lost := range []string{"request", "reply"} {
		t.Run(lost, func(t *testing.T) {
			onAnyServer(t, func(t *testing.T, f *fixture) {
				var steps stepJournal
				var inserts atomic.Int32
				e, proxy := engineBehindProxy(f, flow.Options{})
				cut := func(m *mongotest.Message) mongotest.Action {
					if commandTarget(m.Request) == insertCheckpoints && inserts.Add(1) <= 2 { // the driver retries once
						return mongotest.Cut
					}
					return mongotest.Pass
				}
				if lost == "request" {
					proxy.OnRequest(cut)
				} else {
					proxy.OnReply(cut)
				}
				start(f, registerProcedure(withHeldQueue(e), "w", steps.repeatables("abc")), "r", 0)
				mongotest.DrainDespiteCut(t, e.Drain)

				f.requireStatus(e, "r", "DONE")
				require.Greater(t, inserts.Load(), int32(2))
				require.Equal(t, []string{"a", "b", "c"}, steps.all())
				require.Equal(t, resultsOf("abc"), f.checkpoints(e, "r"))
			})
		})
	}
}

func TestHeldInsertDelaysNoOtherRun(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var inserts atomic.Int32
		held, release := make(chan struct{}), make(chan struct{})
		defer close(release)
		e, proxy := engineBehindProxy(f, flow.Options{})
		proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
			if commandTarget(m.Request) == insertCheckpoints && inserts.Add(1) == 1 {
				close(held)
				return mongotest.Hold(release)
			}
			return mongotest.Pass
		})
		w := registerProcedure(e, "w", new(stepJournal).repeatables("ab"))
		start(f, w, "held", 0)
		f.run(e)
		awaitClosed(f, held)

		result(f, start(f, w, "other", 0))
	})
}

func TestShutdownStoresTheQueue(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		ctx, shutDown := context.WithCancel(f.ctx())
		defer shutDown()
		fn := inOrder(steps.repeatables("ab"), steps.repeatable("c", shutDown), steps.repeatable("d"))
		old := engineWith(f, fn)
		start(f, flow.Register[int, int](f.engine(flow.Options{}), "w", nil), "r", 0)
		waitForSlowWrites(old)

		require.NoError(t, old.Run(ctx))
		require.Equal(t, resultsOf("abc"), f.checkpoints(old, "r"))
		f.drain(engineWith(f, fn)) // without waiting for a lease to expire

		f.requireStatus(old, "r", "DONE")
		require.Equal(t, []string{"a", "b", "c", "d"}, steps.all())
	})
}

func TestShutdownDoesNotWaitForeverForTheQueue(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		ctx, shutDown := context.WithCancel(f.ctx())
		defer shutDown()
		e, proxy := engineBehindProxy(f, flow.Options{StopTimeout: time.Millisecond})
		cutCommandsTo(proxy, insertCheckpoints)
		start(f, registerProcedure(withHeldQueue(e), "w", inOrder(steps.repeatable("a"), steps.repeatable("b", shutDown))), "r", 0)

		require.NoError(t, e.Run(ctx))

		direct := f.engine(flow.Options{})
		f.requireStatus(direct, "r", "RUNNING")
		require.Empty(t, f.checkpoints(direct, "r"))
	})
}

func TestSaveOfLabelsStoresTheQueueFirst(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := withHeldQueue(f.engine(flow.Options{}))
		*internalsOf(e).TimeSlice = 60 * time.Millisecond
		start(f, registerProcedure(e, "w", func(c *flow.Context) error {
			err := new(stepJournal).repeatable("a")(c)
			c.SetLabel("seen", "a")
			pollUntil(f, "the label is stored", func() bool { return len(idsWithLabel(f, e, "seen", "a")) > 0 })
			assert.Equal(t, 1, countStoredCheckpoints(f, "r"))
			return err
		}), "r", 0)
		f.drain(e)

		f.requireStatus(e, "r", "DONE")
	})
}

// crashWithAQueue starts the run "r", whose process crashes in the step "c" while "a" and "b" are queued.
func crashWithAQueue(f *fixture, steps *stepJournal) *freezingProcess {
	p := newFreezingProcess(f)
	start(f, registerProcedure(withHeldQueue(p.Engine), "w", inOrder(steps.repeatables("ab"), steps.repeatable("c", p.freeze))), "r", 0)
	require.True(f.t, p.drainUntilFrozen(1))
	require.Empty(f.t, f.checkpoints(p.Engine, "r"))
	return p
}

func TestCrashRepeatsTheQueuedSteps(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		old := crashWithAQueue(f, &steps)
		e := engineWith(f, inOrder(steps.repeatables("ab"), waitFor("go"), steps.repeatable("c")))
		f.drain(e)
		old.thaw() // its queue now meets the results of the new process

		f.requireStatus(e, "r", "WAITING")
		require.Equal(t, []string{"a", "b", "c", "a", "b"}, steps.all())
		require.Equal(t, resultsOf("ab"), f.checkpoints(e, "r"))
	})
}

func TestFailedQueueDoesNotRepeatAnOrdinaryStepOfAnotherBranch(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		isCharging, isQueued := make(chan struct{}), make(chan struct{})
		begin, queued := sync.OnceFunc(func() { close(isCharging) }), sync.OnceFunc(func() { close(isQueued) })
		charge := func(c *flow.Context) error { return steps.do(c, "charge", begin, func() { awaitClosed(f, isQueued) }) }
		read := func(c *flow.Context) error {
			defer queued()
			return steps.repeatable("read", func() { awaitClosed(f, isCharging); insertResultOf(f, "r", "read") })(c)
		}
		e := engineWith(f, inParallel(charge, read))
		start(f, flow.Register[int, int](f.engine(flow.Options{}), "w", nil), "r", 0)
		f.clock.RunUntilIdle(t, e)

		f.requireStatus(e, "r", "DONE")
		require.ElementsMatch(t, []string{"charge", "read"}, steps.all())
	})
}

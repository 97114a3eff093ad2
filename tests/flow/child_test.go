package flow_test

import (
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// registerParentOf registers the workflow "parent", whose input is the ID of its child. A *StepError is its result.
func registerParentOf(e *flow.Engine, child *flow.Workflow[int, int]) *flow.Workflow[string, *flow.StepError] {
	return flow.Register(e, "parent", func(c *flow.Context, id string) (failure *flow.StepError, _ error) {
		if _, err := flow.RunChild(c, child, id, 0); !errors.As(err, &failure) {
			return nil, err
		}
		return failure, nil
	})
}

func registerWaitingChild(e *flow.Engine) *flow.Workflow[int, int] {
	return registerProcedure(e, "child", func(c *flow.Context) error {
		if failure, err := flow.WaitForSignal[string](c, "end", 0); err != nil || failure == "" {
			return err
		}
		return errors.New("out of stock")
	})
}

func TestChildThatDoesNotEndDoneIsAStepError(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		parent := registerParentOf(e, registerWaitingChild(e))
		for message, end := range map[string]func(id string) error{
			"out of stock":    func(id string) error { return e.Signal(t.Context(), id, "end", "badly", "") },
			"flow: cancelled": func(id string) error { return e.Cancel(t.Context(), id) },
			"by an operator":  func(id string) error { return e.Terminate(t.Context(), id, "by an operator") },
		} {
			id := message + "/child"
			run := start(f, parent, message, id)
			f.drain(e)
			require.Equal(t, "child "+id, f.describe(e, message).Summary.ActivePath)
			require.Equal(t, message, f.describe(e, id).Summary.ParentID)

			require.NoError(t, end(id))
			f.drain(e)

			f.requireStatus(e, message, "DONE")
			require.Equal(t, &flow.StepError{Step: id, Message: message, Attempts: 1}, result(f, run))
		}
	})
}

func TestChildIDOfAnotherRunIsAStepError(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		child := registerWaitingChild(e)
		parent := registerParentOf(e, child)
		start(f, child, "without a parent", 0)
		start(f, parent, "other parent", "of another parent")
		f.drain(e)

		for id, childID := range map[string]string{"a": "without a parent", "b": "of another parent", "c": "other parent", "itself": "itself"} {
			run := start(f, parent, id, childID)
			f.drain(e)

			f.requireStatus(e, id, "DONE")
			require.ErrorContains(t, result(f, run), "did not start", id)
			require.Equal(t, []string{"start " + childID + ": error"}, f.checkpoints(e, id))
		}
	})
}

func TestChildOutlivesItsParent(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		parent := registerParentOf(e, registerWaitingChild(e))
		ids := []string{"cancelled", "terminated", "deleted", "replaced"}
		for _, id := range ids {
			start(f, parent, id, id+"/child")
		}
		f.drain(e)
		require.NoError(t, e.Cancel(t.Context(), "cancelled"))
		for _, id := range ids[1:] {
			require.NoError(t, e.Terminate(t.Context(), id, ""))
		}
		require.NoError(t, errors.Join(e.Delete(t.Context(), "deleted"), e.Delete(t.Context(), "replaced")))
		start(f, parent, "replaced", "new child")
		f.drain(e)
		f.requireStatus(e, "cancelled", "CANCELLED")

		for _, id := range ids {
			f.requireStatus(e, id+"/child", "WAITING")
			before := countStoredCheckpoints(f, id)
			require.NoError(t, e.Signal(t.Context(), id+"/child", "end", "", ""))
			f.drain(e)

			require.NoError(t, e.Delete(t.Context(), id+"/child"), "the notification should be done")
			require.Equal(t, before, countStoredCheckpoints(f, id), id)
		}
		f.requireStatus(e, "terminated", "FAILED")
		f.requireStatus(e, "replaced", "WAITING")
	})
}

func TestChildThatFinishesWhileItsParentRunsIsNotMissed(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		e, other := f.engine(flow.Options{Workers: 1}), f.engine(flow.Options{})
		child := flow.Register(e, "child", func(_ *flow.Context, n int) (int, error) { return 2 * n, nil })
		flow.Register(other, "child", func(_ *flow.Context, n int) (int, error) { return 2 * n, nil })
		finishChild := func() {
			for delivered := 0; delivered == 0 && t.Context().Err() == nil; {
				var err error
				delivered, err = other.Drain(f.ctx())
				assert.NoError(t, err)
			}
		}
		run := start(f, flow.Register(e, "parent", func(c *flow.Context, _ int) (n int, _ error) {
			err := flow.Parallel(c,
				func(c *flow.Context) (err error) {
					n, err = flow.RunChild(c, child, "c", 21)
					return err
				},
				func(c *flow.Context) error { return steps.do(c, "slow", finishChild) },
			)
			return n, err
		}), "r", 0)
		f.drain(e)

		f.requireStatus(e, "r", "DONE")
		require.Equal(t, 42, result(f, run))
		require.Equal(t, []string{"slow"}, steps.all())
	})
}

func TestChildIsStartedOnceIfItsParentCrashesBeforeTheCheckpoint(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		for _, id := range []string{"waiting", "deleted"} {
			var steps stepJournal
			deploy := func(e *flow.Engine) *flow.Workflow[string, *flow.StepError] {
				return registerParentOf(e, registerProcedure(e, "child", func(c *flow.Context) error {
					return errors.Join(steps.do(c, "work"), awaitBareSignal(c, "end"))
				}))
			}
			var crashed *freezingProcess
			freezeOnce := sync.OnceFunc(func() { crashed.freeze() })
			crashed = newFreezingProcessOn(f, clientWithCommandHook(f, "insert flow_checkpoints", freezeOnce), 1)
			e := f.engine(flow.Options{})
			deploy(crashed.Engine)
			run := start(f, deploy(e), id+"/parent", id)
			require.True(t, crashed.drainUntilFrozen(1))

			if id == "deleted" { // before the parent's lease expires
				f.clock.Advance(-time.Minute)
				require.NoError(t, e.Signal(t.Context(), id, "end", nil, ""))
				f.drain(e)
				require.NoError(t, e.Delete(t.Context(), id))
				f.clock.Advance(time.Minute)
			} else {
				f.drain(e)
				f.requireStatus(e, id+"/parent", "WAITING")
				require.NoError(t, e.Signal(t.Context(), id, "end", nil, ""))
			}
			f.drain(e)

			f.requireStatus(e, id+"/parent", "DONE")
			require.Nil(t, result(f, run))
			require.Equal(t, []string{"work"}, steps.all(), id)
		}
	})
}

func TestChildThatIsTerminatedInAStepNotifiesItsParent(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		run := start(f, registerParentOf(e, registerProcedure(e, "child", func(c *flow.Context) error {
			return new(stepJournal).do(c, "work", func() { assert.NoError(t, e.Terminate(f.ctx(), "c", "too slow")) })
		})), "r", "c")
		f.drain(e)

		f.requireStatus(e, "r", "DONE")
		require.Equal(t, "too slow", result(f, run).Message)
	})
}

func TestChildNotifiesItsParentOnlyAfterItsLastGeneration(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		child := flow.Register(e, "child", func(_ *flow.Context, n int) (int, error) {
			if n < 3 {
				return 0, flow.ContinueAsNew(n + 1)
			}
			return n, nil
		})
		run := start(f, flow.Register(e, "parent", func(c *flow.Context, _ int) (int, error) { return flow.RunChild(c, child, "c", 0) }), "r", 0)
		f.clock.RunUntilIdle(t, e)

		f.requireStatus(e, "r", "DONE")
		require.Equal(t, 3, result(f, run))
	})
}

func TestChildRunsInItsOwnQueue(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		render := func(_ *flow.Context, n int) (int, error) { return 2 * n, nil }
		parents, gpu := f.engine(flow.Options{}), f.engine(flow.Options{Queue: "gpu"})
		flow.Register(gpu, "render", render)
		flow.Register(parents, "render", render) // the same name in another queue is another workflow
		child := flow.Register[int, int](f.engine(flow.Options{Queue: "gpu"}), "render", nil)
		run := start(f, flow.Register(parents, "parent", func(c *flow.Context, n int) (int, error) {
			return flow.RunChild(c, child, c.RunID(), n) // each queue has its own IDs
		}), "r", 21)

		f.clock.RunUntilIdle(t, parents)
		f.requireStatus(parents, "r", "WAITING")
		f.requireStatus(gpu, "r", "RUNNING")
		f.drain(gpu)
		f.requireStatus(gpu, "r", "DONE")
		f.requireStatus(parents, "r", "RUNNING")
		f.drain(parents)

		require.Equal(t, 42, result(f, run))
		require.Equal(t, []string{"start r: result", "child r: result"}, f.checkpoints(parents, "r"))
		names, err := f.client.Database(f.db).ListCollectionNames(t.Context(), struct{}{})
		require.NoError(t, err)
		require.Subset(t, names, []string{"flow_gpu_executions", "flow_gpu_checkpoints"})
	})
}

func TestInvalidChildBlocksItsParent(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		child := flow.Register[any, int](e, "child", nil)
		foreign := flow.Register[any, int](f.engineOn(f.client, mongostore.Config{Prefix: "other_"}, flow.Options{}), "child", nil)
		for name, test := range map[string]struct {
			child     *flow.Workflow[any, int]
			id, field string
			in        any
		}{
			"no ID": {child, "", "id", 1}, "no workflow": {nil, "c", "w", 1},
			"other store": {foreign, "c", "w", 1}, "bad input": {child, "c", "in", make(chan int)},
		} {
			start(f, flow.Register(e, name, func(c *flow.Context, _ int) (int, error) {
				return flow.RunChild(c, test.child, test.id, test.in)
			}), name, 0)
			f.drain(e)

			f.requireStatus(e, name, "RETRYING")
			require.Regexp(t, `^RunChild: .*\b`+test.field+`\b`, f.describe(e, name).Summary.Outcome)
			require.Empty(t, f.checkpoints(e, name))
		}
	})
}

// The results together exceed the limit on unread signals, and the parent must not hold the only worker.
// docs/scaling.md#shards-of-one-member quotes this test's duration, measured with MONGOSTORE_TEST_SHARDED_URI pointing to the cluster
// described there.
func TestManyChildrenWithLargeResultsFinishOnOneWorker(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		sizes := make([]int, 1000)
		if f.server.IsSharded() { // 1,000 take minutes there
			sizes = sizes[:110]
		}
		e := f.engineOn(f.client, mongostore.Config{}, flow.Options{Workers: 1})
		child := flow.Register(e, "child", func(_ *flow.Context, i int) (string, error) { return strings.Repeat("x", 10_000+i), nil })
		run := start(f, registerProcedure(e, "parent", func(c *flow.Context) error {
			return flow.ForEach(c, sizes, len(sizes), func(c *flow.Context, i, _ int) error {
				out, err := flow.RunChild(c, child, fmt.Sprint(c.RunID(), "/", i), i)
				sizes[i] = len(out)
				return err
			})
		}), "r", 0)
		f.run(e)

		_, err := run.Result(t.Context()) // under -race, this can outlast mongotest.Timeout
		require.NoError(t, err)
		for i, size := range sizes {
			require.Equal(t, 10_000+i, size)
		}
	})
}

func TestParentRecordsTheStartOfAChildThatNotifiedFirst(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		parents, children := f.engine(flow.Options{}), f.engine(flow.Options{Queue: "children"})
		child := flow.Register(children, "child", func(_ *flow.Context, n int) (int, error) { return 2 * n, nil })
		run := start(f, flow.Register(parents, "parent", func(c *flow.Context, n int) (int, error) {
			return flow.RunChild(c, child, "c", n)
		}), "p", 21)
		f.drain(parents)
		_, err := f.client.Database(f.db).Collection("flow_checkpoints").DeleteMany(t.Context(), bson.M{}) // as after a crash before the insert
		require.NoError(t, err)
		f.drain(children)
		require.NoError(t, children.Delete(t.Context(), "c"))

		f.drain(parents)
		require.Equal(t, 42, result(f, run))
		require.Equal(t, []string{"start c: result", "child c: result"}, f.checkpoints(parents, "p"))
		_, err = children.Describe(t.Context(), "c")
		require.ErrorIs(t, err, mongostore.ErrNotFound, "the child must not start again")
	})
}

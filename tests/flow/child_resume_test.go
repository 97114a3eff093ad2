package flow_test

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/internal/testenv/storetest"
	"github.com/execstore/mongostore/mongostoretest"
)

// failParentWhileItsChildWaits leaves "r" FAILED at a step that a deploy has added, and "c" DONE.
func failParentWhileItsChildWaits(f *fixture) (*flow.Engine, *flow.Handle[int]) {
	deploy := func(added call) (*flow.Engine, *flow.Workflow[int, int]) {
		e := f.engine(flow.Options{})
		child := flow.Register(e, "child", func(c *flow.Context, _ int) (int, error) { return 42, flow.Sleep(c, "work", time.Hour) })
		return e, flow.Register(e, "parent", func(c *flow.Context, _ int) (n int, err error) {
			if err := added(c); err != nil {
				return 0, err
			}
			return n, flow.Parallel(c, sleepFor("wake", time.Minute), func(c *flow.Context) (err error) {
				n, err = flow.RunChild(c, child, "c", 0)
				return err
			})
		})
	}
	old, w := deploy(inOrder())
	start(f, w, "r", 0)
	f.drain(old)
	flaky := failTimes(1)
	e, w := deploy(func(c *flow.Context) error { return flow.Do(c, "added", flaky, flow.StepOptions{MaxAttempts: 1}) })
	f.clock.RunUntilIdle(f.t, e)
	f.requireStatus(e, "r", "FAILED")
	f.requireStatus(e, "c", "DONE")
	return e, w.Handle("r")
}

func TestResumedParentGetsTheResultOfAChildThatFinishedMeanwhile(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	for _, test := range []struct {
		deletesChild, dropsResult bool
		want                      string
	}{{false, false, "DONE"}, {true, false, "DONE"}, {false, true, "DONE"}, {true, true, "FAILED"}} {
		t.Run(fmt.Sprintf("%+v", test), func(t *testing.T) {
			withTransactions(t, func(t *testing.T, f *fixture) {
				e, _ := failParentWhileItsChildWaits(f)
				if test.deletesChild {
					require.NoError(t, e.Delete(t.Context(), "c"))
				}
				if test.dropsResult { // as an earlier release does
					_, err := f.client.Database(f.db).Collection("flow_checkpoints").DeleteMany(t.Context(), bson.M{"_id.name": "child c"})
					require.NoError(t, err)
				}

				require.NoError(t, e.Resume(t.Context(), "r"))
				f.clock.RunUntilIdle(t, e)

				f.requireStatus(e, "r", test.want)
			})
		})
	}
}

// family is a run "r" with three children in another queue, each with a child of its own. The step of "r/1/0" fails
// while isDown.
type family struct {
	parents, children *flow.Engine
	root              *flow.Handle[int]
	leaf              *flow.Workflow[int, int]
	steps, keys       stepJournal
	isDown            atomic.Bool
}

func startFailingFamily(f *fixture) *family {
	store := storetest.New(f.t, f.client, mongostore.Config{Database: f.db, Clock: f.clock})
	f.t.Cleanup(func() { require.NoError(f.t, store.Close(context.Background())) })
	m := &family{parents: f.engine(flow.Options{})}
	m.children = storetest.NewEngine(f.t, store, flow.Options{Queue: "children"})
	m.isDown.Store(true)
	m.leaf = flow.Register(m.children, "leaf", func(c *flow.Context, n int) (int, error) {
		_ = m.steps.do(c, "prepare "+c.RunID())
		return flow.Step(c, "pay", func(ctx context.Context) (int, error) {
			if n == 1 {
				if m.keys.add(flow.IdempotencyKey(ctx)); m.isDown.Load() {
					return 0, mongostore.Permanent(errors.New("declined"))
				}
			}
			return n + 1, nil
		})
	})
	middle := flow.Register(m.children, "middle", func(c *flow.Context, n int) (int, error) {
		return flow.RunChild(c, m.leaf, c.RunID()+"/0", n)
	})
	m.root = start(f, flow.Register(m.parents, "root", func(c *flow.Context, _ int) (int, error) {
		var results [3]int
		err := flow.ForEach(c, results[:], 3, func(c *flow.Context, i, _ int) (err error) {
			results[i], err = flow.RunChild(c, middle, fmt.Sprint("r/", i), i)
			return err
		})
		return results[0] + results[1] + results[2], err
	}), "r", 0)
	f.clock.RunUntilIdle(f.t, m.parents, m.children)
	f.requireStatus(m.parents, "r", "FAILED")
	return m
}

func TestResumeRetriesTheFailedChildAndKeepsTheOtherResults(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	for _, id := range []string{"r", "r/1", "r/1/0"} {
		t.Run(id, func(t *testing.T) {
			withTransactions(t, func(t *testing.T, f *fixture) {
				m := startFailingFamily(f)
				e := map[bool]*flow.Engine{true: m.parents, false: m.children}[id == "r"]
				for _, isDown := range []bool{true, false} {
					m.isDown.Store(isDown)
					require.NoError(t, e.Resume(t.Context(), id))
					require.NoError(t, e.Resume(t.Context(), id), "a repeated call does nothing")
					f.requireStatus(m.children, "r/1/0", "RUNNING")
					f.clock.RunUntilIdle(t, m.parents, m.children)
				}

				require.Equal(t, 6, result(f, m.root))
				require.Len(t, m.steps.all(), 3)
				key := m.keys.all()[0]
				require.Equal(t, []string{key, key, key}, m.keys.all())
				require.Subset(t, f.checkpoints(m.parents, "r"), []string{"child r/1: error", "retry-child 1 r/1: error", "retry-child 2 r/1: result"})
				mongostoretest.RequireNothingPending(t, m.parents, m.children)
			})
		})
	}
}

func TestResumeRefusesAParentWhoseFailedDescendantIsDeleted(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withTransactions(t, func(t *testing.T, f *fixture) {
		m := startFailingFamily(f)
		require.NoError(t, m.children.Delete(t.Context(), "r/1/0"))

		err := m.parents.Resume(t.Context(), "r")

		require.ErrorIs(t, err, flow.ErrFinished)
		require.ErrorContains(t, err, `"r/1/0" no longer exists`)
		f.requireStatus(m.parents, "r", "FAILED")
	})
}

func TestResumeRefusesAChildWhoseParentHasHandledItsFailure(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withTransactions(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		e := f.engine(flow.Options{})
		child := registerProcedure(e, "child", func(c *flow.Context) error { return declineStep(c, "ship") })
		start(f, registerProcedure(e, "parent", steps.order(func(c *flow.Context) error {
			_, err := flow.RunChild(c, child, "c", 0)
			return err
		})), "r", 0)
		f.drain(e)

		require.Equal(t, []string{"charge", "refund"}, steps.all())
		require.ErrorIs(t, e.Resume(t.Context(), "r"), flow.ErrFinished)
		require.ErrorIs(t, e.Resume(t.Context(), "c"), flow.ErrFinished)
	})
}

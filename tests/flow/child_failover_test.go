package flow_test

import (
	"bytes"
	"fmt"
	"strconv"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// failOverAtFind returns a request hook. Each find with the given value in its filter decrements countdown, and the primary changes just
// before the find at which it reaches zero.
func failOverAtFind(stale *mongotest.StaleReads, field, value string, countdown *atomic.Int32) func(*mongotest.Message) mongotest.Action {
	return func(m *mongotest.Message) mongotest.Action {
		if m.Request.Lookup("filter", field).String() == strconv.Quote(value) && countdown.Add(-1) == 0 {
			stale.FailOver()
		}
		return stale.Serve(m)
	}
}

// registerSleepingFamily registers a parent that waits for the child "child". The hooks run after the child's start and sleep.
func registerSleepingFamily(e *flow.Engine, afterStart, afterSleep func()) *flow.Workflow[int, int] {
	child := flow.Register(e, "sleeper", func(c *flow.Context, _ int) (int, error) {
		err := flow.Sleep(c, "nap", time.Minute)
		afterSleep()
		return 0, err
	})
	return flow.Register(e, "guardian", func(c *flow.Context, _ int) (int, error) {
		h, err := flow.StartChild(c, child, "child", 0)
		if err != nil {
			return 0, err
		}
		afterStart()
		return h.Wait(c)
	})
}

func TestFailedCommitOfAParentThatANewPrimaryDoesNotShowYetCancelsNoChild(t *testing.T) {
	withTransactions(t, func(t *testing.T, f *fixture) {
		e, proxy, stale := f.engineBeforeFailover()
		var mustFail, hasFailed atomic.Bool
		var countdown atomic.Int32
		failOver := failOverAtFind(stale, "_id", "run", &countdown)
		proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
			isSuspension := m.Command == "update" && bytes.Contains(m.Request, []byte("WAITING")) && bytes.Contains(m.Request, []byte("guardian"))
			if isSuspension && mustFail.Load() {
				hasFailed.Store(true)
				countdown.Store(2) // the first load is that of the failed commit
				return mongotest.Reject(8000)
			}
			if countdown.Load() <= 0 { // the commit point has caught up, so the query for the children finds one
				return mongotest.Pass
			}
			return failOver(m)
		})
		var starts atomic.Int32
		start(f, registerSleepingFamily(e, func() { mustFail.Store(starts.Add(1) == 1) }, func() {}), "run", 0)

		f.clock.RunUntilIdle(t, e)

		require.True(t, hasFailed.Load())
		f.requireStatus(f.engine(flow.Options{}), "child", "DONE")
	})
}

// The engine loads the parent twice: before it stores the child's result, and to wake the parent.
func TestParentThatANewPrimaryDoesNotShowYetGetsItsChildsResult(t *testing.T) {
	t.Parallel()
	for _, staleLoad := range []int32{1, 2} {
		t.Run(fmt.Sprint(staleLoad), func(t *testing.T) {
			withTransactions(t, func(t *testing.T, f *fixture) {
				e, proxy, stale := f.engineBeforeFailover()
				var countdown atomic.Int32
				proxy.OnRequest(failOverAtFind(stale, "_id", "run", &countdown))
				start(f, registerSleepingFamily(e, func() {}, func() { countdown.Store(staleLoad) }), "run", 0)

				f.clock.RunUntilIdle(t, e)

				require.LessOrEqual(t, countdown.Load(), int32(0))
				f.requireStatus(f.engine(flow.Options{}), "run", "DONE")
			})
		})
	}
}

// The primary changes before the query for the parent's children, or before the load of the child.
func TestChildThatANewPrimaryDoesNotShowYetIsCancelledWithItsParent(t *testing.T) {
	t.Parallel()
	for field, value := range map[string]string{"parent_id": "run", "_id": "child"} {
		t.Run(field, func(t *testing.T) {
			withTransactions(t, func(t *testing.T, f *fixture) {
				e, proxy, stale := f.engineBeforeFailover()
				var countdown atomic.Int32
				proxy.OnRequest(failOverAtFind(stale, field, value, &countdown))
				child := flow.Register(e, "child", func(c *flow.Context, _ int) (int, error) { return 0, flow.Sleep(c, "nap", time.Hour) })
				parent := flow.Register(e, "parent", func(c *flow.Context, _ int) (int, error) {
					if _, err := flow.StartChild(c, child, "child", 0); err != nil {
						return 0, err
					}
					err := flow.Sleep(c, "nap", time.Minute)
					countdown.Store(1)
					return 0, err
				})
				start(f, parent, "run", 0)

				f.clock.RunUntilIdle(t, e)

				require.LessOrEqual(t, countdown.Load(), int32(0))
				f.requireStatus(f.engine(flow.Options{}), "child", "CANCELLED")
			})
		})
	}
}

// Each linearizable read costs a majority write.
func TestChildrenThatOutliveTheirParentNeedNoLinearizableRead(t *testing.T) {
	withTransactions(t, func(t *testing.T, f *fixture) {
		e, proxy, _ := f.engineBeforeFailover()
		var linearizable atomic.Int32
		proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
			if bytes.Contains(m.Request, []byte("linearizable")) {
				linearizable.Add(1)
			}
			return mongotest.Pass
		})
		child := flow.Register(e, "child", func(c *flow.Context, _ int) (int, error) { return 0, flow.Sleep(c, "nap", time.Hour) })
		parent := flow.Register(e, "parent", func(c *flow.Context, _ int) (int, error) {
			if _, err := flow.StartChild(c, child, "child", 0); err != nil {
				return 0, err
			}
			return 0, flow.Sleep(c, "nap", time.Minute)
		})
		start(f, parent, "run", 0)

		f.clock.RunUntilIdle(t, e)

		if !mongotest.WantsSharded() { // behind a router, each load is linearizable
			require.Zero(t, linearizable.Load())
		}
		f.requireStatus(e, "child", "CANCELLED")
	})
}

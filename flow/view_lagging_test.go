package flow_test

import (
	"bytes"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// laggingEngine is an engine whose majority reads can lag behind the primary.
type laggingEngine struct {
	*flow.Engine
	f     *fixture
	proxy *mongotest.Proxy
}

func newLaggingEngine(f *fixture) *laggingEngine {
	proxy := mongotest.NewProxy(f.t, f.server.Addr(f.t))
	client := mongotest.Connect(f.t, proxy.URI(), mongotest.Through(proxy))
	return &laggingEngine{f.engineOn(client, mongostore.Config{Clock: f.clock}, flow.Options{}), f, proxy}
}

// lagBehind calls write, and hides its effect from the engine's majority reads until the engine waits for a majority.
func (e *laggingEngine) lagBehind(write func()) {
	stale := mongotest.NewStaleReads(e.f.t, e.f.client)
	write()
	stale.FailOver()
	e.proxy.OnRequest(stale.Serve)
}

func onLaggingEngine(t *testing.T, test func(f *fixture, e *laggingEngine, web *flow.Engine)) {
	t.Helper()
	t.Parallel()
	mongotest.SkipIfShort(t, "is a variant of a wait with a timeout")
	f := newFixture(t, mongotest.ReplicaSet(t))
	test(f, newLaggingEngine(f), f.engine(flow.Options{}))
}

func TestSignalThatOnlyThePrimaryHasWinsOverTheTimeout(t *testing.T) {
	onLaggingEngine(t, func(f *fixture, e *laggingEngine, web *flow.Engine) {
		signal := sync.OnceFunc(func() { f.expectNoError(web.Signal(f.ctx(), "run", "shipped", 7, "")) })
		w := flow.Register(e.Engine, "w", func(c *flow.Context, _ int) (int, error) {
			e.lagBehind(signal)
			return flow.WaitForSignal[int](c, "shipped", -1)
		})
		h := start(f, w, "run", 0)

		f.drain(e.Engine)

		require.Equal(t, 7, result(f, h))
	})
}

// The claim is sent before the signal and acknowledged after the deadline, so the activation's first load lacks the signal.
func TestSignalBehindTheClaimWinsOverTheTimeout(t *testing.T) {
	onLaggingEngine(t, func(f *fixture, e *laggingEngine, web *flow.Engine) {
		w := flow.Register(e.Engine, "w", func(c *flow.Context, _ int) (shipped int, _ error) {
			err := flow.Parallel(c, func(c *flow.Context) (err error) {
				shipped, err = flow.WaitForSignal[int](c, "shipped", time.Minute)
				return err
			}, func(c *flow.Context) error {
				_, err := flow.WaitForSignal[int](c, "wake", 0)
				return err
			})
			return shipped, err
		})
		h := start(f, w, "run", 0)
		f.drain(e.Engine)
		require.NoError(t, web.Signal(f.ctx(), "run", "wake", 0, ""))
		var once sync.Once
		e.proxy.OnReply(func(m *mongotest.Message) mongotest.Action {
			if m.Command == "update" && bytes.Contains(m.Request, []byte("claimed_at")) {
				once.Do(func() {
					e.lagBehind(func() { f.expectNoError(web.Signal(f.ctx(), "run", "shipped", 7, "")) })
					f.clock.Advance(time.Minute + time.Second)
				})
			}
			return mongotest.Pass
		})

		f.drain(e.Engine)

		require.Equal(t, 7, result(f, h))
	})
}

func TestChildThatFinishedOnlyOnThePrimaryWinsOverTheTimeout(t *testing.T) {
	onLaggingEngine(t, func(f *fixture, e *laggingEngine, _ *flow.Engine) {
		children := f.engine(flow.Options{Queue: "children"})
		child := flow.Register(children, "child", func(*flow.Context, int) (int, error) { return 0, nil })
		// The child's notification is never delivered, as when all workers of its queue are busy.
		terminate := sync.OnceFunc(func() { f.expectNoError(children.Terminate(f.ctx(), "child", "ended in time")) })
		w := flow.Register(e.Engine, "w", func(c *flow.Context, _ int) (int, error) {
			started, err := flow.StartChild(c, child, "child", 0)
			if err != nil {
				return 0, err
			}
			deadline := f.clock.Now().Add(time.Minute)
			e.lagBehind(terminate)
			f.clock.Advance(2 * time.Minute)
			return flow.SelectUntil(c, "select", deadline, started)
		})
		h := start(f, w, "run", 0)

		f.drain(e.Engine)

		require.Equal(t, 0, result(f, h))
	})
}

func TestRunThatOnlyThePrimaryHasDeletedBeginsNoStep(t *testing.T) {
	onLaggingEngine(t, func(f *fixture, e *laggingEngine, web *flow.Engine) {
		var steps atomic.Int64
		w := flow.Register(e.Engine, "w", func(c *flow.Context, _ int) (int, error) {
			e.lagBehind(func() {
				f.expectNoError(web.Terminate(f.ctx(), "run", "withdrawn"))
				f.expectNoError(web.Delete(f.ctx(), "run"))
			})
			if err := flow.Sleep(c, "read the run", 0); err != nil {
				return 0, err
			}
			steps.Add(1)
			return 0, nil
		})
		start(f, w, "run", 0)

		f.drain(e.Engine)

		require.Zero(t, steps.Load())
	})
}

func isLinearizable(m *mongotest.Message) bool {
	level, _ := m.Request.Lookup("readConcern", "level").StringValueOK()
	return level == "linearizable"
}

// The proxy answers no confirming read until each caller has sent one.
func TestCallersOfAskConfirmTheEndOfARunConcurrently(t *testing.T) {
	t.Parallel()
	for id, want := range map[string]error{"finished": flow.ErrFinished, "absent": mongostore.ErrNotFound} {
		t.Run(id, func(t *testing.T) {
			onLaggingEngine(t, func(f *fixture, e *laggingEngine, _ *flow.Engine) {
				const callers = 8
				start(f, flow.Register(e.Engine, "w", func(*flow.Context, int) (int, error) { return 0, nil }), "finished", 0)
				f.drain(e.Engine)
				var reads atomic.Int64
				allSent := make(chan struct{})
				e.proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
					if !isLinearizable(m) {
						return mongotest.Pass
					}
					if reads.Add(1) == callers {
						close(allSent)
					}
					return mongotest.Hold(allSent)
				})
				ctx := f.ctx()

				mongotest.Concurrently(callers, func(i int) { assert.ErrorIs(t, e.Ask(ctx, id, "price", 0, fmt.Sprint(i), nil), want) })
			})
		})
	}
}

func TestBranchesShareTheConfirmationThatTheirRunIsDeleted(t *testing.T) {
	onLaggingEngine(t, func(f *fixture, e *laggingEngine, web *flow.Engine) {
		const branches = 20
		var begun sync.WaitGroup
		begun.Add(branches)
		var reads atomic.Int64
		deleteRun := sync.OnceFunc(func() {
			f.expectNoError(errors.Join(web.Terminate(f.ctx(), "run", "withdrawn"), web.Delete(f.ctx(), "run")))
			e.proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
				id, _ := m.Request.Lookup("filter", "_id").StringValueOK()
				if id == "run" && isLinearizable(m) {
					reads.Add(1)
				}
				return mongotest.Pass
			})
		})
		w := flow.Register(e.Engine, "w", func(c *flow.Context, _ int) (int, error) {
			return 0, flow.ForEach(c, make([]int, branches), branches, func(c *flow.Context, i, _ int) error {
				begun.Done()
				begun.Wait()
				deleteRun()
				return flow.Sleep(c, fmt.Sprint(i), 0) // reads the run
			})
		})
		start(f, w, "run", 0)

		f.drain(e.Engine)

		require.EqualValues(t, 1, reads.Load())
	})
}

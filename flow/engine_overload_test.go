package flow_test

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// engineWithSmallPool returns an engine that has ten connections, all through the proxy.
func engineWithSmallPool(t *testing.T, opts flow.Options) (*fixture, *flow.Engine, *mongotest.Proxy) {
	f := newFixture(t, mongotest.ReplicaSet(t))
	proxy := mongotest.NewProxy(t, f.server.Addr(t))
	client := f.server.Client(t, mongotest.Through(proxy), options.Client().SetMaxPoolSize(10))
	return f, f.engineOn(client, mongostore.Config{}, opts), proxy
}

func TestSlowInsertsOfManyBranchesStayBatched(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "waits for slow inserts")
	const branches = 5000
	f, e, proxy := engineWithSmallPool(t, flow.Options{})
	var calls atomic.Int64
	var started sync.WaitGroup // a slow machine must not spread the results over more batches
	started.Add(branches)
	start(f, registerProcedure(e, "w", func(c *flow.Context) error {
		return flow.ForEach(c, make([]int, branches), branches, func(c *flow.Context, i, _ int) error {
			return flow.Do(c, fmt.Sprint("step-", i), func(context.Context) error {
				if calls.Add(1) <= branches {
					started.Done()
				}
				started.Wait()
				return nil
			})
		})
	}), "r", 0)
	proxy.OnRequest(mongotest.Always(mongotest.Delay(150*time.Millisecond), "insert"))

	f.drain(e)

	t.Logf("%d inserts", proxy.Requests().Delayed)
	require.EqualValues(t, branches, calls.Load())
	require.Less(t, proxy.Requests().Delayed, branches/10)
	f.requireStatus(e, "r", "DONE")
}

// The proxy holds the commits of the branches' transactions until it sees a renewal of the lease.
func TestRenewalDoesNotQueueBehindTransactions(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "waits for a renewal")
	const branches = 30
	f, e, proxy := engineWithSmallPool(t, flow.Options{LeaseFor: 12 * time.Second})
	var activations atomic.Int64
	start(f, registerProcedure(e, "w", func(c *flow.Context) error {
		activations.Add(1)
		return flow.ForEach(c, make([]int, branches), branches, func(c *flow.Context, i, _ int) error {
			_, err := flow.Transaction(c, fmt.Sprint("step-", i), func(context.Context) (int, error) { return i, nil })
			return err
		})
	}), "r", 0)
	renewed := make(chan struct{})
	release := sync.OnceFunc(func() { close(renewed) })
	proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
		if m.Command == "commitTransaction" {
			return mongotest.Hold(renewed)
		}
		if m.Command == "update" && proxy.Seen("commitTransaction") >= 8 {
			release()
		}
		return mongotest.Pass
	})

	f.drain(e)

	require.EqualValues(t, 1, activations.Load())
	f.requireStatus(e, "r", "DONE")
}

func TestSlowTransactionsDoNotStopOtherBranches(t *testing.T) {
	t.Parallel()
	const branches = 12
	f, e, _ := engineWithSmallPool(t, flow.Options{})
	var begun atomic.Int64
	allBegun := make(chan struct{})
	start(f, registerProcedure(e, "w", func(c *flow.Context) error {
		return flow.ForEach(c, make([]int, branches), branches, func(c *flow.Context, i, _ int) error {
			_, err := flow.Transaction(c, fmt.Sprint("step-", i), func(context.Context) (int, error) {
				if begun.Add(1) == branches {
					close(allBegun)
				}
				select {
				case <-allBegun:
				case <-time.After(mongotest.Timeout):
					t.Error("a branch has not begun")
				}
				return i, nil
			})
			return err
		})
	}), "r", 0)

	f.drain(e)

	f.requireStatus(e, "r", "DONE")
}

func TestSheddingRepeatsNoStep(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, proxy := engineBehindProxy(f, flow.Options{})
		var calls atomic.Int64
		start(f, registerOneStep(e, func(context.Context) error {
			if calls.Add(1) == 1 {
				proxy.OnRequest(mongotest.ShedNext(2, "insert"))
			}
			return nil
		}), "r", 0)
		f.drain(e)
		f.clock.Advance(time.Minute)
		f.drain(e)
		f.requireStatus(e, "r", "DONE")
		require.EqualValues(t, 1, calls.Load())
	})
}

func TestSheddingKeepsReadersOnTheirSharedPoll(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		const readers = 5
		e := f.engine(flow.Options{})
		start(f, registerOneStep(e, func(ctx context.Context) error { return emitAll(ctx, "a") }), "r", 0)
		reader, proxy := engineBehindProxy(f, flow.Options{})
		var waits []func() ([]flow.Item, error)
		for range readers {
			waits = append(waits, readInBackground(f.ctx(), reader, "r", 0))
		}
		awaitWaitingReaders(f, reader, readers)

		reads := proxy.Seen("find")
		proxy.OnRequest(mongotest.Always(mongotest.Shed))
		pollUntil(f, "a second poll is rejected", func() bool { return proxy.Requests().Rejected > 2*mongotest.TriesOfShedCommand })
		require.Equal(t, reads, proxy.Seen("find"), "no reader reads on its own")

		proxy.OnRequest(nil)
		f.drain(e)
		for _, wait := range waits {
			items, err := wait()
			require.NoError(t, err)
			require.Equal(t, []string{"s: a"}, keptTexts(f, items))
		}
	})
}

// distantDeadline returns a context whose deadline is an hour away. A hang cancels it, and so fails the test.
func distantDeadline(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
	t.Cleanup(cancel)
	hang := time.AfterFunc(mongotest.Timeout, cancel)
	t.Cleanup(func() { require.True(t, hang.Stop(), "the call has hung") }) // even a cancelled commit may still succeed
	return ctx
}

// deadConnectionCase has a finished run, done, and a run that waits for a request, open. Only client connects through the proxy.
type deadConnectionCase struct {
	*fixture
	worker, client *flow.Engine
	workflow       *flow.Workflow[bool, int] // of client
}

func registerAnsweringWorkflow(e *flow.Engine) *flow.Workflow[bool, int] {
	return flow.Register(e, "w", func(c *flow.Context, waits bool) (int, error) {
		if waits {
			return 0, flow.Answer(c, "double", 0, func(n int) int { return 2 * n })
		}
		return flow.Step(c, "emit", func(ctx context.Context) (int, error) { return 7, flow.Emit(ctx, 7) })
	})
}

func TestCallWithADistantDeadlineSurvivesADeadConnection(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		command string
		nth     int
		call    func(context.Context, deadConnectionCase)
	}{
		"Result": {"find", 1, func(ctx context.Context, c deadConnectionCase) {
			out, err := c.workflow.Handle("done").Result(ctx)
			require.NoError(c.t, err)
			require.Equal(c.t, 7, out)
		}},
		"StreamRun":   {"find", 1, readOneItem},
		"StreamItems": {"find", 2, readOneItem},
		"AskRead":     {"find", 1, askToDouble},
		"AskWrite":    {"update", 1, askToDouble},
		"Start": {"insert", 1, func(ctx context.Context, c deadConnectionCase) {
			_, err := c.workflow.Start(ctx, "new", false)
			require.NoError(c.t, err)
		}},
		"Cancel": {"update", 1, func(ctx context.Context, c deadConnectionCase) { require.NoError(c.t, c.client.Cancel(ctx, "open")) }},
		"Terminate": {"find", 2, func(ctx context.Context, c deadConnectionCase) {
			require.NoError(c.t, c.client.Terminate(ctx, "open", ""))
		}},
		"DrainSetup": {"listIndexes", 1, drainClient},
		"DrainScan":  {"find", 2, drainClient},
	} {
		t.Run(name, func(t *testing.T) {
			if name != "Result" {
				mongotest.SkipIfShort(t, "waits for a timeout")
			}
			onAnyServer(t, func(t *testing.T, f *fixture) {
				proxy := mongotest.NewProxy(t, f.server.Addr(t))
				c := deadConnectionCase{fixture: f, worker: f.engine(flow.Options{PollEvery: 50 * time.Millisecond})}
				client := mongotest.Connect(t, proxy.URI(), mongotest.Through(proxy))
				c.client = f.engineOn(client, mongostore.Config{Clock: f.clock, OpTimeout: time.Second}, flow.Options{})
				c.workflow = registerAnsweringWorkflow(c.client)
				w := registerAnsweringWorkflow(c.worker)
				start(f, w, "done", false)
				start(f, w, "open", true)
				f.drain(c.worker)
				proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
					if m.Command == test.command && m.N == test.nth {
						return mongotest.Drop
					}
					return mongotest.Pass
				})
				test.call(distantDeadline(t), c)
				require.GreaterOrEqual(t, proxy.Seen(test.command), test.nth)
			})
		})
	}
}

func readOneItem(ctx context.Context, c deadConnectionCase) {
	items := 0
	for _, err := range c.client.Stream(ctx, "done", 0) {
		require.NoError(c.t, err)
		items++
	}
	require.Equal(c.t, 1, items)
}

func askToDouble(ctx context.Context, c deadConnectionCase) {
	c.run(c.worker)
	var reply int
	require.NoError(c.t, c.client.Ask(ctx, "open", "double", 21, "key", &reply))
	require.Equal(c.t, 42, reply)
}

func drainClient(ctx context.Context, c deadConnectionCase) {
	_, err := c.client.Drain(ctx)
	require.NoError(c.t, err)
}

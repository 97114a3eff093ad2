package flow_test

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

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

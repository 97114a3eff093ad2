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

// engineBeforeFailover returns an engine whose majority reads, once the primary has changed, show the empty database.
func (f *fixture) engineBeforeFailover() (*flow.Engine, *mongotest.Proxy, *mongotest.StaleReads) {
	mongotest.SkipIfShort(f.t, "is a variant of a test of the store")
	proxy := mongotest.NewProxy(f.t, f.server.Addr(f.t))
	stale := mongotest.NewStaleReads(f.t, f.client)
	proxy.OnRequest(stale.Serve)
	client := mongotest.Connect(f.t, proxy.URI(), mongotest.Through(proxy))
	return f.engineOn(client, mongostore.Config{Clock: f.clock}, flow.Options{}), proxy, stale
}

// An engine that took the run for deleted would acknowledge its wake event, and nothing would ever continue the run.
func TestRunThatANewPrimaryDoesNotShowYetContinues(t *testing.T) {
	t.Parallel()
	for name, hasChanged := range map[string]bool{"Unchanged": false, "Signalled": true} {
		t.Run(name, func(t *testing.T) {
			withTransactions(t, func(t *testing.T, f *fixture) {
				e, _, stale := f.engineBeforeFailover()
				other := f.engine(flow.Options{})
				calls := 0
				w := flow.Register(e, "w", func(c *flow.Context, _ int) (int, error) {
					if hasChanged {
						f.expectNoError(other.Signal(f.ctx(), "run", "news", 1, ""))
					}
					f.clock.Advance(2 * time.Second) // so that the step reads the run again
					stale.FailOver()
					return 0, flow.Do(c, "step", func(context.Context) error { calls++; return nil })
				})
				start(f, w, "run", 0)

				f.drain(e)

				f.requireStatus(other, "run", "DONE")
				require.Equal(t, 1, calls)
			})
		})
	}
}

func TestFailedPurgeKeepsTheCheckpointsOfARunThatANewPrimaryDoesNotShowYet(t *testing.T) {
	withTransactions(t, func(t *testing.T, f *fixture) {
		e, proxy, stale := f.engineBeforeFailover()
		w := flow.Register(e, "w", func(c *flow.Context, _ int) (int, error) {
			return 0, flow.Do(c, "step", func(context.Context) error { return nil })
		})
		start(f, w, "run", 0)
		f.drain(e)
		stale.FailOverAfter(proxy, "delete", mongotest.Reject(8000), mongotest.Pass)

		_, err := e.Store().Purge(f.ctx(), mongostore.PurgeOptions{FinishedBefore: f.clock.Now().Add(time.Hour)})

		require.Error(t, err)
		require.Len(t, f.checkpoints(f.engine(flow.Options{}), "run"), 1)
	})
}

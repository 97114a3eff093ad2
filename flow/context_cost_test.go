//go:build !race

// The race detector makes these tests take minutes. make test/large runs them without it.

package flow_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/event"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// measureTraffic returns the bytes of the counted commands and their replies while two engines execute a run in turns.
func measureTraffic(f *fixture, size int, register func(*flow.Engine) *flow.Workflow[int, int], isCounted func(bson.Raw) bool) int64 {
	var bytes atomic.Int64
	var counted sync.Map // the request IDs of the counted commands
	client := f.server.Client(f.t, options.Client().SetMonitor(&event.CommandMonitor{
		Started: func(_ context.Context, e *event.CommandStartedEvent) {
			if isCounted(e.Command) {
				counted.Store(e.RequestID, true)
				bytes.Add(int64(len(e.Command)))
			}
		},
		Succeeded: func(_ context.Context, e *event.CommandSucceededEvent) {
			if _, ok := counted.LoadAndDelete(e.RequestID); ok {
				bytes.Add(int64(len(e.Reply)))
			}
		},
	}))
	var engines [2]*flow.Engine
	var w *flow.Workflow[int, int]
	for i := range engines {
		engines[i] = f.engineOn(client, mongostore.Config{Clock: f.clock}, flow.Options{})
		w = register(engines[i])
		f.drain(engines[i])
	}
	bytes.Store(0)
	run := start(f, w, fmt.Sprint(size), size)
	for turn := 0; ; turn++ {
		activations, err := engines[turn%2].Drain(f.t.Context())
		require.NoError(f.t, err)
		if activations == 0 {
			break
		}
		f.clock.Advance(time.Second)
	}
	total := bytes.Load()
	require.Equal(f.t, size, result(f, run))
	f.t.Logf("size %d: %.2f MB", size, float64(total)/1e6)
	return total
}

func isAnyCommand(bson.Raw) bool { return true }

func readsCheckpoints(command bson.Raw) bool {
	collectionOfGetMore, _ := command.Lookup("collection").StringValueOK()
	target := commandTarget(command)
	return target == "find flow_checkpoints" || target == "aggregate flow_checkpoints" || collectionOfGetMore == "flow_checkpoints"
}

func registerRounds(e *flow.Engine) *flow.Workflow[int, int] {
	return flow.Register(e, "rounds", func(c *flow.Context, rounds int) (sum int, _ error) {
		for i := range rounds {
			err := flow.Sleep(c, fmt.Sprint(i), time.Second)
			n, stepErr := flow.Step(c, fmt.Sprint(i), func(context.Context) (int, error) { return 1, nil })
			if sum += n; errors.Join(err, stepErr) != nil {
				return 0, errors.Join(err, stepErr)
			}
		}
		return sum, nil
	})
}

func TestTrafficOfARunGrowsOnlyWithItsRounds(t *testing.T) {
	mongotest.SkipIfShort(t, "executes 1,100 rounds")
	withTransactions(t, func(t *testing.T, f *fixture) { // messages are larger on a replica set
		few := measureTraffic(f, 100, registerRounds, isAnyCommand)
		many := measureTraffic(f, 1000, registerRounds, isAnyCommand)

		require.LessOrEqual(t, many, int64(40e6))
		require.LessOrEqual(t, many, 12*few)
	})
}

// Only the reads of checkpoints count. The other commands depend on how many children happen to share a wake of their parent.
func TestTrafficOfAParentGrowsOnlyWithItsChildren(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		register := func(e *flow.Engine) *flow.Workflow[int, int] {
			child := flow.Register(e, "child", func(*flow.Context, int) (string, error) { return strings.Repeat("x", 1000), nil })
			return flow.Register(e, "parent", func(c *flow.Context, children int) (int, error) {
				return children, flow.ForEach(c, make([]int, children), 4, func(c *flow.Context, i, _ int) error {
					_, err := flow.RunChild(c, child, fmt.Sprint(c.RunID(), "/", i), 0)
					return err
				})
			})
		}
		children := 250
		few := measureTraffic(f, children, register, readsCheckpoints)
		many := measureTraffic(f, 4*children, register, readsCheckpoints)

		require.Greater(t, few, int64(children*1000), "each result is read")
		require.LessOrEqual(t, many, 5*few)
	})
}

func TestOpTimeoutAppliesToEachCommandThatReadsAHistory(t *testing.T) {
	mongotest.SkipIfShort(t, "stores 35 MiB")
	withTransactions(t, func(t *testing.T, f *fixture) {
		const steps = 7
		var latest atomic.Pointer[time.Time]
		var getMores, reusedDeadlines atomic.Int32
		monitor := &event.CommandMonitor{Started: func(ctx context.Context, e *event.CommandStartedEvent) {
			collection, _ := e.Command.Lookup("collection").StringValueOK()
			if collection != "flow_checkpoints" && commandTarget(e.Command) != "find flow_checkpoints" {
				return
			}
			deadline, _ := ctx.Deadline()
			if previous := latest.Swap(&deadline); e.CommandName == "getMore" {
				if getMores.Add(1); !deadline.After(*previous) {
					reusedDeadlines.Add(1)
				}
			}
		}}
		client := f.server.Client(t, options.Client().SetMonitor(monitor))
		large := func(c *flow.Context) error {
			for i := range steps {
				if _, err := flow.Step(c, fmt.Sprint(i), func(context.Context) (string, error) { return strings.Repeat("x", 5<<20), nil }); err != nil {
					return err
				}
			}
			return awaitBareSignal(c, "end")
		}
		first, e := f.engine(flow.Options{}), f.engineOn(client, mongostore.Config{Clock: f.clock}, flow.Options{})
		registerProcedure(e, "w", large)
		start(f, registerProcedure(first, "w", large), "r", 0)
		f.drain(first)
		require.NoError(t, e.Signal(t.Context(), "r", "end", nil, ""))

		_, err := e.Drain(t.Context()) // a deadline would replace OpTimeout
		require.NoError(t, err)
		d, err := e.Describe(t.Context(), "r")
		require.NoError(t, err)

		require.Equal(t, "DONE", d.Summary.Status)
		require.GreaterOrEqual(t, getMores.Load(), int32(4))
		require.Zero(t, reusedDeadlines.Load())
	})
}

package flow_test

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/event"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// TestEraseHoldsNoPayloads is not parallel, because it measures the heap of the process. It does so at the first and the last write. Both
// are for the root, so no other run is being read then.
func TestEraseHoldsNoPayloads(t *testing.T) {
	mongotest.SkipIfShort(t, "moves large documents")
	const children = 100
	const inputBytes = 200_000
	f := newFixture(t, mongotest.AnyServer(t))
	e := f.engine(flow.Options{})
	input := strings.Repeat("x", inputBytes)
	child := flow.Register(e, "child", func(*flow.Context, string) (int, error) { return 0, nil })
	start(f, registerProcedure(e, "parent", func(c *flow.Context) error {
		return flow.ForEach(c, make([]int, children), children, func(c *flow.Context, i, _ int) error {
			_, err := flow.RunChild(c, child, fmt.Sprint(i), input)
			return err
		})
	}), "r", 0)
	f.drain(e)
	var mu sync.Mutex
	var heaps []float64
	var before float64
	const maxHeld = float64(children*inputBytes) / (1 << 20) / 4
	monitor := &event.CommandMonitor{Started: func(_ context.Context, e *event.CommandStartedEvent) {
		if target := commandTarget(e.Command); strings.HasSuffix(target, " flow_executions") && e.CommandName != "find" &&
			strings.Contains(string(e.Command), "_id\x00\x02\x00\x00\x00r\x00") {
			mu.Lock()
			defer mu.Unlock()
			heaps = append(heaps, heapOnceBelow(before+maxHeld))
		}
	}}
	operator := f.engineOn(f.server.Client(t, options.Client().SetMonitor(monitor)), mongostore.Config{Clock: f.clock}, flow.Options{})
	before = liveHeap()

	require.NoError(t, operator.Erase(f.ctx(), "r"))

	require.Len(t, heaps, 2)
	for _, heap := range heaps {
		t.Logf("Erase holds %.1f MiB for %d children with inputs of %d bytes", heap-before, children, inputBytes)
		require.Less(t, heap-before, maxHeld)
	}
}

// heapOnceBelow returns liveHeap, after waiting up to 4 s for it to fall below limit. The replies of finished commands stay reachable for a
// moment. Erase waits meanwhile, so the memory that it holds itself stays.
func heapOnceBelow(limit float64) float64 {
	heap := liveHeap()
	for began := time.Now(); heap >= limit && time.Since(began) < 4*time.Second; heap = liveHeap() {
		time.Sleep(20 * time.Millisecond)
	}
	return heap
}

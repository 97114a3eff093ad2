package flow_test

import (
	"context"
	"fmt"
	"os"
	"regexp"
	"runtime"
	"runtime/pprof"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/event"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// envWaiting sets the number of waiting runs, and makes the test log the figures for docs/performance.md#workflows.
const envWaiting = "MONGOSTORE_TEST_WAITING"

// The test compares two engines on the real clock. One has no runs, and the other has suspended many.
func TestWaitingRunsHoldNoGoroutinesAndAddNoCommands(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withTransactions(t, func(t *testing.T, f *fixture) {
		runs := mongotest.EnvInt(t, envWaiting, 500) // after 1,000 leases, the test would wait two minutes for idle polls
		require.Positive(t, runs, envWaiting)
		_, unpooled := f.server.Database(t) // query plans need new indexes
		empty, loaded := startObservedEngine(f, f.db), startObservedEngine(f, unpooled)
		heapBefore := liveHeap()

		suspendRuns(f, unpooled, runs)
		suspendedAt := time.Now()

		empty.awaitIdlePolls(t, suspendedAt)
		for _, query := range loaded.awaitIdlePolls(t, suspendedAt) {
			cost := mongotest.Explain(t, f.client.Database(unpooled), query.body)
			require.False(t, cost.CollectionScan(), query.kind)
			require.LessOrEqual(t, cost.KeysExamined, int64(1), query.kind)
			require.Zero(t, cost.DocsExamined, query.kind)
		}
		require.EventuallyWithT(t, func(c *assert.CollectT) {
			assert.Positive(c, loaded.countGoroutines())
			assert.LessOrEqual(c, loaded.countGoroutines(), empty.countGoroutines())
		}, mongotest.Timeout, 100*time.Millisecond)
		if os.Getenv(envWaiting) != "" {
			logIdleCost(t, runs, empty, loaded, heapBefore)
		}
	})
}

func registerWaits(e *flow.Engine) *flow.Workflow[int, string] {
	return flow.Register(e, "wait", func(c *flow.Context, i int) (string, error) {
		switch i % 3 {
		case 0:
			return flow.WaitForSignal[string](c, "approved", 48*time.Hour)
		case 1:
			return flow.WaitForSignal[string](c, "approved", 0)
		}
		return "", flow.Sleep(c, "cooling off", 48*time.Hour)
	})
}

// suspendRuns starts runs as another process would, and returns when all of them are waiting.
func suspendRuns(f *fixture, db string, runs int) {
	const callers = 64
	workflow := registerWaits(f.engineOn(f.client, mongostore.Config{Database: db}, flow.Options{}))
	var wg sync.WaitGroup
	for caller := range callers {
		wg.Go(func() {
			for i := caller; i < runs; i += callers {
				if _, err := workflow.Start(f.t.Context(), fmt.Sprint("run-", i), i); err != nil {
					f.t.Errorf("Start: %v", err)
					return
				}
			}
		})
	}
	wg.Wait()
	require.False(f.t, f.t.Failed())
	scale := time.Duration(1 + runs/10_000)
	require.EventuallyWithT(f.t, func(c *assert.CollectT) {
		waiting, err := f.client.Database(db).Collection("flow_executions").CountDocuments(f.t.Context(), bson.M{"status": "WAITING"})
		require.NoError(c, err)
		assert.EqualValues(c, runs, waiting)
	}, scale*mongotest.Timeout, scale*100*time.Millisecond)
}

// observedEngine is a running engine whose goroutines and commands can be told from those of parallel tests.
type observedEngine struct {
	db string // also the profiler label of its goroutines

	mu     sync.Mutex
	total  int
	latest []timedCommand // bounded, so that it does not distort the heap
}

type timedCommand struct {
	kind string
	body bson.Raw
	at   time.Time
}

// startObservedEngine uses the default settings.
func startObservedEngine(f *fixture, db string) *observedEngine {
	o := &observedEngine{db: db}
	client := f.server.Client(f.t, options.Client().SetMonitor(&event.CommandMonitor{Started: o.record}))
	e := f.engineOn(client, mongostore.Config{Database: db}, flow.Options{})
	registerWaits(e)
	require.NoError(f.t, e.Setup(f.ctx()))
	pprof.Do(f.t.Context(), pprof.Labels("engine", db), func(context.Context) { f.run(e) })
	return o
}

// idlePollInterval is how often an idle engine with the default settings polls.
const idlePollInterval = 5 * time.Second

const (
	findDue     = "find due runs"
	findNextDue = "find the next due time"
)

func (o *observedEngine) record(_ context.Context, e *event.CommandStartedEvent) {
	const maxCommands = 16
	command := timedCommand{kind: e.CommandName, at: time.Now()}
	for operator, kind := range map[string]string{"$lte": findDue, "$gt": findNextDue} {
		if !e.Command.Lookup("filter", "due_at", operator).IsZero() {
			command.kind, command.body = kind, slices.Clone(e.Command)
		}
	}
	o.mu.Lock()
	defer o.mu.Unlock()
	o.total++
	o.latest = append(o.latest[max(len(o.latest)-maxCommands, 0):], command)
}

func (o *observedEngine) commands() (total int, latest []timedCommand) {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.total, slices.Clone(o.latest)
}

// awaitIdlePolls waits until the engine's latest commands are nothing but polls of two queries, each after a whole
// poll interval without any command. A slow machine only lengthens those pauses. It returns the last poll, which
// began after the given time.
func (o *observedEngine) awaitIdlePolls(t *testing.T, after time.Time) (poll []timedCommand) {
	t.Helper()
	want := []string{findNextDue, "pause", findDue, findNextDue}
	require.EventuallyWithT(t, func(c *assert.CollectT) {
		_, latest := o.commands()
		var got []string
		for i, command := range latest {
			if i > 0 && command.kind != findNextDue && command.at.Sub(latest[i-1].at) >= idlePollInterval {
				got = append(got, "pause")
			}
			got = append(got, command.kind)
		}
		require.Equal(c, want, got[max(len(got)-len(want), 0):])
		poll = latest[len(latest)-2:]
		assert.True(c, poll[0].at.After(after))
	}, mongotest.Timeout+2*time.Minute, 20*time.Millisecond) // a relay polls every second while it counts as busy
	return poll
}

// labelledStack matches the start of an entry in the goroutine profile: the number of goroutines, and their label.
var labelledStack = regexp.MustCompile(`(?m)^(\d+) @.*\n# labels: \{"engine":"(.*)"\}$`)

// countGoroutines relies on goroutines inheriting the labels of the goroutine that starts them.
func (o *observedEngine) countGoroutines() (count int) {
	var profile strings.Builder
	_ = pprof.Lookup("goroutine").WriteTo(&profile, 1) // a Builder never fails
	for _, match := range labelledStack.FindAllStringSubmatch(profile.String(), -1) {
		if n, _ := strconv.Atoi(match[1]); match[2] == o.db {
			count += n
		}
	}
	return count
}

// liveHeap returns the heap of the whole process in MiB, so it is meaningful only if no other test runs.
func liveHeap() float64 {
	runtime.GC()
	runtime.GC() // a sync.Pool keeps its contents for one more cycle
	var stats runtime.MemStats
	runtime.ReadMemStats(&stats)
	return float64(stats.HeapAlloc) / (1 << 20)
}

func logIdleCost(t *testing.T, runs int, empty, loaded *observedEngine, heapBefore float64) {
	const window = 30 * time.Second
	emptyBefore, _ := empty.commands()
	loadedBefore, _ := loaded.commands()
	<-time.After(window)
	emptyAfter, _ := empty.commands()
	loadedAfter, _ := loaded.commands()
	const format = "%d waiting runs: %d goroutines, %.1f MiB of heap, %d commands in %v"
	t.Logf(format, 0, empty.countGoroutines(), heapBefore, emptyAfter-emptyBefore, window)
	t.Logf(format, runs, loaded.countGoroutines(), liveHeap(), loadedAfter-loadedBefore, window)
}

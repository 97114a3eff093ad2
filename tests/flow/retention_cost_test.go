package flow_test

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/event"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/internal/testenv/proxy"
)

// cleanupCost counts commands, and their bytes in both directions.
type cleanupCost struct{ commands, bytes int }

// meteredEngine is an engine whose traffic is counted, except for the driver's and the notifier's.
type meteredEngine struct {
	*flow.Engine
	f               *fixture
	commands, bytes atomic.Int64
}

func newMeteredEngine(f *fixture, opts flow.Options) *meteredEngine {
	m := &meteredEngine{f: f}
	var counted sync.Map // request IDs
	monitor := &event.CommandMonitor{
		Started: func(_ context.Context, e *event.CommandStartedEvent) {
			if !proxy.IsHousekeeping(e.CommandName) && !proxy.IsNotifierCommand(e.Command) {
				counted.Store(e.RequestID, true)
				m.commands.Add(1)
				m.bytes.Add(int64(len(e.Command)))
			}
		},
		Succeeded: func(_ context.Context, e *event.CommandSucceededEvent) {
			if _, ok := counted.LoadAndDelete(e.RequestID); ok {
				m.bytes.Add(int64(len(e.Reply)))
			}
		},
	}
	m.Engine = f.engineOn(f.server.Client(f.t, options.Client().SetMonitor(monitor)), mongostore.Config{Clock: f.clock}, opts)
	require.NoError(f.t, m.Setup(f.ctx()))
	return m
}

// drainAfter advances the clock, and returns the cost of one Drain.
func (m *meteredEngine) drainAfter(d time.Duration, what string) cleanupCost {
	m.f.clock.Advance(d)
	m.commands.Store(0)
	m.bytes.Store(0)
	m.f.drain(m.Engine)
	cost := cleanupCost{int(m.commands.Load()), int(m.bytes.Load())}
	m.f.t.Logf("%s: %d commands, %d bytes", what, cost.commands, cost.bytes)
	return cost
}

const agingInputBytes = 2000

// startAgingRuns executes runs with one step and a large input. They then sleep, unless sleep is zero.
func startAgingRuns(f *fixture, count int, sleep time.Duration, isPaused bool) {
	e := f.engine(flow.Options{Retention: -1})
	w := flow.Register(e, "w", func(c *flow.Context, _ string) (int, error) {
		if err := new(stepJournal).do(c, "work"); err != nil || sleep == 0 {
			return 0, err
		}
		return 0, flow.Sleep(c, "nap", sleep)
	})
	forEachRun := func(do func(id string) error) {
		const callers = 32
		var wg sync.WaitGroup
		for caller := range callers {
			wg.Go(func() {
				for i := caller; i < count; i += callers {
					assert.NoError(f.t, do(fmt.Sprint("run-", i)))
				}
			})
		}
		wg.Wait()
	}
	forEachRun(func(id string) error {
		_, err := w.Start(f.t.Context(), id, fmt.Sprintf("%*s", agingInputBytes, id))
		return err
	})
	_, err := e.Drain(f.t.Context()) // a busy machine may need longer than f.drain allows
	require.NoError(f.t, err)
	if isPaused {
		forEachRun(func(id string) error { _, err := e.Store().Pause(f.t.Context(), id); return err })
	}
}

func TestIdleHourCostsAsLittleWithOldRunsAsOnTheFirstDay(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	const day = 24 * time.Hour
	for name, c := range map[string]struct {
		retention, sleep time.Duration
		isPaused         bool
	}{"Sleeping": {sleep: 1000 * day}, "KeptForever": {retention: -1}, "Paused": {isPaused: true}} {
		t.Run(name, func(t *testing.T) {
			onAnyServer(t, func(t *testing.T, f *fixture) {
				runs, opts := 2000, flow.Options{Retention: c.retention}
				startAgingRuns(f, runs, c.sleep, c.isPaused)
				e := newMeteredEngine(f, opts)
				e.drainAfter(0, "start")
				firstDay := e.drainAfter(time.Hour, "first day")
				requireIdle := func(cost cleanupCost, extraCommands int) {
					t.Helper()
					assert.LessOrEqual(t, cost.commands, firstDay.commands+extraCommands)
					assert.Less(t, cost.bytes, firstDay.bytes+1000*(1+extraCommands))
				}
				requireScan := func(cost cleanupCost) {
					t.Helper()
					assert.LessOrEqual(t, cost.commands, firstDay.commands+2+2*(1+runs/1000))
					assert.Less(t, cost.bytes, runs*agingInputBytes/5, "snapshots were transferred")
				}
				require.LessOrEqual(t, firstDay.commands, 3)
				e.drainAfter(30*day-90*time.Minute, "before the cutoff")

				requireScan(e.drainAfter(time.Hour, "crossing the cutoff"))
				requireIdle(e.drainAfter(time.Hour, "idle hour"), 0)
				other := newMeteredEngine(f, opts)
				requireIdle(other.drainAfter(time.Hour, "fresh engine"), 1)
				requireScan(e.drainAfter(7*day, "full scan"))
				requireIdle(other.drainAfter(time.Hour, "after another engine's full scan"), 1)
				requireIdle(other.drainAfter(time.Hour, "next idle hour"), 0)
				require.Equal(t, 1, countStoredCheckpoints(f, "run-0"))
			})
		})
	}
}

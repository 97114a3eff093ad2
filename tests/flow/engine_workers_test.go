package flow_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// pollUntil is for state that no event announces.
func pollUntil(f *fixture, what string, condition func() bool) {
	f.t.Helper()
	for ctx := f.ctx(); !condition(); time.Sleep(10 * time.Millisecond) {
		require.NoError(f.t, ctx.Err(), "waiting until %s", what)
	}
}

// registerLongJob registers the workflow "long", whose step records where it runs and lasts until the test ends.
func registerLongJob(f *fixture, e *flow.Engine, begun *stepJournal, engineName string) *flow.Workflow[int, int] {
	return registerProcedure(e, "long", func(c *flow.Context) error {
		return new(stepJournal).do(c, "work", func() {
			begun.add(engineName)
			<-f.t.Context().Done()
		})
	})
}

func registerShortJob(e *flow.Engine) *flow.Workflow[int, int] {
	return registerProcedure(e, "short", func(c *flow.Context) error { return new(stepJournal).do(c, "work") })
}

// The clock stands still, so a run that the busy engine keeps leased never begins.
func TestBusyEngineLeavesLongRunsToAnIdleOne(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var begun stepJournal
		opts := flow.Options{Workers: 4, LeaseFor: time.Hour, PollEvery: 20 * time.Millisecond}
		busy, idle := f.engine(opts), f.engine(opts)
		long, short := registerLongJob(f, busy, &begun, "busy"), registerShortJob(busy)
		registerLongJob(f, idle, &begun, "idle")
		for i := range 20 { // short runs teach the engine to claim ahead
			start(f, short, fmt.Sprint("short ", i), 0)
		}
		f.clock.Advance(time.Second)
		for i := range 8 {
			start(f, long, fmt.Sprint("long ", i), 0)
		}
		registerShortJob(idle)

		f.run(busy)
		pollUntil(f, "the first engine is busy", func() bool { return len(begun.all()) >= 4 })
		f.run(idle)
		pollUntil(f, "all runs have begun", func() bool { return len(begun.all()) >= 8 })

		require.Equal(t, []string{"busy", "busy", "busy", "busy", "idle", "idle", "idle", "idle"}, begun.all())
	})
}

func TestRunsSuspectedOfCrashesDoNotHoldUpNewRuns(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		for range 2 {
			p := newFreezingProcess(f)
			long := registerProcedure(p.Engine, "long", func(c *flow.Context) error { return new(stepJournal).do(c, "work", p.freeze) })
			for i := range 8 {
				start(f, long, fmt.Sprint("long ", i), 0)
			}
			require.True(t, p.drainUntilFrozen(8))
		}
		var begun stepJournal
		e := f.engine(flow.Options{Workers: 8, LeaseFor: time.Hour, PollEvery: 20 * time.Millisecond})
		registerLongJob(f, e, &begun, "")
		short := registerShortJob(e)
		f.run(e)
		pollUntil(f, "suspects have begun", func() bool { return len(begun.all()) >= 4 })

		f.clock.Advance(time.Second) // the new run is due after the suspects
		result(f, start(f, short, "new", 0))

		require.Len(t, begun.all(), 4, "after two crashes, suspects get half of the workers")
	})
}

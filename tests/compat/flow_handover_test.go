package compat

import (
	"context"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
	wf "github.com/execstore/mongostore/tests/compat/workflows"
)

// runUntilIdle runs the engine of the first queue until stop is called, and returns once that engine is idle.
func (f *fleet) runUntilIdle(app *wf.App) (stop func()) {
	ctx, cancel := context.WithCancel(f.t.Context())
	idle, ended := f.watch.NextIdlePoll(), make(chan error, 1)
	go func() { ended <- app.Engines[""].Run(ctx) }()
	stop = sync.OnceFunc(func() { cancel(); assert.NoError(f.t, <-ended) })
	f.t.Cleanup(stop)
	mongotest.Receive(f.t, idle)
	return stop
}

// testFlowCommitsTakeAndEndLeases starts the scenarios on an idle current engine, while the release serves both queues.
func testFlowCommitsTakeAndEndLeases(t *testing.T, f *fleet) {
	f.do("old", wf.Command{Verb: "run"})
	stop := f.runUntilIdle(f.current.App)
	f.start(scenario{name: "short", script: wf.NewScript(charge), end: "DONE charge"}, 1) // takes and ends its lease on any machine
	for _, s := range scenarios {
		f.start(s, 1)
	}
	pollUntil(f, func(unfinished []wf.Summary) bool { return len(unfinished) == 0 })
	stop()
	f.do("old", wf.Command{Verb: "stop"})
	f.do("old", wf.Command{Verb: "drain"}) // a stop may have come before a child's notification was acked
	f.requireEnds()
	counts := f.watch.Counts()
	t.Logf("%+v", counts)
	require.Positive(t, counts.HandedOver, "handovers")
	require.Positive(t, counts.Ended, "commits that end a lease")
}

// testFlowTakesOverHandedOverRun stalls a step under a lease that Start took, and that has expired by the release's clock.
func testFlowTakesOverHandedOverRun(t *testing.T, f *fleet) {
	began := make(chan struct{}, 1)
	proceed, release := context.WithCancel(t.Context())
	defer release()
	cfg := mongostore.Config{Database: f.database, Clock: mongostoretest.NewClock(f.now.Add(-time.Hour)), OpTimeout: mongotest.Timeout}
	app, err := wf.New(f.client, cfg, wf.Options{Name: "stalled", AfterEffect: func(_ string, call wf.Call) {
		if call.Name == ship.Name {
			began <- struct{}{}
			<-proceed.Done()
		}
	}})
	require.NoError(t, err)
	stop := f.runUntilIdle(app)
	require.NoError(t, app.Start(t.Context(), "", "run", wf.NewScript(charge, bill, ship)))
	mongotest.Receive(t, began)
	require.Equal(t, 1, f.watch.Counts().Taken)
	f.do("old", wf.Command{Verb: "drain"})
	release()
	stop()

	require.Equal(t, "DONE charge bill ship", endOf(readRuns(t, app)["run"]))
	requireOnlyScheduleIsPending(t, f.current.App)
	logs := requireEffectsOnce(t, app, "stalled")
	require.Equal(t, []string{"stalled"}, processesOf(logs["run charge"]))
	require.Equal(t, []string{"stalled", "old"}, processesOf(logs["run ship"]))
}

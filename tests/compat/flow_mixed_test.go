package compat

import (
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	wf "github.com/execstore/mongostore/tests/compat/workflows"
)

// TestMixedVersionsFlow runs engines of the current code and of the latest release on the same queues.
func TestMixedVersionsFlow(t *testing.T) {
	b := useBuilds(t)
	t.Parallel()
	program := b.program(t, latestRelease, flowPeerPackage)
	for name, test := range map[string]func(*testing.T, *fleet){
		"Alternately": testFlowAlternately, "LongHistory": testFlowLongHistory, "Concurrently": testFlowConcurrently,
		"CommitsTakeAndEndLeases": testFlowCommitsTakeAndEndLeases, "HandedOverLeaseExpires": testFlowTakesOverHandedOverRun,
		"ReleaseRepeatsASignal": testFlowReleaseRepeatsASignal,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			test(t, startFleet(t, program, flow.StepOptions{}))
		})
	}
	t.Run("ConcurrentlyWithRepeatableSteps", func(t *testing.T) {
		t.Parallel()
		testFlowConcurrently(t, startFleet(t, program, flow.StepOptions{MayRepeatAfterCrash: true}))
	})
}

// testFlowAlternately starts the scenarios before a turn of each version, so that each handover occurs in both directions.
func testFlowAlternately(t *testing.T, f *fleet) {
	alternate(f, 30, wf.TickEvery/3, func(turn int) {
		if turn < 2 {
			f.startScenarios()
		}
	})
	logs := f.requireEnds()
	requireHandovers(t, f.runs, logs)
	require.Equal(t, []string{"old"}, processesOf(logs[tickID(wf.Epoch.Add(wf.TickEvery))+" report"]))
	require.Equal(t, []string{"new"}, processesOf(logs[tickID(wf.Epoch.Add(2*wf.TickEvery))+" report"]))
}

// testFlowLongHistory lets the release add checkpoints between any two activations by one current engine, which
// must not replay from an outdated cache.
func testFlowLongHistory(t *testing.T, f *fleet) {
	id := f.start(longScenario(), 0)
	alternate(f, 4*(firstRounds+secondRounds), wf.Moment, func(int) {})
	logs := f.requireEnds()
	requireHandovers(t, f.runs, logs)
	require.Equal(t, []string{"old"}, processesOf(logs[id+" continue"]), "the release must end the generation that the current engine has cached")
	run, err := f.current.Read(t.Context(), "", id)
	require.NoError(t, err)
	require.Len(t, run.Checkpoints, secondRounds*checkpointsPerRound)
}

// testFlowReleaseRepeatsASignal lets the release send a signal again that the current code has stored, as a repeated webhook may.
func testFlowReleaseRepeatsASignal(t *testing.T, f *fleet) {
	f.do("new", wf.Command{Verb: "start", Run: "run", Script: wf.NewScript(awaitGo)})
	for _, sender := range []string{"new", "old"} {
		f.do(sender, wf.Command{Verb: "signal", Run: "run", Name: "go", Payload: "now"})
	}
	require.Equal(t, 1, readRuns(t, f.current.App)["run"].UnreadSignals)
}

// alternate lets the versions take turns at draining both queues until all runs have ended.
func alternate(f *fleet, maxTurns int, turnLength time.Duration, beforeTurn func(turn int)) {
	for turn := 0; ; turn++ {
		beforeTurn(turn)
		f.setClocks(f.now.Add(turnLength))
		f.do(version(turn), wf.Command{Verb: "drain"})
		unfinished := f.sendDueActions()
		if len(unfinished) == 0 {
			return
		}
		require.Less(f.t, turn, maxTurns, "unfinished runs: %+v", unfinished)
	}
}

func requireHandovers(t *testing.T, runs []*scenarioRun, logs map[string]wf.StepLog) {
	for _, r := range runs {
		for _, steps := range r.handovers {
			first, second := processesOf(logs[r.id+steps[0]]), processesOf(logs[r.id+steps[1]])
			require.NotEqual(t, first[len(first)-1], second[len(second)-1], "one version ran both %q of %s", steps, r.id)
		}
	}
}

// testFlowConcurrently runs both versions, and stops them in turn while runs are executing. The clocks advance by
// less than a lease in total, so no lease expires however slow the machine is.
func testFlowConcurrently(t *testing.T, f *fleet) {
	run, stop := wf.Command{Verb: "run"}, wf.Command{Verb: "stop"}
	for _, stopped := range []string{"", "old", "", "new"} {
		f.do("old", run)
		f.do("new", run)
		if stopped != "" {
			f.do(stopped, stop)
		}
		tick := f.now.Truncate(wf.TickEvery).Add(wf.TickEvery)
		f.setClocks(tick)
		ids := f.startScenarios()
		// Waits for the tick, which the next one would replace, and for a step, so that each version does some work.
		pollUntil(f, func([]wf.Summary) bool {
			logs := f.stepLogs()
			return logs[tickID(tick)+" count"].LedgerEntries > 0 && slices.ContainsFunc(ids, func(id string) bool { return len(logs[id+" charge"].Attempts) > 0 })
		})
	}
	f.do("new", run)
	steps, restarts := 0, 0
	pollUntil(f, func(unfinished []wf.Summary) bool {
		if n := len(f.stepLogs()); n > steps { // only after progress, or the stops could starve the runs
			f.do(version(restarts), stop)
			f.do(version(restarts), run)
			steps, restarts = n, restarts+1
		}
		return len(unfinished) == 0
	})
	f.do("old", stop)
	f.do("new", stop)
	f.do("new", wf.Command{Verb: "drain"}) // a stop may have come before a child's notification was acked
	f.requireEnds()
	t.Logf("%d runs, %d steps, %d restarts", len(f.runs), steps, restarts)
}

// pollUntil sends the due actions and ends short waits, until isDone reports true. Even at its timeout, it has advanced
// the clocks by less than wf.TickEvery.
func pollUntil(f *fleet, isDone func(unfinished []wf.Summary) bool) {
	for deadline := time.Now().Add(mongotest.Timeout); ; time.Sleep(20 * wf.Moment) {
		unfinished := f.sendDueActions()
		if isDone(unfinished) {
			return
		}
		require.True(f.t, time.Now().Before(deadline), "unfinished runs: %+v", unfinished)
		f.setClocks(f.now.Add(wf.Moment))
	}
}

package compat

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	wf "github.com/execstore/mongostore/tests/compat/workflows"
)

// lastReleaseWithoutPeriods knows neither ended_periods, keys_in nor the key of a copied checkpoint.
const lastReleaseWithoutPeriods = "2417f21"

// periodsFleet is a fleet whose current engines keep periods, with the run of one subtest.
type periodsFleet struct{ strictFleet }

// TestMixedVersionsPeriods lets an engine that keeps periods share runs with the last release that lacks Options.KeepPeriods.
func TestMixedVersionsPeriods(t *testing.T) {
	b := useBuilds(t)
	t.Parallel()
	program := b.program(t, lastReleaseWithoutPeriods, strictPeerPackage)
	for name, test := range map[string]func(periodsFleet){
		"OldContinue": testOldContinueLeavesAGap, "OldRerun": testOldRerunLeavesAGap, "OldScan": testOldScanDeletesKeptPeriods,
		"OldRewind": testOldRewindHidesKeys, "NewRewind": testReleaseContinuesRewoundRunWithKeys, "SameKeys": testReleaseUsesTheSameKeys,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			test(periodsFleet{strictFleet{startFleet(t, program, flow.StepOptions{}, func(o *flow.Options) { o.KeepPeriods = 10 }), name}})
		})
	}
}

// monthsOf returns a script with a period for each name, which has a step of that name and then waits for the signal "go".
func monthsOf(names ...string) wf.Script {
	calls := []wf.Call{wf.Step(names[0]), awaitGo}
	if len(names) > 1 {
		calls = append(calls, wf.Continue(monthsOf(names[1:]...).Calls...))
	}
	return wf.NewScript(calls...)
}

// endMonths lets each process in turn end a period.
func (f periodsFleet) endMonths(processes ...string) {
	for _, process := range processes {
		f.advance(time.Second)
		f.do("old", wf.Command{Verb: "signal", Run: f.id, Name: awaitGo.Name, Payload: f.now.Format(time.TimeOnly)})
		f.drain(process)
	}
}

func (f periodsFleet) describe() *flow.Description {
	f.t.Helper()
	d, err := f.current.Engines[""].Describe(f.t.Context(), f.id)
	require.NoError(f.t, err)
	return d
}

func (f periodsFleet) describePeriod(number int) *flow.Description {
	f.t.Helper()
	d, err := f.current.Engines[""].DescribePeriod(f.t.Context(), f.id, number)
	require.NoError(f.t, err)
	return d
}

// seenKey returns the key of a step's attempt, which counts from 0.
func (f periodsFleet) seenKey(step string, attempt int) string {
	return f.stepLogs()[f.id+" "+step].Attempts[attempt].IdempotencyKey
}

// requireMonths takes the step of each period, from the first to the current one, or "" for a period that is not kept.
func (f periodsFleet) requireMonths(steps ...string) {
	t := f.t
	require.Equal(t, len(steps), f.describe().Period)
	for i, step := range steps {
		if step == "" {
			_, err := f.current.Engines[""].DescribePeriod(t.Context(), f.id, i+1)
			require.ErrorIs(t, err, mongostore.ErrNotFound, "period %d", i+1)
			continue
		}
		d := f.describePeriod(i + 1)
		require.Zero(t, d.MissingCheckpoints, step)
		require.Equal(t, "step "+step, d.Checkpoints[0].Name)
		require.Equal(t, f.seenKey(step, 0), d.IdempotencyKey("step "+step), step)
	}
	for _, period := range f.describe().EndedPeriods {
		checkpoints := f.describePeriod(period.Number).Checkpoints
		require.Len(t, checkpoints, 2)
		require.Equal(t, checkpoints[0].At, period.StartedAt, "period %d", period.Number)
		require.Equal(t, checkpoints[1].At, period.EndedAt, "period %d", period.Number)
	}
}

func testOldContinueLeavesAGap(f periodsFleet) {
	f.begin(monthsOf("jan", "feb", "mar", "apr", "may", "jun"))
	f.endMonths("new", "old")
	f.requireMonths("jan", "", "mar")
	f.endMonths("old", "new", "new")
	f.requireMonths("jan", "", "", "apr", "may", "jun")
}

func testOldRerunLeavesAGap(f periodsFleet) {
	f.begin(monthsOf("jan", "feb"))
	f.endMonths("new", "new")
	f.do("old", wf.Command{Verb: "rerun", Run: f.id, Script: monthsOf("mar", "apr")})
	f.drain("new")
	f.endMonths("new")
	f.requireMonths("jan", "", "mar", "apr")
}

func testOldScanDeletesKeptPeriods(f periodsFleet) {
	f.sendByOld("terminate", "schedule tick") // or it would catch up with a month of ticks
	f.begin(monthsOf("jan", "feb", "mar"))
	f.endMonths("new")

	f.advance(31 * 24 * time.Hour)
	f.drain("old")

	d := f.describePeriod(1)
	require.Empty(f.t, d.Checkpoints)
	require.Equal(f.t, 2, d.MissingCheckpoints)
	f.endMonths("new")
	require.Zero(f.t, f.describePeriod(2).MissingCheckpoints)
	f.requireAttempts(f.id+" feb", "new")
}

func (f periodsFleet) beginThreeSteps() {
	f.begin(wf.NewScript(wf.Step("a"), wf.Step("b"), wf.Step("c"), awaitGo, ship))
}

func (f periodsFleet) rewindByNew(from string) {
	f.repairPaused(f.id, func(e *flow.Engine) error { return e.Rewind(f.t.Context(), f.id, from) })
}

func keysOfThreeSteps(d *flow.Description) []string {
	return []string{d.IdempotencyKey("step a"), d.IdempotencyKey("step b"), d.IdempotencyKey("step c")}
}

func testOldRewindHidesKeys(f periodsFleet) {
	f.beginThreeSteps()
	f.rewindByNew("step c") // its record of the keys must not count for the next rewind
	f.drain("new")
	f.rewindByOld("step b", "")
	unreached := f.describe()
	f.drain("new")
	require.Equal(f.t, []string{"", f.seenKey("b", 1), f.seenKey("c", 2)}, keysOfThreeSteps(unreached))
	require.Equal(f.t, []string{"", "", ""}, keysOfThreeSteps(f.describe()))

	f.rewindByNew("step c")
	f.drain("new")

	require.Equal(f.t, []string{"", "", f.seenKey("c", 3)}, keysOfThreeSteps(f.describe()))
	require.Equal(f.t, []string{"", "", ""}, keysOfThreeSteps(f.describePeriod(3)))
	require.Equal(f.t, []string{f.seenKey("a", 0), f.seenKey("b", 0), f.seenKey("c", 0)}, keysOfThreeSteps(f.describePeriod(1)))
}

func testReleaseContinuesRewoundRunWithKeys(f periodsFleet) {
	f.beginThreeSteps()
	f.rewindByNew("step b")
	f.signal("old", f.id)
	f.drainAndRequire("old", "DONE a b c now ship")

	require.Equal(f.t, []string{f.seenKey("a", 0), f.seenKey("b", 1), f.seenKey("c", 1)}, keysOfThreeSteps(f.describe()))
}

// testReleaseUsesTheSameKeys lets each version retry a step that has failed in the other.
func testReleaseUsesTheSameKeys(f periodsFleet) {
	f.begin(wf.NewScript(wf.Flaky("a"), wf.Flaky("b"), wf.Broken("c")))
	f.advanceAndDrain("old")
	f.advanceAndDrain("new")
	f.do("old", wf.Command{Verb: "repair and resume", Run: f.id, Name: "c"})
	f.drainAndRequire("old", "DONE a b c")

	d := f.describe()
	for step, processes := range map[string][]string{"a": {"new", "old"}, "b": {"old", "new"}, "c": {"new", "old"}} {
		key := d.IdempotencyKey("step " + step)
		want := []wf.Attempt{{Process: processes[0], IdempotencyKey: key}, {Process: processes[1], IdempotencyKey: key}}
		require.Equal(f.t, want, f.stepLogs()[f.id+" "+step].Attempts)
	}
	require.Equal(f.t, f.seenKey("c", 1), d.IdempotencyKey("retry 1 c"))
}

package compat

import (
	"cmp"
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/flow"
	wf "github.com/execstore/mongostore/tests/compat/workflows"
)

// lastReleaseWithoutStrict knows neither first_later_signal, exceptions nor sent_at.
const lastReleaseWithoutStrict = "2417f21"

var (
	strictOrder      = wf.NewScript(charge, awaitGo, ship).WithUndo(refund)
	firstLaterSignal = [][]string{{"cancelled", "first_later_signal"}}
)

// strictFleet is a fleet whose current engines are strict, with the run of one subtest.
type strictFleet struct {
	*fleet
	id string
}

// TestMixedVersionsStrict lets a strict engine share runs with the last release that lacks Options.Strict.
func TestMixedVersionsStrict(t *testing.T) {
	b := useBuilds(t)
	t.Parallel()
	program := b.program(t, lastReleaseWithoutStrict, strictPeerPackage)
	runCases := func(t *testing.T, cases map[string]func(strictFleet)) *fleet {
		f := startFleet(t, program, flow.StepOptions{}, func(o *flow.Options) { o.Strict = true })
		for name, test := range cases {
			t.Run(name, func(t *testing.T) {
				f.t, f.old.t = t, t
				test(strictFleet{f, name})
			})
		}
		return f
	}
	t.Run("Handovers", func(t *testing.T) {
		t.Parallel()
		f := runCases(t, map[string]func(strictFleet){
			"OldCancel": testOldCancelHasNoOrder, "LaterSignal": testOldSignalFollowsCancel, "EarlierSignal": testOldSignalPrecedesCancel,
			"OldCleanUp": testReleaseKeepsOrderInCleanUp, "SecondCancel": testOldCancelAfterEndedCancel,
			"Blocked": testReleaseContinuesBlockedRun, "BlockedAndCancelled": testReleaseCancelsBlockedRun,
			"SelectInTime": func(f strictFleet) { testReleaseContinuesSelectUntil(f, time.Second-wf.Moment) },
			"SelectLate":   func(f strictFleet) { testReleaseContinuesSelectUntil(f, time.Second, "old") },
			"SentAt":       testReleaseReadsSentAt,
		})
		requireEffectsOnce(t, f.current.App)
		requireOnlyScheduleIsPending(t, f.current.App)
	})
	t.Run("Rewinds", func(t *testing.T) {
		t.Parallel()
		f := runCases(t, map[string]func(strictFleet){
			"OldException": testStrictContinuesOldRewind, "NewException": testReleaseKeepsExceptions,
			"EarlierException": testOldRewindForgetsEarlierException,
		})
		requireOnlyScheduleIsPending(t, f.current.App)
	})
}

// begin lets the strict engine execute a new run until it waits.
func (f strictFleet) begin(script wf.Script) {
	f.do("old", wf.Command{Verb: "start", Run: f.id, Script: script})
	f.drain("new")
}

func (f strictFleet) cancelByNew() { f.do("new", wf.Command{Verb: "cancel", Run: f.id}) }

func (f strictFleet) signalOther() {
	f.do("old", wf.Command{Verb: "signal", Run: f.id, Name: awaitOther.Name, Payload: "other"})
}

func (f strictFleet) drainAndRequire(process, state string) {
	f.t.Helper()
	f.drain(process)
	f.requireState(f.id, state)
}

func (f strictFleet) requireBlocked(missedCall string) {
	f.t.Helper()
	before := f.stepLogs()
	f.drain("new")
	require.Contains(f.t, f.inspect(f.id).Summary.Outcome, `does not reach the stored call "`+missedCall+`"`)
	require.Equal(f.t, before, f.stepLogs())
}

// advanceAndDrain ends the first backoff of a blocked run.
func (f strictFleet) advanceAndDrain(process string) {
	f.advance(time.Second)
	f.drain(process)
}

func testOldCancelHasNoOrder(f strictFleet) {
	f.begin(strictOrder)
	f.sendByOld("cancel", f.id)
	f.signal("new", f.id)
	require.NotContains(f.t, string(f.inspect(f.id).Data), "first_later_signal")
	f.drainAndRequire("new", "CANCELLED charge now refund") // the later signal wins, as without Strict
}

func testOldSignalFollowsCancel(f strictFleet) {
	f.begin(strictOrder)
	f.cancelByNew()
	f.requireKept(f.id, firstLaterSignal, func() {
		f.signal("old", f.id)
		f.sendByOld("cancel", f.id)
	})
	f.drainAndRequire("new", "CANCELLED charge refund")
}

func testOldSignalPrecedesCancel(f strictFleet) {
	f.begin(strictOrder)
	f.signal("old", f.id)
	f.cancelByNew()
	f.requireKept(f.id, firstLaterSignal, f.signalOther)
	f.drainAndRequire("new", "CANCELLED charge now refund")
}

func testReleaseKeepsOrderInCleanUp(f strictFleet) {
	f.begin(strictOrder.WithUndo(refund, awaitGo, wf.Step("notify")))
	f.cancelByNew()
	f.requireKept(f.id, firstLaterSignal, func() { f.drainAndRequire("old", "WAITING signal go#2") })
	f.signal("old", f.id)
	f.drainAndRequire("new", "CANCELLED charge refund now notify")
	f.requireAttempts(f.id+" refund", "old")
}

// testOldCancelAfterEndedCancel checks that the number of a cancellation that ContinueAsNew has ended does not apply to the next one.
func testOldCancelAfterEndedCancel(f strictFleet) {
	f.begin(wf.NewScript(charge, awaitOther).WithUndo(wf.Continue(awaitGo)))
	f.cancelByNew()
	f.drainAndRequire("new", "WAITING signal go#1")
	f.advance(time.Second)
	f.signal("old", f.id)
	f.sendByOld("cancel", f.id)
	f.drainAndRequire("new", "DONE charge now")
}

// deployRenamedCharge gives only the strict engine a wrong deploy.
func (f strictFleet) deployRenamedCharge() {
	f.current.Deployed[f.id] = func(c *flow.Context) error { return f.current.Interpret(c, wf.Step("pay")) }
}

func testReleaseContinuesBlockedRun(f strictFleet) {
	f.begin(wf.NewScript(charge, awaitGo, ship, awaitOther, bill))
	f.deployRenamedCharge()
	f.signal("old", f.id)
	f.requireBlocked("step charge")
	f.advanceAndDrain("old")
	f.requireState(f.id, "WAITING signal other#1")
	delete(f.current.Deployed, f.id)
	f.signalOther()
	f.drainAndRequire("new", "DONE charge now ship other bill")
	f.requireAttempts(f.id+" ship", "old")
}

func testReleaseCancelsBlockedRun(f strictFleet) {
	f.begin(strictOrder)
	f.deployRenamedCharge()
	f.cancelByNew()
	f.requireBlocked("step charge")
	f.advanceAndDrain("old")
	f.requireState(f.id, "CANCELLED charge refund")
}

// testReleaseContinuesSelectUntil sends a signal after the delay. The release's Select has no timeout, so it must use the stored deadline.
func testReleaseContinuesSelectUntil(f strictFleet, delay time.Duration, lateAttempts ...string) {
	deadline := f.now.Add(time.Second)
	f.current.Deployed[f.id] = func(c *flow.Context) error {
		_, err := flow.SelectUntil(c, awaitGo.Name, deadline, flow.OnSignal[string](awaitGo.Name))
		if errors.Is(err, flow.ErrTimeout) {
			err = f.current.Interpret(c, wf.Step("late"))
		}
		return cmp.Or(err, f.current.Interpret(c, awaitOther), f.current.Interpret(c, ship))
	}
	f.do("old", wf.Command{Verb: "deploy select", Run: f.id, Name: awaitGo.Name, Script: wf.NewScript(awaitOther, ship)})
	f.begin(wf.NewScript())
	f.advance(delay)
	f.signal("old", f.id)
	f.advanceAndDrain("old")
	f.requireState(f.id, "WAITING signal other#1")
	f.signalOther()
	f.drainAndRequire("new", "DONE deployed")
	f.requireAttempts(f.id+" late", lateAttempts...)
	f.requireAttempts(f.id+" ship", "new")
}

// requireSentAt counts the run's checkpoints that have the field.
func (f strictFleet) requireSentAt(want int64) {
	f.t.Helper()
	checkpoints := f.client.Database(f.database).Collection("flow_checkpoints")
	count, err := checkpoints.CountDocuments(f.t.Context(), bson.M{"_id.run": f.id, "sent_at": bson.M{"$exists": true}})
	require.NoError(f.t, err)
	require.Equal(f.t, want, count)
}

func testReleaseReadsSentAt(f strictFleet) {
	f.begin(wf.NewScript(awaitGo, charge, awaitOther, ship, awaitGo))
	f.signal("old", f.id)
	f.drain("new")
	f.signalOther()
	f.sendByOld("describe", f.id)
	f.drainAndRequire("old", "WAITING signal go#2")
	f.requireSentAt(1)
	f.do("old", wf.Command{Verb: "signal", Run: f.id, Name: awaitGo.Name, Payload: "again"})
	f.drainAndRequire("new", "DONE now charge other ship again")
}

// beginSteps leaves the run in its last wait, with a consumed signal among its checkpoints.
func (f strictFleet) beginSteps() {
	f.begin(wf.NewScript(wf.Step("a"), wf.Step("b"), awaitGo, charge, awaitOther, ship))
	f.signal("old", f.id)
	f.drainAndRequire("new", "WAITING signal other#1")
	f.requireSentAt(1)
}

func (f strictFleet) rewindByOld(from, except string) {
	f.sendByOld("pause", f.id)
	f.do("old", wf.Command{Verb: "rewind", Run: f.id, Name: from, Payload: except})
	f.sendByOld("end pause", f.id)
}

// finishSteps requires that no rewind has repeated the excepted step.
func (f strictFleet) finishSteps() {
	f.t.Helper()
	f.signalOther()
	f.drainAndRequire("new", "DONE a b now charge other ship")
	f.requireAttempts(f.id+" charge", "new")
	f.requireAttempts(f.id+" ship", "new")
}

func testStrictContinuesOldRewind(f strictFleet) {
	f.beginSteps()
	f.rewindByOld("step b", "step charge")
	f.drainAndRequire("new", "WAITING signal other#1")
	f.finishSteps()
	f.requireAttempts(f.id+" a", "new")
	f.requireAttempts(f.id+" b", "new", "new")
}

func testReleaseKeepsExceptions(f strictFleet) {
	f.beginSteps()
	f.repairPaused(f.id, func(e *flow.Engine) error { return e.Rewind(f.t.Context(), f.id, "step b", "step charge") })
	f.requireKept(f.id, [][]string{{"exceptions"}}, func() { f.drainAndRequire("old", "WAITING signal other#1") })
	f.finishSteps()
	f.requireAttempts(f.id+" b", "new", "old")
}

// testOldRewindForgetsEarlierException shows a limit. A second rewind keeps the exception of the first, but the release does not list
// it. The strict engine then blocks the run, until a rewind names the exception again.
func testOldRewindForgetsEarlierException(f strictFleet) {
	f.beginSteps()
	f.rewindByOld("step a", "step charge")
	f.drainAndRequire("new", "WAITING signal other#1")
	f.rewindByOld("step b", "")
	f.requireBlocked("step charge")
	f.rewindByOld("step a", "step charge")
	f.drainAndRequire("new", "WAITING signal other#1")
	f.finishSteps()
	f.requireAttempts(f.id+" a", "new", "new", "new")
	f.requireAttempts(f.id+" b", "new", "new", "new")
}

package compat

import (
	"context"
	"encoding/json"
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	wf "github.com/execstore/mongostore/tests/compat/workflows"
)

// Releases 3 and 4 have no actions. In these tests the release interprets a run's script, and the current code has a newer function.

const (
	maxReleaseBackoff = 5 * time.Minute // after the release has refused a run
	undoBackoff       = 24 * time.Hour
)

var (
	// oldStep records an attempt if the release calls the function. In a cancelled run, the script's refund does that.
	oldStep     = wf.Step("old-code")
	errRejected = errors.New("rejected")
)

// actionFleet is a fleet whose current engine has an action.
type actionFleet struct {
	*fleet
	commit string
	book   *flow.Action[booking, int]
}

// booking is the action's input: the effects of its two functions.
type booking struct {
	Run      string
	Do, Undo wf.Call
}

// testFlowActions uses one database for all cases, because its setup is slow. Each finishes its runs.
func testFlowActions(t *testing.T, commit, program string) {
	t.Run("Actions", func(t *testing.T) {
		t.Parallel()
		f := &actionFleet{fleet: startFleet(t, program, flow.StepOptions{}, nil), commit: commit}
		f.book = flow.RegisterAction(f.current.Engines[""], "book",
			func(ctx context.Context, b booking) (int, error) { return f.current.Perform(ctx, b.Run, b.Do) },
			func(ctx context.Context, b booking, _ int) error {
				_, err := f.current.Perform(ctx, b.Run, b.Undo)
				return err
			}, flow.StepOptions{Backoff: func(int) time.Duration { return undoBackoff }})
		for _, test := range []func(*actionFleet){
			testReleaseRefusesActionsForMonths, testReleaseRefusesCachedRun, testReleaseRefusesFirstAttempt, testReleaseNotifiesParentWithAction,
			testReleaseKeepsDecision, testRerunIgnoresLeftOverDecision,
			testReleaseAcceptsRoles, testOldPaymentIsNotReported, testCancelReachesOldStepBehindAction, testCancelSearchesForOldStep,
		} {
			test(f)
		}
		f.drain("new")
		requireOnlyScheduleIsPending(t, f.current.App)
		requireEffectsOnce(t, f.current.App)
	})
}

// book is an action, whose undo has the given effect.
func book(name string, undo wf.Call) wf.Call {
	return wf.Call{Kind: "action", Name: name, Calls: []wf.Call{undo}}
}

var (
	bookHotel, bookFlight = book("hotel", wf.Step("free-hotel")), book("flight", wf.Step("free-flight"))
	keep, reject          = wf.Call{Kind: "keep"}, wf.Call{Kind: "reject"}
)

// deploy makes the current code replace the run's script with the calls.
func (f *actionFleet) deploy(id string, calls ...wf.Call) {
	f.current.Deployed[id] = func(c *flow.Context) (err error) {
		for _, call := range calls {
			switch call.Kind {
			case "action":
				_, err = f.book.Do(c, call.Name, booking{id, wf.Step(call.Name), call.Calls[0]})
			case "keep":
				flow.Keep(c)
			case "reject":
				err = errRejected
			default:
				err = f.current.Interpret(c, call)
			}
			if err != nil {
				return err
			}
		}
		return nil
	}
}

// beginDeployed lets the current code begin a run with the calls. For the release, the run's only call is oldStep.
func (f *actionFleet) beginDeployed(id string, calls ...wf.Call) {
	f.deploy(id, calls...)
	f.startWith(id, flow.StartOptions{}, oldStep)
	f.drain("new")
}

func (f *actionFleet) describe(id string) *flow.Description {
	f.t.Helper()
	d, err := f.current.Engines[""].Describe(f.t.Context(), id)
	require.NoError(f.t, err, id)
	return d
}

// requireActions checks the run's status, followed by the states of its actions.
func (f *actionFleet) requireActions(id, want string) {
	f.t.Helper()
	d := f.describe(id)
	got := []string{d.Summary.Status}
	for _, action := range d.Actions {
		got = append(got, action.Step+" "+action.State)
	}
	require.Equal(f.t, want, strings.Join(got, ", "), id)
}

// requireRefused checks that the release has failed on the run's record, has not called the function, and will try again.
func (f *actionFleet) requireRefused(id string) {
	f.t.Helper()
	f.requireAttempts(id + " " + oldStep.Name)
	f.requireAttempts(id + " " + refund.Name)
	run := f.inspect(id)
	require.Equal(f.t, "RUNNING", run.Summary.Status, id)
	require.NotNil(f.t, run.Stuck, id)
	require.Contains(f.t, run.Stuck.LastError, `has the unknown kind "action"`, id)
	require.Empty(f.t, run.Dead, id)
}

func (f *actionFleet) requireErrorInRelease(verb, id, want string) {
	f.t.Helper()
	line, err := json.Marshal(wf.Command{Verb: verb, Run: id})
	require.NoError(f.t, err)
	f.old.send(string(line))
	reply, err := f.old.replies.ReadString('\n')
	require.NoError(f.t, err)
	require.Contains(f.t, reply, want)
}

func (f *actionFleet) drainAfterRefusal() {
	f.advance(maxReleaseBackoff)
	f.drain("new")
}

// testReleaseRefusesActionsForMonths exceeds a relay's default limits of ten attempts and seven days, and the retention.
func testReleaseRefusesActionsForMonths(f *actionFleet) {
	f.beginDeployed("signalled", bookHotel, awaitGo)
	f.beginDeployed("cancelled", bookHotel, keep, bookFlight, awaitGo)
	f.beginDeployed("slept", bookHotel, wf.Sleep("nap", time.Hour), reject)
	f.signal("old", "signalled")
	f.sendByOld("cancel", "cancelled")
	const attempts = 15
	for range attempts {
		f.advance(4 * 24 * time.Hour)
		f.drain("old")
	}
	for _, id := range []string{"signalled", "cancelled", "slept"} {
		f.requireRefused(id)
		require.GreaterOrEqual(f.t, f.inspect(id).Stuck.Attempts, attempts, id)
		f.requireErrorInRelease("describe", id, "unknown kind")
	}

	f.drainAfterRefusal()
	f.requireActions("signalled", "DONE, hotel kept")
	f.requireActions("cancelled", "CANCELLED, hotel kept, flight undone")
	f.requireActions("slept", "FAILED, hotel undone")
	f.requireAttempts("signalled free-hotel")
	f.requireAttempts("cancelled free-hotel")
	f.requireAttempts("cancelled free-flight", "new")
	f.requireAttempts("slept free-hotel", "new")
}

// testReleaseRefusesCachedRun adds the record to a history that is large enough for the cache of release 4.
func testReleaseRefusesCachedRun(f *actionFleet) {
	awaitText := wf.Signal("text", 0)
	f.startWith("cached", flow.StartOptions{}, awaitText, awaitGo, oldStep)
	require.NoError(f.t, f.current.Engines[""].Signal(f.t.Context(), "cached", "text", strings.Repeat("x", 32<<10), ""))
	f.drain("old")
	f.deploy("cached", awaitText, awaitGo, bookHotel, awaitGo)
	f.signal("new", "cached")
	f.drain("new")
	f.sendByOld("cancel", "cached")
	f.drain("old")
	f.requireRefused("cached")

	f.drainAfterRefusal()
	f.requireActions("cached", "CANCELLED, hotel undone")
}

// testReleaseRefusesFirstAttempt lets the release take over a run whose snapshot is as Start has left it, and that has only a record.
func testReleaseRefusesFirstAttempt(f *actionFleet) {
	began, ended := make(chan struct{}, 1), make(chan error, 1)
	proceed, release := context.WithCancel(f.t.Context())
	defer release()
	stall := flow.RegisterAction(f.current.Engines[""], "stall", func(context.Context, int) (int, error) {
		began <- struct{}{}
		<-proceed.Done()
		return 1, nil
	}, func(context.Context, int, int) error { return nil })
	f.current.Deployed["stalled"] = func(c *flow.Context) error {
		_, err := stall.Do(c, "hotel", 0)
		return errors.Join(err, errRejected)
	}
	f.startWith("stalled", flow.StartOptions{}, oldStep)
	go func() { ended <- f.current.Do(f.t.Context(), wf.Command{Verb: "drain"}) }()
	mongotest.Receive(f.t, began)
	f.do("old", wf.Command{Verb: "set clock", Now: f.now.Add(time.Hour)}) // no renewal by the current engine's clock lasts that long
	f.drain("old")
	f.requireRefused("stalled")
	release()
	require.NoError(f.t, mongotest.Receive(f.t, ended))

	f.advance(time.Hour)
	f.drainAfterRefusal()
	f.requireActions("stalled", "FAILED, hotel undone")
	f.sendByOld("delete", "stalled")
}

func testReleaseNotifiesParentWithAction(f *actionFleet) {
	f.beginDeployed("parent", bookHotel, wf.Child("", "kid", awaitGo, wf.Broken("pay")))
	f.signal("old", "parent/kid")
	f.drain("old")
	f.requireAttempts("parent/kid pay", "old")
	f.requireRefused("parent")

	f.drainAfterRefusal()
	f.requireActions("parent", "FAILED, hotel undone")
	f.requireErrorInRelease("resume", "parent", flow.ErrFinished.Error())
	f.requireErrorInRelease("resume", "parent/kid", flow.ErrFinished.Error())
}

var membersOfUndo = [][]string{{"undoing"}, {"calls", "undo flight", "role"}}

// beginFailingUndo leaves a run that has undone its last action, and waits to retry the undo of the one before.
func (f *actionFleet) beginFailingUndo(id string) {
	f.beginDeployed(id, bookHotel, book("flight", wf.Broken("free-flight")), book("car", wf.Step("free-car")), wf.Broken("pay"))
	f.requireActions(id, "RETRYING, hotel undoing, flight undoing, car undone")
}

func testReleaseKeepsDecision(f *actionFleet) {
	const id = "undoing"
	f.beginFailingUndo(id)
	f.deploy(id, bookHotel, bookFlight, ship) // would succeed, if the decision were lost
	f.requireKept(id, membersOfUndo, func() { f.signal("old", id) })
	for _, tc := range []struct {
		wake     func()
		attempts int
	}{
		{func() { f.sendByOld("resume", id) }, 2},
		{func() { f.advance(undoBackoff) }, 3},
		{func() { f.sendByOld("cancel", id) }, 3},
	} {
		f.requireKept(id, membersOfUndo, func() { tc.wake(); f.drain("old") })
		f.requireRefused(id)
		f.drainAfterRefusal()
		f.requireState(id, "RETRYING undo flight")
		require.Len(f.t, f.stepLogs()[id+" free-flight"].Attempts, tc.attempts)
	}

	f.do("old", wf.Command{Verb: "repair and resume", Run: id, Name: "free-flight"})
	f.drain("new")
	f.requireActions(id, "FAILED, hotel undone, flight undone, car undone")
	require.Contains(f.t, f.inspect(id).Summary.Outcome, `"pay"`)
	f.requireAttempts(id+" free-hotel", "new")
	f.requireAttempts(id+" free-car", "new")
	f.requireAttempts(id + " ship")
	f.requireErrorInRelease("resume", id, flow.ErrFinished.Error())
}

func testRerunIgnoresLeftOverDecision(f *actionFleet) {
	for _, process := range []string{"old", "new"} {
		if process == "old" && f.commit == thirdRelease { // it has no reruns
			continue
		}
		id := "rerun-by-" + process
		f.beginFailingUndo(id)
		f.requireKept(id, [][]string{{"undoing"}}, func() { f.sendByOld("terminate", id) })
		f.requireActions(id, "FAILED, hotel open, flight open, car undone")
		require.ErrorIs(f.t, f.current.Engines[""].Resume(f.t.Context(), id), flow.ErrFinished)

		f.deploy(id, book("train", wf.Step("free-train")), awaitGo)
		f.do(process, wf.Command{Verb: "rerun", Run: id, Script: wf.NewScript(oldStep)})
		require.Equal(f.t, process == "old", strings.Contains(string(f.inspect(id).Data), `"undoing"`))
		f.drain("new")
		f.requireActions(id, "WAITING, train open")
		f.sendByOld("cancel", id)
		f.drain("new")
		f.requireActions(id, "CANCELLED, train undone")
		f.requireAttempts(id + " free-hotel")
	}
}

package compat

import (
	"context"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/event"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
	wf "github.com/execstore/mongostore/tests/compat/workflows"
)

// Release 3 has no limits. These tests check what it does to the runs and steps that the current code has given tickets.

const (
	runsCollection = "flow_executions"
	atLimit        = "WAITING limit l k"
)

var ticket = flow.Ticket{Limit: "l", Key: "k"}

// withOneSlot declares the limit of ticket for the first queue, and gives each of its steps stepTicket.
func withOneSlot(stepTicket flow.Ticket) func(*flow.Options) {
	return func(o *flow.Options) {
		if o.Queue == "" {
			o.Limits, o.Step.Ticket = map[string]flow.Limit{"l": {Total: flow.Quota{Concurrency: 1}}}, stepTicket
		}
	}
}

// limitedFleet is a fleet whose current code declares a limit with one slot.
type limitedFleet struct {
	*fleet
	admitter *flow.Engine
	onClaim  func() // called before each claim of runs by admitter
}

func startLimitedFleet(t *testing.T, oldProgram string, stepTicket flow.Ticket) *limitedFleet {
	f := &limitedFleet{fleet: startFleet(t, oldProgram, flow.StepOptions{}, withOneSlot(stepTicket))}
	monitor := &event.CommandMonitor{Started: func(_ context.Context, e *event.CommandStartedEvent) {
		collection, _ := e.Command.Lookup("find").StringValueOK()
		if collection == runsCollection && !e.Command.Lookup("filter", "due_at", "$lte").IsZero() {
			f.onClaim()
		}
	}}
	cfg := mongostore.Config{Database: f.database, Clock: mongostoretest.NewClock(f.now), OpTimeout: mongotest.Timeout}
	client := mongotest.ReplicaSet(t).Client(t, options.Client().SetMonitor(monitor))
	app, err := wf.New(client, cfg, wf.Options{Name: "new", Configure: withOneSlot(stepTicket)})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, app.Close(context.Background())) })
	f.admitter = app.Engines[""]
	admin.ForStore(f.admitter.Store()).ExtendClaimTimeout()
	return f
}

// afterPass lets the current code admit what it can, and calls fn before it claims any run. That drain then continues.
func (f *limitedFleet) afterPass(fn func()) {
	claiming, drained := make(chan struct{}), make(chan error, 1)
	proceed, release := context.WithCancel(f.t.Context())
	defer release()
	f.onClaim = sync.OnceFunc(func() { close(claiming); <-proceed.Done() })
	go func() { _, err := f.admitter.Drain(f.t.Context()); drained <- err }()
	mongotest.Receive(f.t, claiming)
	fn()
	release()
	require.NoError(f.t, mongotest.Receive(f.t, drained))
}

func (f *limitedFleet) enqueue(id string, calls ...wf.Call) {
	require.NoError(f.t, f.current.StartWith(f.t.Context(), id, wf.NewScript(calls...), flow.StartOptions{Ticket: ticket}))
}

// setOpen makes the limit admit nothing, or restores its quota.
func (f *limitedFleet) setOpen(isOpen bool) {
	quota := &flow.Quota{Concurrency: -1}
	if isOpen {
		quota = nil
	}
	require.NoError(f.t, f.admitter.SetQuota(f.t.Context(), "l", "", quota))
}

func (f *limitedFleet) requireUse(holders, waiting int) {
	f.t.Helper()
	all, err := f.admitter.LimitStats(f.t.Context())
	require.NoError(f.t, err)
	require.Len(f.t, all, 1)
	require.Equal(f.t, []int{holders, waiting}, []int{all[0].Holders, all[0].Waiting}, "holders and waiting tickets")
}

// storedTickets returns the top-level field of a run's document.
func (f *limitedFleet) storedTickets(id string) bson.Raw {
	doc, err := f.client.Database(f.database).Collection(runsCollection).FindOne(f.t.Context(), bson.M{"_id": id}).Raw()
	require.NoError(f.t, err)
	return doc.Lookup("tickets").Document()
}

func (f *limitedFleet) isIndexed(id string) bool {
	return !f.storedTickets(id).Lookup("limit").IsZero()
}

func (f *limitedFleet) requireIdle() {
	f.requireUse(0, 0)
	requireOnlyScheduleIsPending(f.t, f.current.App)
	requireEffectsOnce(f.t, f.current.App)
}

// testFlowRunTickets uses one database for all cases, because its setup is slow. Each leaves the limit idle.
func testFlowRunTickets(t *testing.T, oldProgram string) {
	f := startLimitedFleet(t, oldProgram, flow.Ticket{})
	for _, test := range []func(*limitedFleet){
		testReleaseExecutesOnlyAdmittedRuns, testReleaseTerminatesRuns, testReleaseCancelsQueuedRuns, testReleaseResumesRuns,
	} {
		test(f)
		f.requireIdle()
	}
}

func testReleaseExecutesOnlyAdmittedRuns(f *limitedFleet) {
	f.enqueue("first", charge, awaitGo, wf.Continue(wf.Signal("again", 0), ship))
	f.enqueue("second", charge)
	f.drain("old")
	f.requireState("first", atLimit)
	require.Empty(f.t, f.stepLogs())

	f.afterPass(func() {
		admitted := f.storedTickets("first")
		f.drain("old")
		f.requireState("first", "WAITING "+atGo)
		f.signal("old", "first")
		f.drain("old")
		require.Equal(f.t, admitted, f.storedTickets("first"))
	})
	f.do("new", wf.Command{Verb: "signal", Run: "first", Name: "again", Payload: "later"}) // copies the snapshot's tickets
	f.afterPass(func() {
		f.requireUse(1, 1)
		f.drain("old")
		f.requireState("first", "DONE charge now later ship")
		f.requireState("second", atLimit)
	})
	f.drain("new") // the release sends no nudge
	f.requireState("second", "DONE charge")
	f.requireAttempts("first charge", "old")
	f.requireAttempts("first ship", "old")
}

func testReleaseTerminatesRuns(f *limitedFleet) {
	f.enqueue("holder", awaitGo)
	f.enqueue("terminated", charge)
	f.enqueue("behind", charge)
	f.drain("new")
	f.requireUse(1, 2)
	f.do("old", wf.Command{Verb: "terminate", Run: "terminated"})
	f.do("old", wf.Command{Verb: "terminate", Run: "holder"})
	require.True(f.t, f.isIndexed("terminated"))

	f.drain("new")
	require.False(f.t, f.isIndexed("terminated"))
	f.requireState("terminated", "FAILED failed: terminated")
	f.requireAttempts("terminated charge")
	f.requireState("behind", "DONE charge")
}

// testReleaseCancelsQueuedRuns lets each version take the activation that the release's Cancel has caused.
func testReleaseCancelsQueuedRuns(f *limitedFleet) {
	for _, process := range []string{"old", "new"} {
		id := "cancelled-" + process
		f.setOpen(false)
		f.enqueue(id, awaitGo, ship)
		f.do("old", wf.Command{Verb: "cancel", Run: id})
		f.drain(process)
		f.setOpen(true)
		f.drain("new")
		f.requireState(id, "CANCELLED ")
		require.False(f.t, f.isIndexed(id))
	}
}

// testReleaseResumesRuns lets each version take the activation of a run that the release has reopened without a new ticket.
func testReleaseResumesRuns(f *limitedFleet) {
	for process, whileClosed := range map[string]string{"old": "DONE bill charge ship", "new": atLimit} {
		id := "resumed-" + process
		f.enqueue(id, bill, wf.Broken("charge"), ship)
		f.drain("new")
		f.requireUse(0, 0)
		f.setOpen(false)
		f.do("old", wf.Command{Verb: "repair and resume", Run: id, Name: "charge"})
		f.drain(process)
		f.requireState(id, whileClosed)
		f.setOpen(true)
		f.drain("new")
		f.requireState(id, "DONE bill charge ship")
		f.requireAttempts(id+" charge", "new", process)
	}
}

func testFlowStepTickets(t *testing.T, oldProgram string) {
	f := startLimitedFleet(t, oldProgram, ticket)
	startWaiting := func(id string, script wf.Script) {
		f.setOpen(false)
		f.do("new", wf.Command{Verb: "start", Run: id, Script: script})
		f.drain("new")
		f.requireState(id, atLimit)
	}

	startWaiting("suspended", wf.NewScript(charge, awaitGo, ship))
	startWaiting("behind", wf.NewScript(charge))
	f.setOpen(true)
	f.afterPass(func() {
		f.drain("old")
		f.requireState("suspended", "WAITING "+atGo)
		f.requireUse(1, 1)
	})
	f.drain("new") // the release has suspended the run with the slot of its step
	f.requireState("behind", "DONE charge")
	f.requireUse(0, 0)
	f.signal("old", "suspended")
	f.drain("new")
	f.requireState("suspended", "DONE charge now ship")
	f.requireAttempts("suspended charge", "old")

	// The release never cancels the first step of an activation. After its commit, a new engine must assume that the step has begun.
	for _, process := range []string{"old", "new"} {
		id := "cancelled-" + process
		startWaiting(id, wf.NewScript(charge, awaitGo).WithUndo(wf.Step("refund")))
		f.do("old", wf.Command{Verb: "cancel", Run: id})
		f.drain(process)
		f.setOpen(true)
		f.drain("new")
		f.requireState(id, "CANCELLED charge refund")
		require.False(t, f.isIndexed(id))
	}
	f.requireIdle()
}

package flow

import (
	"encoding/json"
	"slices"
	"strings"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/texts"
	"github.com/execstore/mongostore/internal/base/wait"
	"github.com/execstore/mongostore/internal/runs/runlog"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

const (
	wakeEvent     = `"wake"`
	notifyEvent   = `"notify"`
	wakeTimerPath = "wake"
)

// run is the stored state of a run. Each activation loads it whole, although the input and the unread signals can be large.
type run struct {
	mongostore.Header
	runformat.State
}

type (
	checkpoint     = runlog.Checkpoint
	generationID   = runlog.GenerationID
	payload        = runformat.Payload
	signal         = runformat.Signal
	request        = runformat.Request
	cancellation   = runformat.Cancellation
	callState      = runformat.CallState
	stepOrChildRef = runformat.FailedCall
	busyPeriod     = runformat.Period
)

// ExecutionLabels implements mongostore.Labeled.
func (r *run) ExecutionLabels() map[string]string { return r.Labels }

func (e *Engine) newGeneration(input payload) runformat.GenerationState {
	return runformat.GenerationState{Generation: bson.NewObjectIDFromTimestamp(e.now()), Input: input}
}

func (r *run) isSuspended() bool { return runformat.IsSuspended(r.Status) }

// holdsSchedule reports whether r is the own run of a fixed or an editable schedule.
func (r *run) holdsSchedule() bool {
	return runformat.IsSchedule(r.ID, r.DefinitionID) || runformat.IsCron(r.ID, r.DefinitionID, r.Input)
}

func (r *run) generationID() generationID { return generationID{Generation: r.Generation, Run: r.ID} }

// generations returns the generations that rewinds have replaced, followed by the current one. Only the first ObjectID has the time at
// which its generation began, because a rewind gives its generation a timestamp in the future.
func (r *run) generations() []bson.ObjectID {
	return append(slices.Clip(r.CurrentRewind().Earlier), r.Generation)
}

// hasStarted reports whether r has started child, either in its current generation or in one that a rewind has replaced.
func (r *run) hasStarted(child *run) bool {
	return child.ParentID == r.ID && slices.Contains(r.generations(), child.Parent.Generation)
}

// isUnfinishedIn reports whether the run is unfinished and in the given generation.
func (r *run) isUnfinishedIn(generation bson.ObjectID) bool {
	return r.Generation == generation && !runformat.IsFinished(r.Status)
}

func (r *run) hasPendingCall(matches func(name string, call callState) bool) bool {
	for name, call := range r.Calls {
		if call.Pending && matches(name, call) {
			return true
		}
	}
	return false
}

func (r *run) waitsForSignal(name string) bool {
	return r.hasPendingCall(func(_ string, call callState) bool { return call.Signal == name })
}

func (r *run) endBackoffs(isAffected func(name string) bool) {
	for name, call := range r.Calls {
		if (call.Attempts > 0 || call.Postponed > 0) && isAffected(name) {
			call.Until = time.Time{}
			r.Calls[name] = call
		}
	}
}

// activate makes the run due for an activation.
func (r *run) activate(ch *mongostore.Changes) {
	r.cancelTimer(ch)
	r.Status = runformat.Running
	r.Outcome = ""
	r.ActivePath = ""
	ch.Emits = append(ch.Emits, mongostore.Emit{Event: json.RawMessage(wakeEvent)})
}

// wake makes a suspended run due, unless the run still waits for its own slot or its start time.
func (r *run) wake(ch *mongostore.Changes) {
	if r.isSuspended() && !r.isQueued() && !r.isDelayed() {
		r.activate(ch)
	}
}

// forceWake is like wake, and also raises Wakeups. An activation in progress may have read r before the caller's change. When it finds that
// Wakeups has grown, it asks for another activation instead of suspending the run.
func (r *run) forceWake(ch *mongostore.Changes) {
	r.Wakeups++
	r.wake(ch)
}

func (r *run) cancelTimer(ch *mongostore.Changes) {
	if r.isSuspended() {
		ch.Timers = append(ch.Timers, mongostore.TimerOp{Path: wakeTimerPath, Cancel: true})
	}
}

// suspend sets the status and the timer for the pending calls. A blocked run waits only for its next retry.
func (r *run) suspend(ch *mongostore.Changes, children []Pending) {
	pending := r.pendingCalls(children)
	if r.Blocked.Pending {
		pending = pending[:1]
	}
	r.Status = runformat.Waiting
	r.Outcome = ""
	var names []string
	earliest := r.pendingDeadline()
	for _, call := range pending {
		names = append(names, call.Name)
		if call.Attempts > 0 || r.Calls[call.Name].Postponed > 0 {
			r.Status = runformat.Retrying
			r.Outcome = call.Error
		}
		earliest = wait.EarlierDeadline(earliest, call.Until)
	}
	r.ActivePath = texts.Truncate(strings.Join(names, ", "))
	if !earliest.IsZero() {
		ch.Timers = append(ch.Timers, mongostore.TimerOp{Path: wakeTimerPath, FireAt: earliest})
	}
}

// pendingCalls returns the pending calls sorted by name. The caller passes the waits for children, because r does not store them. If it
// did, a run with 1,000 children would rewrite up to 1,000 waits each time that a child finishes.
func (r *run) pendingCalls(children []Pending) []Pending {
	pending := slices.Concat(children, r.pendingTickets())
	add := func(name string, call callState) {
		if call.Pending {
			pending = append(pending, Pending{Name: name, Error: call.Error, Attempts: call.Attempts, Since: call.Since, Until: call.Until})
		}
	}
	add(runformat.BlockedCall, r.Blocked)
	for name, call := range r.Calls {
		add(name, call)
	}
	return sortedByName(pending)
}

func sortedByName(pending []Pending) []Pending {
	slices.SortFunc(pending, func(a, b Pending) int { return strings.Compare(a.Name, b.Name) })
	return pending
}

// finish gives the run a final status. If the run is a child, finish also emits the event that notifies its parent.
func (r *run) finish(ch *mongostore.Changes, status, message string) {
	r.cancelTimer(ch)
	r.Status = status
	r.Outcome = message
	r.ActivePath = ""
	r.Calls = r.callsKeptWhenFinished()
	r.Blocked = callState{}
	r.FailedSteps = nil
	r.Failure = runformat.Failure{}
	r.Failing = runformat.Failing{}
	r.Undoing = runformat.Undoing{}
	r.dropTickets(ticket.IsWaiting)
	if r.ParentID != "" {
		ch.Emits = append(ch.Emits, mongostore.Emit{TargetID: r.ParentID, Event: json.RawMessage(notifyEvent)})
	}
}

// toStorableText truncates an error's text and replaces its NUL characters, so that a run or a checkpoint can store it.
func toStorableText(message string) string {
	return strings.ReplaceAll(texts.Truncate(message), "\x00", "\uFFFD")
}

// shorten cuts a text after about maxBytes.
func shorten(text string, maxBytes int) string {
	if len(text) <= maxBytes {
		return text
	}
	return strings.ToValidUTF8(text[:maxBytes], "") + "..."
}

// roundUpForTimer rounds a deadline up to a time that a timer stores exactly. Otherwise the timer would fire too early,
// again and again.
func roundUpForTimer(t time.Time) time.Time {
	unit := time.Microsecond
	if t.Year() > 2240 { // timers are stored as float64 seconds, which cannot hold microseconds that far ahead
		unit = time.Second
	}
	return t.Add(unit - 1).Truncate(unit).UTC()
}

// withKey sets a key of m and returns m. If m is nil, it first creates the map.
func withKey[K comparable, V any](m map[K]V, key K, value V) map[K]V {
	if m == nil {
		m = map[K]V{}
	}
	m[key] = value
	return m
}

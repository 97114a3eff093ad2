package flow

import (
	"encoding/json"
	"slices"
	"strings"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/texts"
)

// The statuses of a run. A RUNNING run has exactly one wake event and no timer. A WAITING or RETRYING run is
// suspended: it has no event, and a timer at its earliest deadline. A finished child has a notify event.
const (
	statusRunning   = "RUNNING"
	statusWaiting   = "WAITING"
	statusRetrying  = "RETRYING"
	statusDone      = "DONE"
	statusFailed    = "FAILED"
	statusCancelled = "CANCELLED"
)

const (
	wakeEvent   = `"wake"`
	notifyEvent = `"notify"`
	timerPath   = "wake"
)

// run is the snapshot of a run. docs/storage-format.md describes its fields.
type run struct {
	mongostore.Header
	generationState
	Result         payload           `json:"result,omitzero"`
	Signals        []signal          `json:"signals,omitempty"`         // unread, oldest first
	DroppedSignals []signal          `json:"dropped_signals,omitempty"` // the latest that did not decode and had to make space
	LastSignal     int64             `json:"last_signal,omitempty"`
	Cancel         bool              `json:"cancel,omitempty"`
	Wakeups        int64             `json:"wakeups,omitempty"`        // counts the calls of interrupt
	RetryRequests  int64             `json:"retry_requests,omitempty"` // counts the calls of Resume, for an activation in progress
	Labels         map[string]string `json:"labels,omitempty"`
	Carried        map[string]string `json:"carried,omitempty"`
	Parent         parentLink        `json:"parent,omitzero"`
	CleanVersion   int64             `json:"clean_version,omitempty"` // see isClean
	BusyPeriods    []period          `json:"busy_periods,omitempty"`  // of a schedule; see storeBusyPeriod
}

// generationState is the part of a run that ContinueAsNew replaces.
type generationState struct {
	Generation      bson.ObjectID        `json:"generation"`
	Input           payload              `json:"input"`
	InheritedCancel bool                 `json:"inherited_cancel,omitempty"` // the generation began cancelled
	Calls           map[string]callState `json:"calls,omitempty"`            // by checkpoint name
	Blocked         callState            `json:"blocked,omitzero"`
	FailedSteps     []string             `json:"failed_steps,omitempty"` // the steps that Resume would retry
	Resumes         map[string]int       `json:"resumes,omitempty"`      // by step name
	Failure         failureRecord        `json:"failure,omitzero"`
	ResumedChildren map[string]int       `json:"resumed_children,omitempty"` // by run ID
}

// callState is the state of a call that has no checkpoint yet. It is kept even if a replay does not reach the call.
type callState struct {
	Since       time.Time `json:"since,omitzero"`
	Until       time.Time `json:"until,omitzero"` // the deadline of a wait, or the end of a backoff
	Attempts    int       `json:"attempts,omitempty"`
	Error       string    `json:"error,omitempty"`
	Signal      string    `json:"signal,omitempty"`
	Cancelled   bool      `json:"cancelled,omitempty"`   // no process may attempt the step
	Pending     bool      `json:"pending,omitempty"`     // the latest activation stopped at this call
	Interrupted bool      `json:"interrupted,omitempty"` // the step's latest attempt has no outcome
	MustFinish  bool      `json:"must_finish,omitempty"` // the step has failed, and has StepOptions.IgnoreCancel
	ReachedAt   int       `json:"reached_at,omitempty"`  // see markReachedCalls
	Added       bool      `json:"added,omitempty"`       // a replay reached the call before it had caught up; see position
}

// parentLink says, together with Header.ParentID, where a child's result goes.
type parentLink struct {
	Queue      string        `json:"queue,omitempty"`
	Generation bson.ObjectID `json:"generation"`
	Seq        int           `json:"seq"` // for the parent's checkpoint, as is StartedAt
	StartedAt  time.Time     `json:"started_at"`
	Resumes    int           `json:"resumes,omitempty"` // how often the parent has resumed this child
}

// ExecutionLabels implements mongostore.Labeled.
func (r *run) ExecutionLabels() map[string]string { return r.Labels }

func (e *Engine) newGeneration(input payload) generationState {
	return generationState{Generation: bson.NewObjectIDFromTimestamp(e.now()), Input: input}
}

func isFinished(status string) bool {
	return status == statusDone || status == statusFailed || status == statusCancelled
}

func (r *run) isSuspended() bool { return r.Status == statusWaiting || r.Status == statusRetrying }

// isAt reports whether the run is unfinished and in the given generation.
func (r *run) isAt(generation bson.ObjectID) bool {
	return r.Generation == generation && !isFinished(r.Status)
}

// isClean reports whether, as of the run's last commit, every attempt that has begun has a stored outcome. The mark is
// a version, because a commit by an earlier release keeps it without knowing.
func (r *run) isClean() bool {
	return r.CleanVersion == r.Version || r.Status != statusRunning && !r.Blocked.Pending
}

// keepCleanMark sets the mark for the run's next commit, if the status does not imply it. An outdated mark stays,
// because removing a field makes the commit decode it again.
func (r *run) keepCleanMark(isClean bool) {
	if r.CleanVersion = min(r.CleanVersion, r.Version); isClean && (r.Status == statusRunning || r.Blocked.Pending) {
		r.CleanVersion = r.Version + 1
	}
}

func (r *run) waitsForSignal(name string) bool {
	for _, call := range r.Calls {
		if call.Pending && call.Signal == name {
			return true
		}
	}
	return false
}

func (r *run) endBackoffs(isAffected func(name string) bool) {
	for name, call := range r.Calls {
		if call.Attempts > 0 && isAffected(name) {
			call.Until = time.Time{}
			r.Calls[name] = call
		}
	}
}

// activate makes the run due for an activation.
func (r *run) activate(ch *mongostore.Changes) {
	r.cancelTimer(ch)
	r.Status, r.Outcome, r.ActivePath = statusRunning, "", ""
	ch.Emits = append(ch.Emits, mongostore.Emit{Event: json.RawMessage(wakeEvent)})
}

// wake activates the run if it is suspended.
func (r *run) wake(ch *mongostore.Changes) {
	if r.isSuspended() {
		r.activate(ch)
	}
}

// interrupt is like wake, but also stops an activation in progress from suspending the run.
func (r *run) interrupt(ch *mongostore.Changes) {
	r.Wakeups++
	r.wake(ch)
}

func (r *run) cancelTimer(ch *mongostore.Changes) {
	if r.isSuspended() {
		ch.Timers = append(ch.Timers, mongostore.TimerOp{Path: timerPath, Cancel: true})
	}
}

// suspend sets the status and the timer for the pending calls. A blocked run waits only for its next retry.
func (r *run) suspend(ch *mongostore.Changes, children []Pending, now time.Time) {
	pending := r.pendingCalls(children)
	if r.Blocked.Pending {
		pending = pending[:1]
	}
	r.Status, r.Outcome = statusWaiting, ""
	var names []string
	earliest := r.nextDecodeAt(now)
	for _, call := range pending {
		names = append(names, call.Name)
		if call.Attempts > 0 {
			r.Status, r.Outcome = statusRetrying, call.Error
		}
		if !call.Until.IsZero() && (earliest.IsZero() || call.Until.Before(earliest)) {
			earliest = call.Until
		}
	}
	r.ActivePath = texts.Truncate(strings.Join(names, ", "))
	if !earliest.IsZero() {
		ch.Timers = append(ch.Timers, mongostore.TimerOp{Path: timerPath, FireAt: earliest})
	}
}

const blockedName = "blocked"

// pendingCalls returns the pending calls by name, which puts a bug that blocks the run first. The waits for children
// are not stored, because each child's notification would then rewrite the waits for all the others.
func (r *run) pendingCalls(children []Pending) []Pending {
	pending := slices.Clone(children)
	add := func(name string, call callState) {
		if call.Pending {
			pending = append(pending, Pending{Name: name, Error: call.Error, Attempts: call.Attempts, Since: call.Since, Until: call.Until})
		}
	}
	add(blockedName, r.Blocked)
	for name, call := range r.Calls {
		add(name, call)
	}
	slices.SortFunc(pending, func(a, b Pending) int { return strings.Compare(a.Name, b.Name) })
	return pending
}

// finish gives the run a final status. A child then notifies its parent.
func (r *run) finish(ch *mongostore.Changes, status, message string) {
	r.cancelTimer(ch)
	r.Status, r.Outcome, r.ActivePath = status, message, ""
	r.Calls, r.Blocked, r.FailedSteps, r.Failure = nil, callState{}, nil, failureRecord{}
	if r.ParentID != "" {
		ch.Emits = append(ch.Emits, mongostore.Emit{TargetID: r.ParentID, Event: json.RawMessage(notifyEvent)})
	}
}

// storable returns the text of an error as a run or a checkpoint can hold it.
func storable(message string) string {
	return strings.ReplaceAll(texts.Truncate(message), "\x00", "\uFFFD")
}

// shorten cuts a text after about maxBytes.
func shorten(text string, maxBytes int) string {
	if len(text) <= maxBytes {
		return text
	}
	return strings.ToValidUTF8(text[:maxBytes], "") + "..."
}

// roundUp rounds a deadline up to a time that a timer stores exactly. Otherwise the timer would fire too early,
// again and again.
func roundUp(t time.Time) time.Time {
	unit := time.Microsecond
	if t.Year() > 2240 { // see mongostore.TimerOp.FireAt
		unit = time.Second
	}
	return t.Add(unit - 1).Truncate(unit).UTC()
}

// withKey sets a key of m, which may be nil.
func withKey[K comparable, V any](m map[K]V, key K, value V) map[K]V {
	if m == nil {
		m = map[K]V{}
	}
	m[key] = value
	return m
}

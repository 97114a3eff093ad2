// Package runformat defines the stored form of a workflow run, for package flow and for the tools that read runs. [State] is the
// run's JSON snapshot. [Parse] decodes the part that tools need, even from a damaged snapshot:
//
//	signals := runformat.Parse(data).AwaitedSignals()
//
// These types define the format. The snapshot is JSON even with a custom codec, so times are in RFC 3339, durations in nanoseconds, and
// bytes in base64. The order of the fields here is their order in the stored JSON, on which the patterns in patterns.go depend.
//
// The comments use these terms, and name functions of package flow:
//   - A call is a step, a sleep or another wait of the workflow function. A checkpoint stores the outcome of one call.
//   - An activation is one execution of the workflow function by an engine, until the run is suspended or finished.
//   - A generation is a part of a run's life with its own checkpoints. A start, Rerun, Rewind, Redo or ContinueAsNew begins a new one.
//   - An older run was stored before a field or a rule existed. It may lack the field, or have an outdated value in it.
package runformat

import (
	"encoding/json"
	"slices"
	"strings"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
)

// The statuses of a run. A RUNNING run has exactly one wake event and no timer. A WAITING or RETRYING run is
// suspended: it has no event, and a wake timer at its earliest deadline, if it has one. A finished child has a notify event until its
// parent has the result. After Terminate, a run may have a Family event.
const (
	Running   = "RUNNING"
	Waiting   = "WAITING"
	Retrying  = "RETRYING" // a step is failing, or a bug blocks the run
	Done      = "DONE"
	Failed    = "FAILED"
	Cancelled = "CANCELLED"
)

// FinishedStatuses are the statuses of a run that has ended. Do not modify the slice.
var FinishedStatuses = []string{Done, Cancelled, Failed}

// CheckpointScanID is the _id of the document in a queue's counters collection that records the progress of the
// scan for orphaned checkpoints.
const CheckpointScanID = "checkpoint_scan"

// QueuePrefix returns the text that follows Config.Prefix in the names of a queue's collections.
func QueuePrefix(queue string) string {
	if queue == "" {
		return "flow_"
	}
	return "flow_" + queue + "_"
}

// State holds the fields of a run's snapshot that follow mongostore.Header. Unexported names in its comments are functions of package flow.
//
// A signal whose payload did not decode moves from Signals to DroppedSignals if it is a request. Engine.DiscardSignals moves
// signals there too. A dropped signal has no payload. In an older run, it may also be an unreadable signal that is no request.
//
// A run is clean if every attempt that has begun has a stored outcome. Only then may a cancellation skip the run's next step. A run
// is clean while CleanVersion equals its version. A suspended run that is not blocked is normally clean too; see isClean.
//
// Older runs may hold these members, which are neither read nor written. Never reuse their names: keep_periods, unreached_payments,
// extra_call_in and published_after in the run, ended in cancel_receipt, reached_at and added in a call, and superseded in a signal.
type State struct {
	GenerationState
	StartedAt      time.Time         `json:"started_at,omitzero"` // of the start or the latest rerun; zero in older runs, see startedAt
	Result         Payload           `json:"result,omitzero"`
	Signals        []Signal          `json:"signals,omitempty"`         // unread, oldest first, but SupplySignal puts its signal ahead
	DroppedSignals []Signal          `json:"dropped_signals,omitempty"` // the latest ones; see dropSignal
	LastSignal     int64             `json:"last_signal,omitempty"`     // the highest Signal.Number so far
	Cancel         bool              `json:"cancel,omitempty"`          // a cancellation has been requested
	Wakeups        int64             `json:"wakeups,omitempty"`         // raised to keep an activation from suspending the run
	RetryRequests  int64             `json:"retry_requests,omitempty"`  // raised by Resume to end an activation's backoffs
	Stream         Stream            `json:"stream,omitzero"`
	Labels         map[string]string `json:"labels,omitempty"`
	Carried        map[string]string `json:"carried,omitempty"` // from Config.Carry, at the start
	Parent         ParentLink        `json:"parent,omitzero"`
	CleanVersion   int64             `json:"clean_version,omitempty"`   // the latest version at which the run was marked clean
	BusyPeriods    []Period          `json:"busy_periods,omitempty"`    // when engines were too busy to start a schedule's runs
	ChosenTime     time.Time         `json:"chosen_time,omitzero"`      // of a schedule's newest run, with SkipOverlap or a Zone; see choose
	Zone           PlanZone          `json:"zone,omitzero"`             // of a fixed schedule's last and next time; zero for UTC
	Ticket         Ticket            `json:"ticket,omitzero"`           // from StartOptions
	Tickets        []IssuedTicket    `json:"tickets,omitzero"`          // not nil once the run has had a ticket
	AncestorLimits []string          `json:"ancestor_limits,omitempty"` // "queue/limit" for each slot that an ancestor holds
	Restarts       int64             `json:"restarts,omitempty"`        // counts reruns, ContinueAsNew, and redos that began the run again
	StartAt        time.Time         `json:"start_at,omitzero"`         // the end of the run's delay
	Timeout        time.Duration     `json:"timeout,omitempty"`         // from StartOptions
	Deadline       time.Time         `json:"deadline,omitzero"`         // zero until the run may begin
	TimedOut       bool              `json:"timed_out,omitempty"`       // a deadline has set Cancel
	HasOldTickets  bool              `json:"has_old_tickets,omitempty"` // Tickets still belongs to the run that Rerun replaced
	FirstOptions   FirstOptions      `json:"first_options,omitzero"`    // the options with which the run began
	FirstInput     Payload           `json:"first_input,omitzero"`      // the original input, once ContinueAsNew has replaced it
	CancelReceipt  CancelReceipt     `json:"cancel_receipt,omitzero"`
	Workflows      []string          `json:"workflows,omitempty"` // each that the ID has had, in order of first use; empty if only one

	Cancelled  Cancellation `json:"cancelled,omitzero"`  // read it with CurrentCancellation
	Published  *Payload     `json:"published,omitempty"` // from SetState
	Requests   []Request    `json:"requests,omitempty"`  // a request moves to the end when it is answered
	Rewound    Rewind       `json:"rewound,omitzero"`    // read it with CurrentRewind
	Exceptions Exceptions   `json:"exceptions,omitzero"` // read it with CurrentExceptions
	Redone     Redo         `json:"redone,omitzero"`     // read it with CurrentRedo

	EndedPeriods []EndedPeriod `json:"ended_periods,omitempty"` // oldest first
	// Orphans lists the dropped generations whose documents may still exist. The next activation deletes them, and so does Erase.
	Orphans []bson.ObjectID `json:"orphans,omitempty"`
}

// FirstOptions holds the original values of the StartOptions that can change during a run. Its ValidIn also applies to
// State.FirstInput. A DONE run drops both if its result needs the space, and an older DONE run lacks FirstInput.
type FirstOptions struct {
	// ValidIn is the generation in which this value applies. An older run that was continued or replaced may still have the value of a former
	// generation.
	ValidIn bson.ObjectID     `json:"valid_in"`
	Labels  map[string]string `json:"labels,omitempty"`
	Timeout time.Duration     `json:"timeout,omitempty"`
	// Workflow is the index in State.Workflows of the workflow with which the run began.
	Workflow int `json:"workflow,omitempty"`
}

// GenerationState is the part of a run that ContinueAsNew replaces.
//
// Some fields can be set although they do not apply. FailedIn remains after Resume, and Failure applies only while the run is
// FAILED. A stopped schedule keeps its sleeps in Calls. Conversely, Terminate makes a run FAILED without setting FailedIn.
type GenerationState struct {
	Generation        bson.ObjectID        `json:"generation"`                 // its time is when it began; Rewind dates it an hour ahead
	Input             Payload              `json:"input"`                      // empty after an interrupted Erase
	InheritedCancel   bool                 `json:"inherited_cancel,omitempty"` // the generation began cancelled
	Calls             map[string]CallState `json:"calls,omitempty"`            // by checkpoint name
	Blocked           CallState            `json:"blocked,omitzero"`           // the retry state of a run that a bug blocks
	FailedSteps       []string             `json:"failed_steps,omitempty"`     // the steps that Resume would retry; see NoStep and Failure
	Resumes           map[string]int       `json:"resumes,omitempty"`          // how often Resume has retried each step, by name
	Failure           Failure              `json:"failure,omitzero"`
	ResumedChildren   map[string]int       `json:"resumed_children,omitempty"`   // the same for each child, by run ID
	ChildQueues       []string             `json:"child_queues,omitempty"`       // the queues in which the run may have attached children
	ChildrenCancelled bool                 `json:"children_cancelled,omitempty"` // the run's cancellation has reached those children
	// ChildrenAbandoned means that the run's failure has cancelled attached children, so the run cannot be resumed.
	ChildrenAbandoned bool                `json:"children_abandoned,omitempty"`
	Maps              map[string]MapState `json:"maps,omitempty"`        // by the name of the call
	ChangedAt         time.Time           `json:"changed_at,omitzero"`   // when a deploy changed a schedule's times
	ChangedNext       time.Time           `json:"changed_next,omitzero"` // the first scheduled time from ChangedAt on
	// SignalsBefore is the number of the last signal from SignalWithStart that the run already had when it began. UnreadBefore keeps
	// that number across ContinueAsNew while the run has read none of those signals. Both keep a run that never reads such a signal
	// from starting over forever; see signalsThatWouldLoop.
	SignalsBefore  int64         `json:"signals_before,omitempty"`
	UnreadBefore   int64         `json:"unread_before,omitempty"`
	Failing        Failing       `json:"failing,omitzero"`
	FailedAttempts []Attempt     `json:"failed_attempts,omitempty"` // the latest, oldest first
	Undoing        Undoing       `json:"undoing,omitzero"`
	FailedIn       bson.ObjectID `json:"failed_in,omitzero"`   // the generation in which the workflow function failed
	ChildWaits     ChildWaits    `json:"child_waits,omitzero"` // read it with CurrentChildWaits
	Differences    Differences   `json:"differences,omitzero"` // read it with CurrentDifferences
	Accepted       Accepted      `json:"accepted,omitzero"`    // read it with CurrentAccepted
	// CancelledAfterTimeout means that Cancel was called when the run had already timed out, which leaves no other trace.
	CancelledAfterTimeout bool `json:"cancelled_after_timeout,omitempty"`
	// LastCheckpoint is the BSON of a DONE run's last checkpoint, if the final commit has stored it. Read it with runlog.Store.Read.
	LastCheckpoint []byte `json:"last_checkpoint,omitempty"`
}

// ChildWaits counts the children for which the run has called Child.Wait. An older run may lack the count.
type ChildWaits struct {
	ValidIn bson.ObjectID `json:"valid_in"` // the generation in which this value applies; see FirstOptions
	Count   int           `json:"count"`
}

// Failing names the call that has been failing longest. In an older run, it can name a call that has since succeeded. It applies only if
// GenerationState.RetriedCall finds a failed attempt of that call.
type Failing struct {
	Call    string    `json:"call"`
	Since   time.Time `json:"since"`
	StuckAt time.Time `json:"stuck_at,omitzero"` // when the run counts as stuck; zero if reports of failing runs are disabled
}

// Attempt is an attempt of a step that has failed or is in progress. It has the fields of flow.Attempt.
type Attempt struct {
	Name   string    `json:"name"            bson:"name"`
	Number int       `json:"number"          bson:"number"`
	At     time.Time `json:"at"              bson:"at"`
	Error  string    `json:"error,omitempty" bson:"-"`
}

// MapState is the state of a call of Map that has not begun all its items, or that a deploy has changed.
type MapState struct {
	Begun     int  `json:"begun"`               // the number of items that have begun
	Stopped   bool `json:"stopped,omitempty"`   // no further item may begin
	Cancelled bool `json:"cancelled,omitempty"` // the cause was a cancellation, and not an item's error
	Limit     int  `json:"limit,omitempty"`     // the Map's limit, if a deploy has raised it above the limit in the checkpoint
}

// CallState is the state of a call that has no checkpoint yet. It is kept even if a replay does not reach the call.
type CallState struct {
	Since       time.Time `json:"since,omitzero"`        // when the call was first reached
	Until       time.Time `json:"until,omitzero"`        // the deadline of a wait, or the end of a backoff
	Attempts    int       `json:"attempts,omitempty"`    // the number of failed attempts
	Postponed   int       `json:"postponed,omitempty"`   // tries postponed by a lasting write conflict; not included in Attempts
	Error       string    `json:"error,omitempty"`       // of the last failed attempt
	FailedAt    time.Time `json:"failed_at,omitzero"`    // the end of the first failed attempt
	Signal      string    `json:"signal,omitempty"`      // the name of the awaited signal
	Cancelled   bool      `json:"cancelled,omitempty"`   // no process may attempt the step
	Pending     bool      `json:"pending,omitempty"`     // the latest activation stopped at this call
	Interrupted bool      `json:"interrupted,omitempty"` // the step may have an attempt without a stored outcome
	MayRepeat   bool      `json:"must_finish,omitempty"` // Resume has allowed further attempts; ignored without MustResolve
	Select      string    `json:"select,omitempty"`      // the name of the Select call for which Signal is one source
	// Sources lists the sources with which a Select began to wait, and may be absent in an older run. It is the text of a JSON array,
	// because a slice would keep CallState from being compared with ==.
	Sources string   `json:"sources,omitempty"`
	Role    StepRole `json:"role,omitempty"`
	// MustResolve means that the step has had its effect, but has no stored result. Either the result could not be stored, and Error
	// says why, or Rewind has dropped the result that ResolveStep had supplied for an action. See AwaitsOperator.
	MustResolve bool `json:"must_resolve,omitempty"`
	Origin           // ResolveStep copies it into a step's checkpoint; a wait has only Branch and Item
}

// Origin says where the workflow function has made a call.
type Origin struct {
	Branch     string `json:"branch,omitempty"` // "<call>.<branch>/" for each enclosing branch, counted from 0; absent in older runs
	MapName    string `json:"map,omitempty"`    // the checkpoint name of the innermost Map around the call, or empty
	BegunItems int    `json:"begun,omitempty"`  // how many items of that Map had begun
	// Item has the shortHash of the item of each enclosing Map or ForEach, outermost first and without a separator. It is absent in older
	// runs.
	Item string `json:"item,omitempty"`
}

// ParentLink says, together with Header.ParentID, where a child's result goes.
type ParentLink struct {
	Queue      string        `json:"queue,omitempty"`
	Generation bson.ObjectID `json:"generation"`
	Seq        int           `json:"seq"` // Seq and StartedAt go into the parent's checkpoint of the child
	StartedAt  time.Time     `json:"started_at"`
	Resumes    int           `json:"resumes,omitempty"`  // how often the parent has resumed this child
	Restarts   int64         `json:"restarts,omitempty"` // the parent's State.Restarts; see isLeftover
	// The other fields are set only for an attached child.
	Attached    bool      `json:"attached,omitempty"`
	Compensates bool      `json:"compensates,omitempty"` // the parent's end cancels the child, but the parent's cancellation does not
	Deadline    time.Time `json:"deadline,omitzero"`     // the parent's deadline
	Cancelled   bool      `json:"cancelled,omitempty"`   // the parent's cancellation or deadline has reached the child
}

// Family identifies the attached children of one generation of a run. As an event, it asks an engine to cancel them.
type Family struct {
	ParentID   string        `json:"cancel_children_of"`
	Generation bson.ObjectID `json:"generation"`
	Queues     []string      `json:"queues"`
}

// Payload is an encoded value of the user. JSON is kept as a string, so that no value can make the snapshot
// around it unreadable. The zero payload means that there is no value.
type Payload struct {
	JSON   string `json:"json,omitempty"`
	Binary []byte `json:"binary,omitzero"`   // the output of a custom Config.Codec; not nil even if empty
	IsJSON bool   `json:"is_json,omitempty"` // Binary is JSON text instead, as in a nearly full run; see packPayloads
}

// Size returns the bytes that count against a limit. It omits the leading white space that codec.MarkIntegers adds.
func (p Payload) Size() int { return len(strings.TrimLeft(p.JSON, " \t")) + len(p.Binary) }

// Signal is a signal in a run's snapshot.
type Signal struct {
	Number  int64     `json:"number"`
	Name    string    `json:"name"`
	Payload Payload   `json:"payload"`
	At      time.Time `json:"at,omitzero"`      // when it was sent; zero in older runs
	Error   string    `json:"error,omitempty"`  // why a wait could not decode it
	Starts  bool      `json:"starts,omitempty"` // SignalWithStart sent it, so the run must not finish without reading it
	// AfterCancel means that the signal arrived when the run was already cancelled, so Starts still applies. Cancel clears Starts in the
	// signals before it, but in an older run they may still have it. Without this field, such a signal would restart a cancelled run.
	AfterCancel bool `json:"after_cancel,omitempty"`
	Backdated   bool `json:"backdated,omitempty"` // an operator has set At, by backdating or supplying the signal
	// Excused means that the signal holds no wait although its name is unexpected. Either SupplySignal has supplied another signal, or the
	// run awaited this one before a Redo.
	Excused bool `json:"excused,omitempty"`
}

// FailedCall is a step or a child that has failed and is not being retried.
type FailedCall struct {
	Step  string `json:"step,omitempty"`
	Child string `json:"child,omitempty"`
	Queue string `json:"queue,omitempty"` // of the child
}

// NoStep is the only failed step of a run that Resume can reopen without retrying a call, because the workflow function has returned an
// error of its own. No real step has this name. Resume counts it in Resumes like any other, so WasResumed covers such a run too.
const NoStep = ""

// Failure lists the calls that Resume would retry, for a run that has a parent or a failed child. Such a run leaves FailedSteps
// empty.
type Failure struct {
	Calls []FailedCall `json:"calls"`
	// Outcome is the run's error. If the run's outcome differs, as it may in an older run, Calls is outdated.
	Outcome string `json:"outcome"`
}

// Period is a time during which an engine was running but did not start a schedule's overdue runs. Those runs start later instead of
// counting as missed. The type is unrelated to EndedPeriod.
type Period struct {
	From     time.Time `json:"from"`
	Until    time.Time `json:"until"`
	PausedAt time.Time `json:"paused_at,omitzero"` // when the engine last found the schedule paused
}

// Snapshot holds the fields of a stored run that the tools read. It has no times and no ObjectIDs, because a
// malformed one would stop the decoding of all later fields.
type Snapshot struct {
	Status, Outcome string
	Input, Result   Payload
	Signals         []struct {
		Name    string
		Payload Payload
	}
	Calls map[string]struct {
		Signal  string
		Pending bool
	}
	Blocked     struct{ Pending bool }
	FailedSteps []string `json:"failed_steps"`
	Failure     Failure
	Cancel      bool
	TimedOut    bool     `json:"timed_out"`
	ChildQueues []string `json:"child_queues"`
	Tickets     []IssuedTicket
	Parent      struct{ Queue string }
	Workflows   []string
}

// Parse decodes a run's snapshot. It leaves out the fields that it cannot decode, and the methods of flow.Engine report such damage.
func Parse(data []byte) (s Snapshot) {
	_ = json.Unmarshal(data, &s)
	return s
}

// AwaitedSignals returns the names of the signals that the run waits for, sorted and without duplicates.
func (s Snapshot) AwaitedSignals() (names []string) {
	for _, call := range s.Calls {
		if call.Pending && call.Signal != "" {
			names = append(names, call.Signal)
		}
	}
	slices.Sort(names)
	return slices.Compact(names)
}

package flow

import (
	"context"
	"encoding/json"
	"maps"
	"slices"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/runs/runlog"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// Description is the stored state of a run.
type Description struct {
	// Summary is the run as mongostore.Store.List returns it. Status is RUNNING, WAITING, RETRYING, DONE, FAILED or CANCELLED.
	// ActivePath names the calls that the run waits for, and Outcome is its error.
	Summary mongostore.Summary
	// StartedAt is when the run was started, by Config.Clock. For an older run that is stored without this time, it is in whole seconds, and
	// ContinueAsNew renews it.
	StartedAt time.Time
	// Checkpoints are the calls that have returned since the run started or last continued as new, oldest first.
	Checkpoints []Checkpoint
	// Pending are the waits and retries at which the run last stopped, and its unfinished children, by name.
	Pending []Pending
	// InProgress are the 20 oldest attempts that are executing. An attempt appears after 1 to 4 seconds, and may remain listed for 1 to 4
	// seconds after it has failed.
	InProgress []Attempt
	// FailedAttempts are the latest 10 failures of steps since the run started or last continued as new, oldest first. Those
	// of a run that is executing appear within about 10 seconds.
	FailedAttempts []Attempt
	// UnreadSignals is the number of signals that no WaitForSignal has taken.
	UnreadSignals int
	// RejectedSignals are the signals that a wait cannot read, and the discarded ones.
	RejectedSignals []RejectedSignal
	// Differences are all known differences that block the run, if Engine.AcceptDifferences can end the block. AcceptedDifferences are
	// those that it has accepted in the current period. Both are sorted.
	Differences, AcceptedDifferences []Difference
	// DeadLetter is the cause, if the run is no longer retried because it kept crashing its process. See Resume.
	DeadLetter string
	// Items are the latest 100 items of the run's stream, oldest first. Unlike Engine.Stream, Describe does not wait for more.
	Items []Item
	// Actions are the actions that have begun since the run started or last continued as new, oldest first.
	Actions []ActionInfo
	// Period is the number of the described period, and EndedPeriods are those that the run has kept, oldest first.
	Period       int
	EndedPeriods []Period
	// MissingCheckpoints is how many checkpoints of an ended period are gone. Checkpoints and Actions are then incomplete.
	MissingCheckpoints int

	input      *describedInput // a pointer, so that printing a Description does not print the input
	generation generationID
	keysByCall map[string]string // the idempotency keys of the calls that have a checkpoint
}

// ActionInfo describes a call of Action.Do.
type ActionInfo struct {
	// Step is the name that was passed to Do, and Action the one that was passed to RegisterAction.
	Step, Action string
	// State is "open" if the action has or may have had its effect, and "failed" if it has had none. An open action becomes "kept"
	// through Keep or the run's success, or else "undoing" while its undo is pending, and then "undone". After Terminate it is "open".
	State string
}

// Attempt is one try of a step.
type Attempt struct {
	// Name is the name of the step's Checkpoint.
	Name string
	// Number counts the step's attempts from 1.
	Number int
	// At is when an attempt in progress began, or when a failed one ended, by Config.Clock.
	At time.Time
	// Error is the text of the failure, cut at about 1,000 bytes. It is empty for an attempt in progress.
	Error string
}

// RejectedSignal is a signal that a wait cannot read. It stays unread, and blocks the run until a deploy fixes the type, or
// Engine.SupplySignal or DiscardSignals drops it. A request of Engine.Ask is dropped at once. Any signal that was discarded is listed too,
// with an Error that begins with "was discarded".
type RejectedSignal struct {
	// Name is the signal's name, and Error is the reason, cut at about 300 bytes.
	Name, Error string
	// At is when the signal was sent, by the sender's Config.Clock. It is zero for an older signal that is stored without a time.
	At time.Time
	// Dropped means that the payload is gone. A run lists its latest 20 dropped signals.
	Dropped bool
}

// Checkpoint is the stored outcome of one call.
type Checkpoint struct {
	// Name identifies the call:
	//   - "step <name>", or "retry <n> <name>" after Resume
	//   - for an action, "action <name>" with its input, then "step <name>", and perhaps "undo <name>"
	//   - "keep <name>", which lists the steps that a Keep has kept, and is named after the last
	//   - "sleep <name>", "select <name>", or "signal <name>#<k>" for the k-th wait
	//   - for a child, "start <id>" and "child <id>", or "retry-child <n> <id>" after Resume
	//   - "map <name>" for the start of a Map, "now <name>" or "version"
	//
	// Kind is "result", "error", "signal", "timeout", "cancelled", "action" or "keep". For "error", Error is the text of the last error. It
	// begins with the error's Code, if there is one.
	Name, Kind, Error string
	// Attempts is the number of attempts of a step, and 0 for a wait.
	Attempts int
	// At is when the call ended, by Config.Clock and in whole milliseconds.
	At time.Time
	// Duration is the time from when the call was first reached until At, including any retries.
	Duration time.Duration
	// Resolved means that Engine.ResolveStep has stored the outcome.
	Resolved bool
	// Recovered marks the first checkpoint after an engine has crashed, lost the run's lease or met a database error.
	Recovered bool

	engine *Engine
	runID  string
	data   payload
}

// Decode decodes a step's or child's result, an action's input, or a signal's payload, into v.
// Returns ErrDamaged if the checkpoint has no value or the value does not decode.
func (c Checkpoint) Decode(v any) error {
	return c.engine.decodeStored(c.runID, "checkpoint "+c.Name, c.data, v)
}

// Pending is a call that has not returned yet.
type Pending struct {
	// Name is the name that the call's Checkpoint will have, "blocked" if a bug blocks the run, or "limit <name> <key>"
	// if the run or any of its steps waits for a slot. It is "start" for StartOptions.At, "deadline" for StartOptions.Timeout,
	// and "select <name>: signal <name>" for a source of Select. Error is the text of the last failure, and empty for a wait.
	Name, Error string
	// Attempts is the number of failed attempts, and 0 for a wait. A postponement of a Transaction sets Error, but does not count.
	Attempts int
	// Since is when the call was first reached. Until is the deadline of a wait or the time of the next attempt,
	// or zero if there is none.
	Since, Until time.Time
}

const maxDescribedItems = 100

// Describe reads a run and all its checkpoints, outside any transaction in ctx. That takes two round trips, unless the run is
// executing or has a stream.
//
// Returns ErrNotFound if the run does not exist, ErrDamaged if it cannot be read, and ErrInvalid if id is invalid.
func (e *Engine) Describe(ctx context.Context, id string) (*Description, error) {
	if err := validateName("id", id); err != nil {
		return nil, err
	}
	ctx = mongox.WithoutSession(ctx)
	r, stored, err := e.inspect(ctx, id)
	if err != nil {
		return nil, err
	}
	return e.describeCurrent(ctx, r, stored)
}

func newDescription(r *run, stored *mongostore.Inspection) *Description {
	d := &Description{Summary: stored.Summary, StartedAt: r.startedAt(), Period: r.PeriodNumber()}
	for _, p := range r.EndedPeriods {
		d.EndedPeriods = append(d.EndedPeriods, r.describePeriod(p))
	}
	return d
}

// describeCheckpoints adds the checkpoints of a generation, with their actions and keys.
func (d *Description) describeCheckpoints(e *Engine, all []*checkpoint, status string, state *runformat.GenerationState, lacksKeys bool) {
	d.generation = generationID{Generation: state.Generation, Run: d.Summary.ID}
	d.keysByCall = map[string]string{}
	for _, cp := range all {
		d.Checkpoints = append(d.Checkpoints, Checkpoint{
			Name: cp.Name, Kind: cp.Kind, Error: cp.Message, Attempts: cp.Attempts, At: cp.At, Duration: cp.Duration,
			Resolved: cp.Resolved, Recovered: cp.Recovered, engine: e, runID: d.Summary.ID, data: cp.Data,
		})
		d.keysByCall[cp.Name] = keyOfCheckpoint(d.generation, cp, lacksKeys)
	}
	for _, action := range runlog.NewHistory(d.generation, all).Actions(status, state) {
		d.Actions = append(d.Actions, ActionInfo(action))
		d.keysByCall[runformat.ActionKind.Call(action.Step)] = d.IdempotencyKey(runformat.StepCall(action.Step, state.Resumes[action.Step]))
	}
}

func (e *Engine) describeCurrent(ctx context.Context, r *run, stored *mongostore.Inspection) (*Description, error) {
	id := stored.Summary.ID
	checkpoints, err := e.checkpoints.Read(ctx, id, &r.GenerationState)
	if err != nil {
		return nil, err
	}
	d := newDescription(r, stored)
	d.input = &describedInput{e, r.Input}
	d.describeCheckpoints(e, checkpoints, r.Status, &r.GenerationState, r.LacksKeys())
	for _, attempt := range r.FailedAttempts {
		d.FailedAttempts = append(d.FailedAttempts, Attempt(attempt))
	}
	if d.InProgress, err = e.readAttempts(ctx, stored, checkpoints); err != nil {
		return nil, err
	}
	items, err := e.checkpoints.LatestItems(ctx, id, r.Status, r.Stream, maxDescribedItems)
	if err != nil {
		return nil, err
	}
	for _, item := range items {
		d.Items = append(d.Items, e.newItem(id, item))
	}
	consumed := map[int64]bool{}
	for _, cp := range checkpoints {
		consumed[cp.Signal] = true
		delete(r.Calls, cp.Name)
	}
	if !runformat.IsFinished(r.Status) {
		maps.DeleteFunc(r.Calls, func(_ string, call callState) bool { return call.Select != "" && !r.Calls[call.Select].Pending })
		d.Pending = sortedByName(append(r.pendingCalls(r.unfinishedChildren(checkpoints)), r.pendingDelayAndDeadline()...))
	}
	d.describeSignals(r, consumed)
	d.Differences = exportDifferences(r.CurrentDifferences())
	d.AcceptedDifferences = exportDifferences(r.CurrentAccepted().All)
	if len(stored.Dead) > 0 {
		d.DeadLetter = stored.Dead[0].Cause
	}
	return d, nil
}

func (d *Description) describeSignals(r *run, consumed map[int64]bool) {
	for i, s := range slices.Concat(r.DroppedSignals, r.Signals) {
		isDropped := i < len(r.DroppedSignals)
		if consumed[s.Number] {
			continue
		}
		if !isDropped {
			d.UnreadSignals++
		}
		if s.Error != "" {
			d.RejectedSignals = append(d.RejectedSignals, RejectedSignal{Name: s.Name, Error: s.Error, At: s.At, Dropped: isDropped})
		}
	}
}

// inspect reads a run together with its pending events and dead letters. The returned run must not be committed.
func (q *queue) inspect(ctx context.Context, id string) (*run, *mongostore.Inspection, error) {
	stored, err := q.runs.Inspect(ctx, id)
	if err != nil {
		return nil, nil, err
	}
	if stored.Summary.Err != nil {
		return nil, nil, stored.Summary.Err
	}
	r, err := decodeRun(id, stored.Data)
	return r, stored, err
}

// inspectLatest is like inspect, but its result has every commit that had reached the primary before the call.
func (q *queue) inspectLatest(ctx context.Context, id string) (r *run, stored *mongostore.Inspection, _ error) {
	latest, err := q.leases.CheckRun(ctx, &run{Header: mongostore.Header{ID: id}})
	if err != nil {
		return nil, nil, err
	}
	err = q.confirmIfEnded(ctx, id, func() (err error) {
		r, stored, err = q.inspect(ctx, id)
		if err == nil && stored.Summary.Version < latest.Version {
			return errOtherState
		}
		return err
	})
	return r, stored, ignoreErrUnchanged(err)
}

func decodeRun(id string, snapshot []byte) (*run, error) {
	var r *run
	switch err := json.Unmarshal(snapshot, &r); {
	case err != nil:
		return nil, &mongostore.DamagedError{ExecutionID: id, Field: "data", Reason: "cannot be decoded: " + err.Error()}
	case r == nil:
		return nil, &mongostore.DamagedError{ExecutionID: id, Field: "data", Reason: "is null"}
	}
	return r, nil
}

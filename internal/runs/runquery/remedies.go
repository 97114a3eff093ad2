package runquery

import (
	"context"
	"errors"
	"slices"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/hook"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// Condition holds the facts about a run that decide the effect of an operator's retry or resume.
type Condition struct {
	Status                   string
	IsPaused, IsDeadLettered bool
	IsRetrying               bool // a bug blocks the run, or a step has failed and is waiting for or making another attempt
	IsBlocked                bool // the run is blocked, possibly by a step whose result could not be stored
	MayReopen                bool // the run is FAILED, and may have a failed step or child that flow.Engine.Resume can retry
}

// Condition returns the condition of a listed run. A Row does not say which calls have failed, so MayReopen is true for every run that
// ended as FAILED.
func (r Row) Condition() Condition {
	return Condition{
		Status: r.Status, IsPaused: !r.PausedAt.IsZero(), IsDeadLettered: r.IsDeadLettered,
		IsRetrying: r.Failure != nil, IsBlocked: r.Failure.IsBlocked(),
		MayReopen: r.Status == runformat.Failed && r.Failure == nil, // an ended run has no Failure
	}
}

// ConditionOf returns the condition of a run whose whole document was read.
func ConditionOf(run *mongostore.Inspection) Condition {
	return Condition{
		Status: run.Summary.Status, IsPaused: !run.Summary.PausedAt.IsZero(), IsDeadLettered: len(run.Dead) > 0,
		IsRetrying: admin.IsRetrying(run), IsBlocked: runformat.Parse(run.Data).Blocked.Pending,
		MayReopen: admin.EndedWithFailedCall(run.Data),
	}
}

// Verdict is the change that a retry or a resume makes to a run, or the reason why it skips the run. The mongostore CLI and the web monitor
// each have their own messages for the verdicts.
type Verdict int

// The verdicts. Those that begin with Skip leave the run unchanged.
const (
	SkipHealthy        Verdict = iota // the run is unfinished, and nothing in it has failed
	SkipFinished                      // the run has finished, and cannot be reopened
	SkipFailed                        // the run has finished as FAILED, and only a resume may reopen it
	SkipDeadLettered                  // the run has dead letters, which only a resume requeues
	SkipPaused                        // the run is paused, and RetryOptions.SkipPaused is set
	SkipWaitingForSlot                // the failed step's backoff is over, and its next attempt waits for a slot of a limit
	EndBackoff                        // the failing steps, or the blocked run, are attempted again now
	Unblock                           // like EndBackoff, and the steps whose results could not be stored execute again
	Requeue                           // the run's dead letters are requeued
	Reopen                            // the FAILED run continues, and retries its failed steps and children
)

// ChangesRun reports whether v is a change, and not a reason to skip the run.
func (v Verdict) ChangesRun() bool {
	return v == EndBackoff || v == Unblock || v == Requeue || v == Reopen
}

// Apply makes the change that v names, if any. It returns the errors of flow.Engine.Resume.
func (v Verdict) Apply(ctx context.Context, engine Control, id string) error {
	switch {
	case v == EndBackoff: // avoid Resume: if the run has become FAILED since it was read, Resume would reopen it and repeat the failed step
		return engine.RetryNow(ctx, id)
	case v == Unblock:
		return engine.Unblock(ctx, id)
	case v.ChangesRun():
		return engine.Resume(ctx, id)
	}
	return nil
}

// ResumeVerdict decides how a resume changes a run. It ignores run.IsPaused: a change to a paused run takes effect when the pause ends.
func ResumeVerdict(run Condition) Verdict {
	switch {
	case run.IsDeadLettered:
		return Requeue
	case run.MayReopen:
		return Reopen
	case runformat.IsFinished(run.Status) && !run.IsRetrying: // a retrying run has a finished status only if the status is damaged
		return SkipFinished
	case !run.IsRetrying:
		return SkipHealthy
	case run.Status == runformat.Waiting:
		return SkipWaitingForSlot
	case run.IsBlocked:
		return Unblock
	}
	return EndBackoff
}

// RetryOptions adjusts how a run is retried. The monitor uses the zero value, and `mongostore retry` sets the fields.
type RetryOptions struct {
	// SkipPaused leaves a paused run unchanged. `mongostore retry` sets it, because scripts rely on the command's exit code for a paused
	// run.
	SkipPaused bool
	// RequeueBackoff requeues a RETRYING run whose backoff timer was dead-lettered. The flags -all and -cause of `mongostore retry` set it.
	RequeueBackoff bool
	// IsLeased says that an engine is executing the run. If the run is also retrying, the verdict is EndBackoff, regardless of the run's
	// status and dead letters.
	IsLeased bool
}

// RetryVerdict decides how a retry changes a run. Unlike a resume, a retry never reopens a run or repeats a step that has succeeded, and
// by default requeues nothing.
func RetryVerdict(run Condition, opts RetryOptions) Verdict {
	switch v := ResumeVerdict(run); {
	case run.IsPaused && opts.SkipPaused:
		return SkipPaused
	case run.IsRetrying && opts.IsLeased, v == Unblock:
		return EndBackoff
	case v == Requeue && (!opts.RequeueBackoff || run.Status != runformat.Retrying):
		return SkipDeadLettered
	case v == Reopen:
		return SkipFailed
	default:
		return v
	}
}

// TicketRepair describes how a repair puts a run back into the index of tickets. A ticket is a run's request for a slot of a limit, and a
// limit uses that index to find the runs that hold or wait for its slots.
type TicketRepair struct {
	Commits        bool     // the repair commits the run, which indexes its tickets again
	NeedsResume    bool     // the tickets are not restored until an operator resumes the run, because it has dead letters
	LimitsToRepair []string // the limits that may have reassigned this run's slots while its tickets were missing from the index
}

// RepairVerdict decides whether to restore a run's tickets. indexed is the field "tickets" of the run's document. wasRepaired means that
// the run was damaged until now. Such a run needs a commit even if its tickets are still indexed. Otherwise a limit that has just found the
// run damaged could remove the tickets from the index after the repair.
func RepairVerdict(run *mongostore.Inspection, indexed bson.RawValue, wasRepaired bool) (repair TicketRepair) {
	state := runformat.Parse(run.Data)
	isStored := func(name string) bool { return !rawbson.IsMissing(rawbson.Field(indexed, name)) }
	isIndexed := isStored("states") && (isStored("limit") || !slices.ContainsFunc(state.Tickets, runformat.IssuedTicket.IsWaiting))
	switch {
	case run.Summary.Status != runformat.Waiting || len(state.Tickets) == 0 || isIndexed && !wasRepaired:
		return repair
	case len(run.Dead) > 0:
		return TicketRepair{NeedsResume: true}
	}
	for _, t := range state.Tickets {
		if !isStored("states") && !t.IsWaiting() && !slices.Contains(repair.LimitsToRepair, t.Limit) {
			repair.LimitsToRepair = append(repair.LimitsToRepair, t.Limit)
		}
	}
	repair.Commits = true
	return repair
}

// RestoreTickets applies RepairVerdict to a run, after Store.Repair. A limit removes a damaged run from the index of tickets, and only a
// commit of the run adds it again. Without the commit here, the repaired run might have to wait out a long backoff before it gets a slot.
func (q *Queue) RestoreTickets(ctx context.Context, engine Control, id string, wasRepaired bool) (TicketRepair, error) {
	run, err := q.store.Inspect(ctx, id)
	if err != nil {
		return TicketRepair{}, err
	}
	docs, err := q.findRuns(ctx, document.Query{Filter: document.ByID(id), Fields: rawbson.Op("tickets", 1)})
	if len(docs) == 0 {
		return TicketRepair{}, err
	}
	repair := RepairVerdict(run, docs[0].Lookup("tickets"), wasRepaired)
	if !repair.Commits {
		return repair, nil
	}
	switch err := engine.RetryNow(ctx, id); { // any commit indexes the tickets again; RetryNow is used only for its commit
	case errors.Is(err, ErrFinished):
		return TicketRepair{}, nil
	case err != nil:
		return TicketRepair{}, err
	}
	return repair, nil
}

// ErrFinished is the value of flow.ErrFinished. It is defined here because this package cannot import flow.
var ErrFinished = errors.New("flow: run has finished")

// Control holds the operations of a flow.Engine that the mongostore CLI and the web monitor need. Most are not in the engine's public API.
type Control interface {
	// CancelIf is like flow.Engine.CancelWith, but changes nothing if check returns an error. check receives the state that the
	// cancellation would replace, and is called again after a conflicting commit.
	CancelIf(ctx context.Context, id, reason string, check func(workflow, status string, state *runformat.State) error) error
	// Resume calls flow.Engine.Resume.
	Resume(ctx context.Context, id string) error
	// RetryNow ends the backoffs of a run and commits it. Returns flow.ErrFinished if the run has finished.
	RetryNow(ctx context.Context, id string) error
	// Unblock is like RetryNow, and also repeats the steps whose results could not be stored.
	Unblock(ctx context.Context, id string) error
	// Preview makes the same checks as Repair, but writes nothing. If a check fails, and adding calls to Repair.Except would avoid the
	// error, Preview returns Preview.Sections along with the error. An operator can then choose those calls from the sections.
	Preview(ctx context.Context, repair Repair) (Preview, error)
	// Repair rewinds a run or resolves a step. It returns a Refusal if token is neither empty nor the current Preview.Token.
	Repair(ctx context.Context, repair Repair, token string) error
	// PlanRedo says what flow.Engine.Redo would do, and writes nothing. A refusal is a plan, and not an error. Returns ErrNotFound if the run
	// does not exist.
	PlanRedo(ctx context.Context, id string) (RedoPlan, error)
	// RedoAsPlanned redoes a run, if it still has the failure that the plan saw. It needs only the plan's Kind and Version. Returns a Refusal,
	// which matches mongostore.ErrConflict, if the run has changed since or the redo is refused.
	RedoAsPlanned(ctx context.Context, id string, plan RedoPlan) error
	// Backdate sets the send time of a run's stored signals with the given name to at. It skips the signals that were sent before at.
	Backdate(ctx context.Context, id, name string, at time.Time) error
	// CheckSnapshot returns ErrDamaged if an engine cannot decode a run's snapshot.
	CheckSnapshot(id string, snapshot []byte) error
}

// ControlOf returns the Control of a *flow.Engine, and panics for any other type. It cannot name that type, because flow imports
// this package.
func ControlOf(engine any) Control { return hook.EngineControl(engine).(Control) }

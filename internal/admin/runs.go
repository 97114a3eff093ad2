package admin

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"slices"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// IsRetrying reports whether a run is blocked or has a step to retry. It is also true while the next attempt executes, when the run's
// status is not RETRYING.
func IsRetrying(run *mongostore.Inspection) bool {
	return run.Summary.Status == runformat.Retrying || run.Summary.FinishedAt.IsZero() && retriedCall(run).Attempts > 0
}

func retriedCall(run *mongostore.Inspection) runformat.CallState {
	var s runformat.State
	_ = json.Unmarshal(run.Data, &s) // Summary.Err reports damage
	return s.RetriedCall(s.Failing.Call)
}

// EndedWithFailedCall reports whether a run is FAILED with the error of a step or child that flow.Engine.Resume can retry. Resume may still
// reject the run, because it also checks related runs, such as the parent.
func EndedWithFailedCall(snapshot []byte) bool {
	s := runformat.Parse(snapshot)
	// Check FailedSteps separately, because FailedCalls depends on the status, which may be damaged.
	return len(s.FailedSteps) > 0 || len(runformat.FailedCalls(s.Status, s.Outcome, s.FailedSteps, s.Failure)) > 0
}

// RunThatNeedsEntriesOf returns the ID of the run that would wait forever if an operator discarded the given run's entries, or "" if there
// is none. An unfinished run needs its own entries, because only they can wake it. A finished child's entry carries its result, so an
// unfinished parent needs it; isParent is then true. e must be the store of a queue.
func (e *Executions) RunThatNeedsEntriesOf(ctx context.Context, run *mongostore.Inspection) (id string, isParent bool, err error) {
	switch {
	case run.Summary.FinishedAt.IsZero():
		return run.Summary.ID, false, nil
	case run.Summary.ParentID == "":
		return "", false, nil
	}
	origin, _ := e.Origin()
	queue, err := FlowSupportOf(origin).Queue(runformat.Parse(run.Data).Parent.Queue) // the default queue if the snapshot is damaged
	if err != nil {
		return "", false, err
	}
	parent, err := queue.Inspect(ctx, run.Summary.ParentID)
	switch {
	case errors.Is(err, mongostore.ErrNotFound):
		return "", false, nil
	case err != nil || !parent.Summary.FinishedAt.IsZero():
		return "", false, err
	}
	return parent.Summary.ID, true, nil
}

// BlockedDescendants returns up to limit descendants of an execution that have a dead letter, are stuck or paused,
// or are retrying runs. complete is false if there may be more.
func (e *Executions) BlockedDescendants(ctx context.Context, id string, limit int) (_ []*mongostore.Inspection, complete bool, _ error) {
	var isRetrying func(*mongostore.Inspection) bool
	if origin, _ := e.Origin(); origin != nil {
		isRetrying = IsRetrying
	}
	return e.FindBlockedDescendants(ctx, id, isRetrying, limit)
}

// Blockage holds all conditions that keep an execution from making progress. Several can hold at once.
type Blockage struct {
	Dead                 *mongostore.DeadLetter // the first one
	Stuck                *mongostore.Stuck
	IsPaused, IsRetrying bool
	RetryError           string // set if IsRetrying
}

// BlockageOf returns the conditions that block an execution, such as one that BlockedDescendants has returned.
func BlockageOf(in *mongostore.Inspection) Blockage {
	b := Blockage{Stuck: in.Stuck, IsPaused: !in.Summary.PausedAt.IsZero(), IsRetrying: IsRetrying(in)}
	if b.IsRetrying {
		b.RetryError = cmp.Or(in.Summary.Outcome, retriedCall(in).Error)
	}
	if len(in.Dead) > 0 {
		b.Dead = &in.Dead[0]
	}
	return b
}

// HasCustomCodec reports whether the application encodes the values in a queue's runs with a codec of its own. e must be the store of a
// queue. A queue's store always has the default codec, so the application's codec is custom if it differs from that one.
func (e *Executions) HasCustomCodec() bool {
	origin, _ := e.Origin()
	return FlowSupportOf(origin).Config().Codec != FlowSupportOf(e.Store).Config().Codec
}

// CancelsChildren reports whether an entry of a run is the event with which an engine cancels its children after Terminate.
func CancelsChildren(entry mongostore.Entry) bool {
	event, _ := entry.(mongostore.OutboxEntry)
	_, ok := runformat.ParseFamilyEvent(event.Event)
	return ok
}

// HasChildrenToCancel reports whether a run has a pending or dead entry for which CancelsChildren is true.
func HasChildrenToCancel(run *mongostore.Inspection) bool {
	return slices.ContainsFunc(run.Outbox, func(e mongostore.OutboxEntry) bool { return CancelsChildren(e) }) ||
		slices.ContainsFunc(run.Dead, func(d mongostore.DeadLetter) bool { return CancelsChildren(d.Entry) })
}

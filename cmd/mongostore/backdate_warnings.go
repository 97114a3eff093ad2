package main

import (
	"context"
	"encoding/json"
	"errors"
	"slices"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/base/wait"
	"github.com/execstore/mongostore/internal/runs/runlog"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

const seeRestoredRuns = "see docs/backups.md#comparing-restored-runs-with-your-services"

// hasUndeliveredCancellation reports whether the run's next wait ignores the signals that have followed its cancellation.
func hasUndeliveredCancellation(run *runformat.State) bool {
	return run.CurrentCancellation().FirstLaterSignal > 0 && run.CancelReceipt.ValidIn != run.Generation
}

// warnOfCancellation warns if the run may undo its actions although its signals with this name are backdated to at.
func (a *app) warnOfCancellation(run *runformat.State, name string, at time.Time) {
	cancellation := run.CurrentCancellation()
	isStoredLater := func(s runformat.Signal) bool { return s.Name == name && s.Number >= cancellation.FirstLaterSignal }
	switch {
	case !hasUndeliveredCancellation(run) || !slices.ContainsFunc(run.Signals, isStoredLater):
	case at.Before(cancellation.At):
		a.logf("the run was cancelled before the signal was stored, so it reads the signal, and is then cancelled at its next call")
	default:
		a.logf("the run was cancelled at %s, so its wait ignores the signal unless you pass an earlier TIME", formatTime(cancellation.At))
	}
	if deadline := wait.EarlierDeadline(run.Deadline, run.Parent.Deadline); !deadline.IsZero() && !deadline.After(a.now()) {
		a.logf("the run's own timeout has passed, so it is cancelled after the signal, and may undo its actions; " + seeRestoredRuns)
	}
}

// warnOfExpiredAncestors warns of each ancestor of run that may have stopped waiting for it. An ancestor that cannot be read does not fail
// the command, because the user's role may cover only the run's own queue.
func (a *app) warnOfExpiredAncestors(ctx context.Context, run *mongostore.Inspection) {
	isVisited := map[[2]string]bool{} // reruns can make two runs name each other as the parent
	for run != nil && run.Summary.ParentID != "" {
		id := run.Summary.ParentID
		queue := decodeState(run).Parent.Queue
		if isVisited[[2]string{queue, id}] {
			return
		}
		isVisited[[2]string{queue, id}] = true
		parent, err := a.forQueue(queue).warnOfExpiredParent(ctx, run)
		if err != nil && !errors.Is(err, mongostore.ErrNotFound) {
			a.logf("cannot check whether the ancestor %s has expired: %s", shellQuoteID(id), a.toExitError(err))
		}
		run = parent
	}
}

// warnOfExpiredParent warns if the parent of child may have stopped waiting for it. The selected queue must be the parent's. It returns the
// parent, or nil if the run that now has the parent's ID has no record of starting child.
func (a *app) warnOfExpiredParent(ctx context.Context, child *mongostore.Inspection) (*mongostore.Inspection, error) {
	id := child.Summary.ParentID
	x, err := a.newExecutionBackend(ctx)
	if err != nil {
		return nil, err
	}
	d, err := x.engine.Describe(ctx, id)
	if err != nil {
		return nil, err
	}
	startCall := runformat.ChildStartKind.Call(child.Summary.ID)
	start := slices.IndexFunc(d.Checkpoints, func(cp flow.Checkpoint) bool { return cp.Name == startCall })
	if start < 0 {
		return nil, nil
	}
	parent, err := x.Inspect(ctx, id)
	if err != nil {
		return nil, err
	}
	state := decodeState(parent)
	var expired []string
	if state.TimedOut || slices.Contains(expiredWaits(d.Pending, state, a.now()), runformat.DeadlineCall) {
		expired = append(expired, runformat.DeadlineCall)
	}
	if decodeState(child).Parent.Attached { // a Select can wait only for a child of StartChild, which is attached
		expired = slices.Concat(expired, timedOutSelects(d.Checkpoints[start:]), expiredSelectsOn(child.Summary.ID, d, state, a.now()))
	}
	if len(expired) > 0 {
		a.logf("the ancestor %s has expired at %s, so it may undo its actions even if the run succeeds; check %s, and %s",
			shellQuoteID(id), joinFirst(expired), a.suggest("show", id), seeRestoredRuns)
	}
	return parent, nil
}

// timedOutSelects returns the quoted names of the Select calls that have timed out. It cannot filter them by child, because a checkpoint
// does not record which signals or children a Select waited for.
func timedOutSelects(checkpoints []flow.Checkpoint) (names []string) {
	for _, cp := range checkpoints {
		if cp.Kind == runlog.KindTimeout && runformat.ParseCall(cp.Name).Kind == runformat.SelectKind {
			names = append(names, shellQuoteID(cp.Name))
		}
	}
	return names
}

// expiredSelectsOn returns the quoted names of the pending Select calls that have expired, and that may wait for the child. An older run
// may not record which signals and children a Select waits for, so each of its expired Select calls counts.
func expiredSelectsOn(childID string, parent *flow.Description, state *runformat.State, now time.Time) (names []string) {
	for _, name := range expiredWaits(parent.Pending, state, now) {
		var sources []string
		_ = json.Unmarshal([]byte(state.Calls[name].Sources), &sources)
		mayAwaitChild := sources == nil || slices.Contains(sources, runformat.ChildCall(childID, 0))
		if mayAwaitChild && runformat.ParseCall(name).Kind == runformat.SelectKind {
			names = append(names, shellQuoteID(name))
		}
	}
	return names
}

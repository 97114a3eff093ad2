package flowmodel

import (
	"slices"
	"strings"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
)

// checkBlockedRun accepts only the documented reasons to block a run whose function has no bug.
func (r *sagaRecord) checkBlockedRun(run mongostore.Summary) {
	hasAction, mayHaveOpenAction := false, r.isDisturbed // a process may have stopped between a record and its first attempt
	for _, e := range r.entries {
		hasAction = hasAction || e.request.Round == r.round
		mayHaveOpenAction = mayHaveOpenAction || !e.isKept && !e.do.isRejected
	}
	switch {
	case strings.Contains(run.Outcome, missedCallMessage):
		r.reportIf(true, "Strict has blocked unchanged code")
	case strings.Contains(run.Outcome, "succeeded without reaching"):
		r.blockedBy = "blocked at success"
	case strings.Contains(run.Outcome, "ContinueAsNew would forget"):
		r.blockedBy = "blocked at ContinueAsNew"
	default: // the dry run of a run without actions may need a signal
		r.reportIf(hasAction || !r.isCancelled || !strings.Contains(run.Outcome, "wait for signal"), "the run is blocked without a bug")
		return
	}
	r.reportIf(r.isCancelled, "an open action blocks a cancelled run")
	r.reportIf(!mayHaveOpenAction, "the run is blocked without an open action")
}

// checkFinishedRun checks the promise of actions. reached is the result of a run that is DONE.
func (r *sagaRecord) checkFinishedRun(d *flow.Description, reached []string) {
	counts, status := r.service.counts, d.Summary.Status
	counts[status]++
	if r.blockedBy != "" {
		counts[r.blockedBy]++
	}
	r.reportIf(!r.isCancelled && status == "CANCELLED", "the run is CANCELLED without Cancel")
	r.reportIf(!r.isCancelled && status == "DONE" && r.isUndoing, "a successful run has undone an action without Cancel")
	described := map[string]flow.ActionInfo{}
	for _, action := range d.Actions {
		described[action.Step] = action
		// A former lease holder can store a record after the action was cancelled.
		mayBeLate := r.mayGetLateWrites && action.State == "failed"
		r.reportIf(r.entries[action.Step] == nil && !mayBeLate, "Describe lists %v, which was never called", action)
		if r.entries[action.Step] == nil {
			counts["late records described as "+action.State]++
		}
	}
	for step, e := range r.entries {
		want := flow.ActionInfo{Step: step, Action: e.request.Action, State: r.checkEntry(e, slices.Contains(reached, step))}
		counts["actions "+want.State]++
		r.reportIf(e.request.Round == r.round && described[step] != want, "Describe lists %v, but the ledger has %v", described[step], want)
	}
}

// checkEntry returns the final state of an action, by the ledger alone.
func (r *sagaRecord) checkEntry(e *ledgerEntry, isKeptBySuccess bool) (state string) {
	step, isKept := e.request.Step, e.isKept || isKeptBySuccess
	r.reportIf(e.do.answeredAt == 0, "%s was begun, but not finished", step)
	switch {
	case e.do.appliedAt == 0:
		return "failed"
	case e.undo.beganAt == 0:
		r.reportIf(!isKept && e.unreturnedKeeps == 0, "%s is neither kept nor undone", step)
		return "kept"
	}
	r.reportIf(isKept, "%s is both kept and undone", step)
	r.reportIf(e.undo.answeredAt == 0, "the undo of %s was begun, but not finished", step)
	for next, later := range r.entries {
		if later.undo.beganAt > e.undo.beganAt {
			r.reportIf(later.undo.beganAt < e.undo.answeredAt, "the undo of %s did not wait for that of %s", next, step)
			// Concurrent branches have no order, and a former lease holder does not know the records of its successor.
			r.reportIf(later.request.ReachedAt > e.do.beganAt && !later.request.IsLate, "%s was undone before the newer %s", step, next)
		}
	}
	return "undone"
}

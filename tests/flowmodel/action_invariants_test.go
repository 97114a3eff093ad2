package flowmodel

import (
	"slices"
	"strings"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
)

// deployLedger has the versions of the code that a run has seen.
type deployLedger struct {
	versions     []int // that have called the function, and were not rolled back; the last one has done so most recently
	rolledBackAt int   // the deploys up to this version use the last of versions instead
	hasReplayed  bool  // since the latest check of a blocked run
	// No code can continue a stranded run, so the test terminates it.
	isStranded, isTerminated bool
}

func (r *sagaRecord) chooseVersion(deployed int) int {
	r.hasReplayed = true
	r.isStranded = false
	if len(r.versions) == 0 || deployed > r.rolledBackAt {
		r.versions = append(slices.DeleteFunc(r.versions, func(v int) bool { return v == deployed }), deployed)
	}
	return r.versions[len(r.versions)-1]
}

// rollBack gives a run that has missed a stored call its previous code. Some version must reach all calls, unless a former lease holder
// has stored those of another version.
func (r *sagaRecord) rollBack(deployed int) {
	if len(r.versions) == 1 {
		r.reportIf(!r.mayGetLateWrites || r.rolledBackAt == 0, "no version of the code reaches the stored calls")
		r.isStranded = true
		return
	}
	r.logf("the test rolls back v%d", r.versions[len(r.versions)-1])
	r.versions = r.versions[:len(r.versions)-1]
	r.rolledBackAt = deployed
	r.service.counts["rollbacks"]++
}

// checkBlockedRun accepts only the documented reasons to block a run whose function has no bug. deployed is the latest version.
func (r *sagaRecord) checkBlockedRun(run mongostore.Summary, deployed int) {
	if !r.hasReplayed && !r.isUndoing { // an operation has changed the run, but its error is old
		return
	}
	r.hasReplayed = false
	mayHaveOpenAction := r.isDisturbed // a process may have stopped between a record and its first attempt
	for _, e := range r.entries {
		mayHaveOpenAction = mayHaveOpenAction || !e.isKept && !e.do.isRejected
	}
	switch {
	case strings.Contains(run.Outcome, missedCallMessage):
		r.rollBack(deployed)
		return
	case strings.Contains(run.Outcome, unreachedKeptMessage): // TestRewindModel predicts this block exactly
		r.reportIf(!r.repairs.hasExceptions, "the run is blocked for an exception that no rewind has made")
		r.isStranded = true
		return
	case strings.Contains(run.Outcome, "succeeded without reaching"):
		r.blockedBy = "blocked at success"
	case strings.Contains(run.Outcome, "ContinueAsNew would forget"):
		r.blockedBy = "blocked at ContinueAsNew"
	default:
		r.reportIf(true, "the run is blocked without a bug")
		return
	}
	r.reportIf(r.isCancelled, "an open action blocks a cancelled run")
	r.reportIf(!mayHaveOpenAction, "the run is blocked without an open action")
}

// checkFinishedRun checks the promise of actions. reached is the result of a run that is DONE.
func (r *sagaRecord) checkFinishedRun(d *flow.Description, reached []string) {
	counts, status := r.service.counts, d.Summary.Status
	if r.isTerminated {
		counts["terminated"]++
		return
	}
	counts[status]++
	r.countIf(len(r.versions) > 1, "runs that several versions have executed")
	if r.blockedBy != "" {
		counts[r.blockedBy]++
	}
	// A child is attached if its parent has an open action. A crash can hide its start from the parent, which then ends without it.
	parent := r.service.runs[d.Summary.ParentID]
	mayBeCancelled := r.isCancelled || parent != nil && (parent.isCancelled || parent.isTerminated || parent.isDisturbed)
	r.reportIf(!mayBeCancelled && status == "CANCELLED", "the run is CANCELLED without Cancel")
	r.reportIf(!mayBeCancelled && status == "DONE" && r.isUndoing, "a successful run has undone an action without Cancel")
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

package flow

import (
	"slices"

	"github.com/execstore/mongostore/internal/storage/runformat"
)

// This file keeps a cancelled run from making calls in search of checkpoints that need no undoing.

// missesPayment reports whether the dry run d has missed a payment that has begun. A step that release 3 or 4 stored has no role, so it may
// be a payment, and counts as one.
func (dr *dryRunner) missesPayment(d dryRun) bool {
	return slices.ContainsFunc(dr.activation.begunSteps(runformat.PaymentRole, ""), func(name string) bool {
		return d.stepsByName[runformat.ParseCall(name).Name] == nil
	})
}

// reachesAllToUndo reports whether the function uses actions, and d has reached its payments. The engine undoes the actions, so the
// function need not reach any other checkpoint.
func (dr *dryRunner) reachesAllToUndo(d dryRun) bool {
	return (dr.activation.history.HasActions() || dr.hasMetAction) && !dr.missesPayment(d)
}

// noteIfExtraCallLocked reports whether the cancelPlan allows the named call as an extra call, and notes that for the next commit.
func (dr *dryRunner) noteIfExtraCallLocked(c *Context, name string) bool {
	isExtra := dr.cancelPlan.mayHaveCheckpointAheadLocked(c, name)
	dr.hasMetExtraCall = dr.hasMetExtraCall || isExtra
	return isExtra
}

func (dr *dryRunner) applyLocked(r *run) {
	if dr.hasMetExtraCall {
		r.ExtraCallIn = r.Generation
	}
}

// blockGuessedPayment keeps a cancelled run from beginning a payment by mistake. A cancelled run continues to execute steps until it has
// reached all its checkpoints. If a deploy has removed a completed approval step, the run can never reach that checkpoint. It would then
// go on to charge for the cancelled order, and ship it. The rule applies only if none of the unreached checkpoints is a payment.
//
// The run's first payment is also blocked if the run has already made another new call to get there. A later payment is not, because it
// may be a refund.
func (dr *dryRunner) blockGuessedPayment(c *Context, s *step) {
	a, l := dr.activation, dr.cancelPlan
	if l == nil || !l.forbidsPayments || s.role != runformat.PaymentRole || c.sawCancel || a.position.unreachedCount() == 0 {
		return
	}
	if _, hasBegun := a.storedRole(s.checkpointName); hasBegun { // a payment that has begun must finish, or the function cannot undo it
		return
	}
	if l.isOutdated(a.history) {
		c.restartActivation()
	}
	isGuessed, isFirst := false, len(a.begunSteps(runformat.PaymentRole, "")) == 0
	a.locked(func() {
		followsExtraCall := dr.hasMetExtraCall || a.initial.ExtraCallIn == a.initial.Generation
		isGuessed = !c.hasYetToReachAnyLocked(l.callsToReach) && (dr.noteIfExtraCallLocked(c, s.checkpointName) || isFirst && followsExtraCall)
	})
	if isGuessed {
		c.stopIf(a.paymentAheadBug(s))
	}
}

package flow

import (
	"slices"

	"github.com/execstore/mongostore/internal/storage/runformat"
)

// This file limits how far a cancelled run continues in order to reach its checkpoints. Such a run makes no extra calls for checkpoints
// that its function need not undo, and must not begin a new payment by mistake. A payment is a step with its own IgnoreCancel.

// missesPayment reports whether the dry run d has missed a payment that has begun. Releases 3 and 4 of this library stored no role with a
// step. Such a step may be a payment, so it counts as one.
func (dr *dryRunner) missesPayment(d dryRun) bool {
	return slices.ContainsFunc(dr.activation.begunSteps(runformat.PaymentRole, ""), func(name string) bool {
		return d.stepsByName[runformat.ParseCall(name).Name] == nil
	})
}

// reachesAllToUndo reports whether the function uses actions, and the dry run d has reached every payment that has begun. The engine undoes
// the actions itself, so a cancellation need not wait for the function to reach any other checkpoint.
func (dr *dryRunner) reachesAllToUndo(d dryRun) bool {
	return (dr.activation.history.HasActions() || dr.hasMetAction) && !dr.missesPayment(d)
}

// noteIfExtraCallLocked reports whether the cancelPlan allows the named call as an extra call; see extraCallAllowance. If so, the next
// commit sets the run's ExtraCallIn, which blockGuessedPayment reads in later activations.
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

// blockGuessedPayment blocks a cancelled run that is about to begin the payment s by mistake. A cancelled run may execute extra steps to
// reach its checkpoints. If a deploy has removed a completed approval step, the run can never reach that checkpoint, and would go on to
// charge for the cancelled order. The rule applies only if the dry run has missed no payment.
//
// A payment is blocked if it would be an extra call itself. The run's first payment is also blocked if an earlier extra call has led to it.
// A later payment is not blocked for that reason, because it may be a refund.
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

package flow

import (
	"maps"
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/storage/runformat"
)

// A payment is a step that sets IgnoreCancel in its own StepOptions, not through Options.Step. Only the workflow function can undo a
// payment. If a deploy keeps the function from reaching a charge that it has made, the refund is lost too. This file reports such steps. It
// does not block the run, because the deploy may have removed the step on purpose.

// storedRole returns the role with which the named step was stored, and whether the step is known to have had an attempt.
func (a *activation) storedRole(name string) (_ runformat.StepRole, hasBegun bool) {
	if cp := a.history.Get(name); cp != nil {
		return cp.Role, cp.Attempts > 0
	}
	call := a.initial.Calls[name]
	return call.Role, hasAttempt(call)
}

// begunSteps returns the checkpoint names of the steps that have had an attempt, and have one of the roles. A name may occur twice.
func (a *activation) begunSteps(roles ...runformat.StepRole) []string {
	names := slices.AppendSeq(slices.Collect(maps.Keys(a.history.All())), maps.Keys(a.initial.Calls))
	return slices.DeleteFunc(names, func(name string) bool {
		role, hasBegun := a.storedRole(name)
		return !hasBegun || !isStepName(name) || !slices.Contains(roles, role)
	})
}

// unreachedStepsLocked returns the names of the begun steps with one of the roles that this replay has not reached.
func (a *activation) unreachedStepsLocked(roles ...runformat.StepRole) (steps []string) {
	if a.position.unreachedCountLocked() == 0 {
		return nil
	}
	for _, name := range a.begunSteps(roles...) {
		if !a.position.usedNames[name] {
			steps = append(steps, runformat.ParseCall(name).Name)
		}
	}
	return steps
}

const maxUnreachedPayments = 100

// applyUnreachedPaymentsLocked updates r.UnreachedPayments. It adds the begun payments that this replay has not reached, and removes those
// that the function has reached since they were listed, as after Resume.
func (a *activation) applyUnreachedPaymentsLocked(r *run) {
	all := maps.Clone(r.UnreachedPayments)
	maps.DeleteFunc(all, func(step string, generation bson.ObjectID) bool {
		return slices.Contains(r.generations(), generation) && a.position.usedNames[runformat.StepCall(step, 0)]
	})
	for _, step := range a.unreachedStepsLocked(runformat.PaymentRole) {
		if _, isListed := all[step]; !isListed && len(all) < maxUnreachedPayments {
			all = withKey(all, step, r.Generation)
		}
	}
	r.UnreachedPayments = all
}

// unreachedActionsLocked returns the steps of the actions that may have had an effect, and that this replay has not reached.
func (a *activation) unreachedActionsLocked() (steps []string) {
	for _, action := range a.actions() {
		if action.State != runformat.ActionFailed && !a.position.usedNames[runformat.ActionKind.Call(action.Step)] {
			steps = append(steps, action.Step)
		}
	}
	return steps
}

// logOutcome logs the payments and actions that the function did not reach before it returned. It also logs the failed steps that the
// status CANCELLED would hide. It bypasses the rate-limited logger, because an operator must check each such run.
func (a *activation) logOutcome(r *run, o outcome) {
	var payments, actions []string
	var unreached int
	a.locked(func() {
		actions = a.unreachedActionsLocked()
		payments = a.unreachedStepsLocked(runformat.PaymentRole)
		unreached = a.position.unreachedCountLocked()
		if a.history.HasActions() {
			unreached = len(a.unreachedStepsLocked(runformat.PlainRole, ""))
		}
	})
	logSteps := func(message string, steps []string) {
		if len(steps) > 0 {
			a.cfg.Logger.Error(message, "run", r.ID, "workflow", r.DefinitionID, "steps", quoteNames(steps))
		}
	}
	logSteps("flow: a workflow has returned without reaching payments that it had begun; check whether they need undoing", payments)
	logSteps("flow: a workflow has returned without reaching actions that it had begun; check for a repeated or a wrongly undone effect",
		actions)
	logSteps("flow: a cancelled workflow has returned the errors of failed steps; check whether its clean-up is complete", o.maskedFailures)
	if unreached > 0 && r.Cancel && (o.status == runformat.Failed || o.status == runformat.Cancelled) {
		a.cfg.Logger.Warn("flow: a cancelled run has checkpoints that its function no longer reaches; check that their effects need no undoing",
			"run", r.ID, "unreached", unreached)
	}
}

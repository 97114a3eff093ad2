package flow

import (
	"maps"
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/runformat"
)

// A payment is a step with its own IgnoreCancel. Only the workflow function can undo it, so a deploy can hide it. This file makes that
// visible. It does not block the run, because the deploy may have removed the step on purpose.

// storedRole returns the role with which the named step was stored, and whether the step is known to have had an attempt.
func (a *activation) storedRole(name string) (_ runformat.StepRole, hasBegun bool) {
	if cp := a.history.Get(name); cp != nil {
		return cp.Role, cp.Attempts > 0
	}
	call := a.initial.Calls[name]
	return call.Role, call.Attempts > 0 || call.Interrupted
}

// begunSteps returns the checkpoint names of the steps that have had an attempt, and have one of the roles. A name may occur twice.
func (a *activation) begunSteps(roles ...runformat.StepRole) []string {
	names := slices.AppendSeq(slices.Collect(maps.Keys(a.history.All())), maps.Keys(a.initial.Calls))
	return slices.DeleteFunc(names, func(name string) bool {
		role, hasBegun := a.storedRole(name)
		return !hasBegun || !isStepName(name) || !slices.Contains(roles, role)
	})
}

// unreachedPayments returns the names of the begun payments that this replay has not reached, sorted.
func (a *activation) unreachedPayments() (steps []string) {
	a.stateMu.Lock()
	defer a.stateMu.Unlock()
	if a.position.unreachedCountLocked() == 0 {
		return nil
	}
	for _, name := range a.begunSteps(runformat.PaymentRole) {
		if !a.position.usedNames[name] {
			steps = append(steps, runformat.ParseCall(name).Name)
		}
	}
	slices.Sort(steps)
	return slices.Compact(steps)
}

const maxUnreachedPayments = 100

// setUnreachedPayments replaces the payments of r's generation, which a resumed run may have reached since. It keeps those of earlier ones.
func (r *run) setUnreachedPayments(steps []string) {
	all := maps.Clone(r.UnreachedPayments)
	maps.DeleteFunc(all, func(_ string, generation bson.ObjectID) bool { return generation == r.Generation })
	for _, step := range steps {
		if _, isListed := all[step]; !isListed && len(all) < maxUnreachedPayments {
			all = withKey(all, step, r.Generation)
		}
	}
	r.UnreachedPayments = all
}

// logUnreachedPayments is not rate-limited, so that no such run goes unreported.
func (a *activation) logUnreachedPayments(steps []string) {
	if len(steps) > 0 {
		a.cfg.Logger.Error("flow: a workflow has returned without reaching payments that it had begun; check whether they need undoing",
			"run", a.initial.ID, "workflow", a.initial.DefinitionID, "steps", quoteNames(steps))
	}
}

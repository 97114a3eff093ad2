package flow

import (
	"slices"
	"strings"

	"github.com/execstore/mongostore/internal/base/causes"
	"github.com/execstore/mongostore/internal/base/texts"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// This file collects the differences that an operator may accept, and applies those that are accepted. A dry run goes on after such a
// difference as if it were accepted, so that one block names them all.

type difference = runformat.Difference

// withDifferences marks bug, a *bugError, as caused by the given differences.
func withDifferences(bug error, differences ...difference) error {
	marked := *bug.(*bugError)
	marked.differences = slices.Concat(marked.differences, differences)
	return &marked
}

func differencesOf(err error) []difference {
	if bug, ok := err.(*bugError); ok {
		return bug.differences
	}
	return nil
}

// joinDifferences returns one error for a list of bugs with differences and a final error, which may be nil or of any kind. The result has
// the first bug's text. It has no differences if the final error has none, because accepting them would not let the run continue.
func joinDifferences(bugs []error, final error) error {
	finalBug, isBug := final.(*bugError)
	if len(bugs) == 0 || final != nil && !isBug {
		return final
	}
	joined := *bugs[0].(*bugError)
	joined.differences = nil
	if isBug && len(finalBug.differences) == 0 {
		cause, _, _ := strings.Cut(finalBug.message, "\n")
		joined.message += "\nAccepting this difference would not help, because another error follows: " + cause
		return &joined
	}
	for _, bug := range append(slices.Clip(bugs), final) {
		joined.differences = append(joined.differences, differencesOf(bug)...)
	}
	return &joined
}

// deferIfDifference returns err, unless err has differences and this is a dry run, which then reports them when it ends.
func (a *activation) deferIfDifference(err error) error {
	if !a.isDryRun() || len(differencesOf(err)) == 0 {
		return err
	}
	a.locked(func() { a.dryRun.deferredBugs = append(a.dryRun.deferredBugs, err) })
	return nil
}

// logsPanics reports whether a panic of the workflow is logged. After a deferred difference, the panic may be a mere consequence of it.
func (a *activation) logsPanics() bool {
	a.stateMu.Lock()
	defer a.stateMu.Unlock()
	return a.dryRun == nil || a.dryRun.precedesReplay && len(a.dryRun.deferredBugs) == 0
}

// missedCallUnlessAccepted returns bug as the error for a missed call, or nil if that is accepted or deferred.
func (a *activation) missedCallUnlessAccepted(call string, bug error) error {
	if a.initial.hasAcceptedCall(call) {
		return nil
	}
	return a.deferIfDifference(withDifferences(bug, difference{Call: call}))
}

// hasAcceptedCall reports whether the code may miss the named call. An accepted child or action covers its outcome, which may come later.
func (r *run) hasAcceptedCall(name string) bool {
	begunAs := name
	switch call := runformat.ParseCall(name); call.Kind {
	case runformat.ChildKind:
		begunAs = runformat.ChildStartKind.Call(call.Name)
	case runformat.StepKind:
		begunAs = runformat.ActionKind.Call(call.Name)
	}
	return r.HasAccepted(difference{Call: name}) || r.HasAccepted(difference{Call: begunAs})
}

// isAcceptedAction reports whether the named action is accepted as missed, and has an outcome. The run keeps such an action unless it fails
// or is cancelled. Keeping one without an outcome would hide that its effect is unknown.
func (a *activation) isAcceptedAction(step string) bool {
	record := runformat.ActionKind.Call(step)
	return a.initial.hasAcceptedCall(record) && a.history.Get(a.initial.currentCall(record)) != nil
}

// unregisteredActionBug returns the error for an open action that this engine lacks, or nil if the run may go on without it. That is so
// while the action is accepted as missed, and the run needs neither its do nor its undo.
func (a *activation) unregisteredActionBug(step, action string, isUndoing bool) error {
	const format = "action %q of step %q is not registered in this engine\n" +
		"Keep it registered under that name, with its old functions, until these runs have finished.\n"
	record := runformat.ActionKind.Call(step)
	hasOutcome := a.history.Get(a.initial.currentCall(record)) != nil
	if isUndoing && hasOutcome {
		const remedy = "If you cannot, undo the action by hand, pause the run, and resolve %q."
		return newerCodeBugf(format+remedy, action, step, runformat.UndoKind.Call(step))
	}
	bug := newerCodeBugf(format+"If you removed its call too, keep it for these runs: if c.HasCall(%q) { ... }", action, step, record)
	if !hasOutcome {
		return bug
	}
	return a.missedCallUnlessAccepted(record, bug)
}

// checkActionsAreRegistered returns a bug if this engine lacks an action that may still need undoing.
func (a *activation) checkActionsAreRegistered(isUndoing bool) error {
	for _, action := range a.actions() {
		if (action.State == runformat.ActionOpen || action.State == runformat.ActionUndoing) && a.actionsByName[action.Action] == nil {
			if err := a.unregisteredActionBug(action.Step, action.Action, isUndoing); err != nil {
				return err
			}
		}
	}
	return nil
}

// withoutFalseDifferences returns d.bug, but without its differences if one of them is an unregistered action whose call d has reached.
// That call is not missed, so only a deploy helps.
func (d dryRun) withoutFalseDifferences() error {
	isReachedAction := func(diff difference) bool {
		return diff.Member == "" && runformat.ParseCall(diff.Call).Kind == runformat.ActionKind && d.reached.has(diff.Call)
	}
	if !slices.ContainsFunc(differencesOf(d.bug), isReachedAction) {
		return d.bug
	}
	bug := *d.bug.(*bugError)
	bug.differences = nil
	return &bug
}

// applyDifferences stores the differences of bug, which may be nil, and adds their remedy to r's error. Call it after setting r.Blocked.
func (r *run) applyDifferences(bug *bugError) {
	r.Differences = runformat.Differences{}
	if bug == nil || len(bug.differences) == 0 {
		return
	}
	advice := causes.AcceptAdvice
	if r.WasResumed() && slices.ContainsFunc(bug.differences, func(d difference) bool { return d.Member == "" }) {
		advice = "The run has failed before, so a missed call may have undone its work, and cannot be accepted. " +
			"To begin the run again, terminate and redo it."
	} else {
		r.Differences = runformat.Differences{Until: r.Blocked.Until, All: runformat.MergeDifferences(bug.differences)}
	}
	r.Blocked.Error = shorten(r.Blocked.Error, texts.MaxBytes-len("...\n"+advice)) + "\n" + advice
}

package flow

import (
	"maps"
	"slices"

	"github.com/execstore/mongostore/internal/storage/runformat"
)

// This file words the errors of a cancelled run that cannot reach its stored results, which its function may have to undo. The cause is a
// rewind if all those results are its exceptions, and otherwise a deploy.

const terminateByHand = "If the run has effects that need undoing, undo them by hand. Then terminate the run."

// keptCallsAhead returns the checkpoints that the dry run d has missed, oldest first, if all of them are unreached exceptions of a rewind.
// Otherwise it returns nil. d must have guessed nothing.
func (a *activation) keptCallsAhead(d dryRun) []string {
	ahead := slices.DeleteFunc(slices.Collect(maps.Keys(a.history.All())), d.reached.has)
	isExcepted := a.initial.unreachedExceptions()
	if slices.ContainsFunc(ahead, func(name string) bool { return !isExcepted[a.initial.currentCall(name)] }) {
		return nil
	}
	slices.SortFunc(ahead, a.compareAge)
	return ahead
}

// rewindBug returns the error for a cancelled run that cannot get past obstacle, or nil unless a rewind is the cause.
// causes.ParseDifference reads the error.
func (a *activation) rewindBug(obstacle, remedy string) (bug error) {
	a.locked(func() {
		ahead := a.dryRuns.keptCallsAhead
		if i := slices.IndexFunc(ahead, func(name string) bool { return !a.position.usedNames[name] }); i >= 0 {
			bug = bugf("the run is cancelled, but the rewind to %q has put %q ahead of the kept call %q\n%s",
				a.initial.CurrentRewind().From, obstacle, ahead[i], remedy)
		}
	})
	return bug
}

// waitAheadBug returns the error for a wait that precedes stored results. Its signal may never come, so an operator must notice the run.
func (a *activation) waitAheadBug(w waitCall) error {
	const remedy = "If the run may execute its steps up to that call, send the signal that it waits for. " +
		"Otherwise undo its effects by hand, and terminate it."
	if bug := a.rewindBug(w.name, remedy); bug != nil {
		return bug
	}
	if w.sources != nil {
		return bugf("the run is cancelled, but a deploy has put %q ahead of stored results; send a signal or remove the call", w.name)
	}
	return bugf("the run is cancelled, but a deploy has put the wait for signal %q ahead of stored results; "+
		"send the signal or remove the wait", w.signalSource.signalName)
}

// childAheadBug returns the error for a cancelled child whose Wait precedes stored results.
func (a *activation) childAheadBug(id string) error {
	if bug := a.rewindBug(runformat.ChildKind.Call(id), terminateByHand); bug != nil {
		return bug
	}
	return bugf("the run is cancelled, but a deploy has put the child %q ahead of stored results; remove the child", id)
}

// paymentAheadBug returns the error for a payment that the run would begin only in search of stored results. It asks for a check, because a
// crash during a first attempt leaves no record.
func (a *activation) paymentAheadBug(s *step) error {
	if bug := a.rewindBug(s.checkpointName, terminateByHand+" Check too that no crashed process has made the payment."); bug != nil {
		return bug
	}
	return bugf("the run is cancelled, but would begin the payment %q in search of calls that a deploy has removed; "+
		"check that no crashed process has made the payment, and then restore those calls or terminate the run", s.name)
}

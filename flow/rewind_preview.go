package flow

import (
	"maps"
	"slices"

	"github.com/execstore/mongostore/internal/runs/runlog"
	"github.com/execstore/mongostore/internal/runs/runquery"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// The titles of a preview's sections.
const (
	repeatedSteps    = "Steps that run again"
	begunSteps       = "Steps that had begun, and start over"
	discardedSignals = "Signals that are discarded"
	returnedSignals  = "Signals that become unread again"
	deletedChildren  = "Children that are deleted, and run again"
	failedChildren   = "Children that have not succeeded, and do not run again"
	restartedCalls   = "Waits and other calls that start afresh"
	exceptedCalls    = "Exceptions, which are kept"
)

var sectionOrder = []string{
	repeatedSteps, begunSteps, discardedSignals, returnedSignals, deletedChildren, failedChildren, restartedCalls, exceptedCalls,
}

// describe sets the sections and the notes of the preview.
func (w *rewind) describe() {
	r, byTitle := w.run, map[string][]runquery.PreviewCall{}
	add := func(title, name string, mayExcept bool, marks ...string) {
		byTitle[title] = append(byTitle[title], runquery.PreviewCall{Name: name, Marks: marks, MayExcept: mayExcept})
	}
	for _, cp := range w.dropped {
		if call := r.currentCall(cp.Name); call == cp.Name {
			add(w.sectionOf(cp), call, call != r.currentCall(w.from.Name), w.marksOf(cp)...)
		}
	}
	for _, name := range r.unfinishedCalls(w.history) {
		if call := r.Calls[name]; isStepName(name) && !call.Cancelled {
			add(begunSteps, name, false, w.marksOf(&checkpoint{Name: name, Role: call.Role, Origin: call.Origin})...)
		} else if isWaitName(name) && call.Select == "" && !w.isExcepted[name] {
			add(restartedCalls, name, true)
		}
	}
	for _, d := range w.deleted {
		if start := runformat.ChildStartKind.Call(d.ID); start != d.start || w.history.Get(start) == nil {
			add(deletedChildren, start, false, "in run "+d.ParentID)
		}
		for _, cp := range d.stored {
			cp.Branch = "" // a branch of the child cannot be compared with one of the run
			if isStepName(cp.Name) && d.currentCall(cp.Name) == cp.Name {
				add(repeatedSteps, cp.Name, false, append(w.marksOf(cp), "in run "+d.ID)...)
			} else if cp.Kind == runlog.KindSignal {
				add(discardedSignals, cp.Name, false, "in run "+d.ID)
			}
		}
	}
	for _, cp := range w.stored {
		id, isStart := cp.StartedChild()
		if result := w.kept.Get(runformat.ChildCall(id, r.ResumedChildren[id])); isStart && result != nil && result.Kind != runlog.KindResult {
			add(failedChildren, result.Name, false)
		}
	}
	for _, name := range w.args.Except {
		add(exceptedCalls, name, true)
	}
	for _, title := range sectionOrder {
		if calls := byTitle[title]; calls != nil {
			w.preview.Sections = append(w.preview.Sections, runquery.Section{Title: title, Calls: calls})
		}
	}
	w.addNotes()
}

// unfinishedCalls returns the sorted names of the known calls without a checkpoint. r.Calls alone would miss some: Terminate erases it, and
// Resume does not add the steps that it will retry. So FailedAttempts and Resumes are searched too.
func (r *run) unfinishedCalls(h *runlog.History) []string {
	names := slices.Collect(maps.Keys(r.Calls))
	for _, attempt := range r.FailedAttempts {
		names = append(names, attempt.Name)
	}
	for step, resumes := range r.Resumes {
		names = append(names, runformat.StepCall(step, resumes))
	}
	slices.Sort(names)
	return slices.DeleteFunc(slices.Compact(names), func(name string) bool { return h.Get(name) != nil })
}

func (w *rewind) sectionOf(cp *checkpoint) string {
	switch _, isChild := cp.StartedChild(); {
	case isStepName(cp.Name):
		return repeatedSteps
	case isChild:
		return deletedChildren
	case cp.Kind != runlog.KindSignal:
		return restartedCalls
	case cp == w.from:
		return discardedSignals
	}
	return returnedSignals
}

// marksOf returns the warnings that the preview shows beside a call, for example that a step has its own IgnoreCancel or is in another
// branch. Releases 3 and 4 stored neither fact, so their steps get a mark that says that either may apply.
func (w *rewind) marksOf(cp *checkpoint) (marks []string) {
	byRole := map[runformat.StepRole]string{
		runformat.PaymentRole: "IgnoreCancel", runformat.ActionRole: "action", "": "may have IgnoreCancel or be in another branch",
	}
	if isStepName(cp.Name) && byRole[cp.Role] != "" {
		marks = append(marks, byRole[cp.Role])
	}
	if cp.Kind == runlog.KindError {
		marks = append(marks, "had failed")
	}
	if cp.Resolved {
		marks = append(marks, "was resolved by hand")
	}
	if branchPath(cp.Branch).isConcurrentWith(branchPath(w.from.Branch)) {
		marks = append(marks, "in another branch")
	}
	return marks
}

func (w *rewind) addNotes() {
	r := w.run
	w.noteIf(true, "Nothing is undone, and each step gets a new idempotency key, so effects can be repeated. "+
		"That includes a step that a crash or a termination has interrupted, which may not be listed.")
	w.noteIf(true, "The run forgets the dropped steps, so it never refunds a dropped charge, even if it fails or is cancelled.")
	w.noteIf(r.Cancel, "The run stays cancelled. Each branch may execute its next step, and the cancellation may skip later ones.")
	w.noteIf(r.Status == runformat.Done && w.history.HasActions(), "If the run now fails, it undoes the actions that no Keep has kept.")
	w.noteIf(w.from.Kind == runlog.KindSignal, "The run needs another such signal, with a new key, even if a Select has chosen this one.")
	w.noteIf(len(r.Requests) > 0, "A request keeps its first reply, even if the run now decides otherwise.")
	w.noteIf(w.from.Role == runformat.ActionRole, "The action keeps its stored input, and a cancellation does not stop it.")
	w.noteIf(w.from.Resolved && isSuccessfulAction(w.from), "Resolve the action again before you end the pause, or it blocks the run.")
}

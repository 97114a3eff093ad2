package flow

import (
	"encoding/json"
	"maps"
	"slices"

	"github.com/execstore/mongostore/internal/storage/runformat"
)

// HasCall reports whether the run has stored the call with the given name. A stored call is a checkpoint, a wait that the run has
// reached, or a step with a failed, postponed or interrupted attempt. HasCall lets changed code keep a call for only the runs that
// have made it. It is also true for a call that Engine.Rewind has dropped, so that the run repeats that call, unless the call's
// branch has since gone on without it.
//
// name is as in Checkpoint.Name, such as "step pay", "sleep month", "signal shipped#1" or "start " and a child's ID. "step pay" and
// "action pay" mean the same. Any other kind of name blocks the run.
//
// The result changes once the run makes the call, and each replay must take the same path. So use it only to choose between code that
// begins with that call, and code that never makes it. If a deploy adds a new call b before a call a, the runs that need the old code are
// those with HasCall(a) && !HasCall(b). For a call in a branch, call HasCall in that branch.
//
// HasCall stores nothing.
func (c *Context) HasCall(name string) bool {
	c.beginExclusiveUse()
	defer c.endExclusiveUse()
	a := c.activation
	call := runformat.ParseCall(name)
	var names []string // the names under which the call may be stored; nil if HasCall does not accept its kind
	switch call.Kind {
	case runformat.StepKind, runformat.ActionKind:
		names = []string{runformat.StepCall(call.Name, 0), runformat.ActionKind.Call(call.Name), a.initial.currentCall(name)}
	case runformat.ChildStartKind, runformat.ChildKind:
		names = []string{runformat.ChildCall(call.Name, 0), runformat.ChildStartKind.Call(call.Name)}
	case runformat.SleepKind, runformat.SelectKind, runformat.MapKind, runformat.SignalKind:
		names = []string{name}
	default:
		if call.Kind.IsValue() {
			names = []string{name}
		}
	}
	if names == nil || call.Name == "" || call.Kind == runformat.SignalKind && call.Wait < 1 {
		c.blockIfInvalid("HasCall", invalid("name", `must name a call with its kind, as in "step NAME", "sleep NAME" or "signal NAME#1"`))
	}
	return slices.ContainsFunc(names, a.isStoredCall) || c.mustRepeatDroppedCall(a.initial.currentCall(name))
}

// mustRepeatDroppedCall reports whether a rewind has dropped the call, and the run has still to repeat it. It returns false if a call
// that was stored after that rewind lies ahead of this branch, because the run has then gone on without the dropped call. For example, the
// run may have executed the same step under a new name, and making the old call too would repeat the effect.
func (c *Context) mustRepeatDroppedCall(name string) bool {
	a := c.activation
	rewind := a.initial.CurrentRewind()
	nextSeq := rewind.Dropped[shortHash(a.initial.ID, []byte(name))]
	if name == a.initial.currentCall(rewind.From) { // an older run records only this call
		nextSeq = rewind.NextSeq
	}
	if nextSeq == 0 {
		return false
	}
	isExcepted := a.initial.unreachedExceptions()
	a.stateMu.Lock()
	defer a.stateMu.Unlock()
	if a.unreachedCalls == nil {
		a.unreachedCalls = a.storedCalls()
	}
	a.unreachedCalls = slices.DeleteFunc(a.unreachedCalls, func(name string) bool { return a.usedNames[name] })
	return !slices.ContainsFunc(a.unreachedCalls, func(name string) bool {
		call := a.initial.Calls[name]
		isNewer := !isExcepted[name] && !call.Cancelled // a rewind keeps only excepted and cancelled calls
		branch := call.Branch
		if cp := a.history.Get(name); cp != nil {
			isNewer = cp.Seq >= nextSeq && !isChildResult(name) // a child's result has no branch, but its start has
			branch = cp.Branch
		}
		return isNewer && !branchPath(branch).isConcurrentWith(c.path)
	})
}

func (a *activation) isStoredCall(name string) bool {
	return a.history.Get(name) != nil || a.initial.hasUnfinishedCall(name)
}

// hasUnfinishedCall reports whether the named call has an attempt without a checkpoint, or is a wait that the run has reached. A wait
// counts even if Pending is false, because a replay that ends before it reaches the wait clears that flag.
func (r *run) hasUnfinishedCall(name string) bool {
	call, hasState := r.Calls[name]
	return hasAttempt(call) || hasState && isWaitName(name) && call.Select == ""
}

// storedCalls returns the names of the run's stored calls. A name may occur twice.
func (a *activation) storedCalls() []string {
	names := slices.DeleteFunc(slices.Collect(maps.Keys(a.initial.Calls)), func(name string) bool { return !a.isStoredCall(name) })
	return slices.AppendSeq(names, maps.Keys(a.history.All()))
}

// missedCalls returns the entries of calls that the dry run d has not reached. It omits an accepted call. It also omits a call that a
// rewind has kept through Rewind.Except, if no replay has reached that call since. It adds childWaitCall if d has waited for fewer children
// than the stored run has.
func (a *activation) missedCalls(d dryRun, calls []string) []string {
	waits := d.waits()
	isExcepted := a.initial.unreachedExceptions()
	calls = slices.DeleteFunc(calls, func(name string) bool {
		if d.reached.has(name) || waits[name] || a.initial.hasAcceptedCall(name) {
			return true
		}
		call := a.initial.currentCall(name)
		return isExcepted[call] || isChildResult(name) && waits[call] // a child's result may be stored before its start
	})
	if d.childWaitCount < a.initial.CurrentChildWaits() {
		calls = append(calls, childWaitCall)
	}
	return calls
}

// checkStoredCalls makes a dry run, and sets a.check. A check during the real replay would come too late: by the time it found a missed
// call, the changed code could already have begun a step, or stored a Keep.
//
// The check is needed even if this engine executed the run last, because a feature flag can rename a call just as a deploy does.
func (a *activation) checkStoredCalls() error {
	r := a.initial
	if r.IsUndoing() || runformat.IsSchedule(r.ID, r.DefinitionID) {
		return nil
	}
	calls := a.storedCalls()
	if len(calls) == 0 {
		return nil
	}
	a.check = a.runDry(dryRunOptions{precedesReplay: true})
	a.signals.isExpected = a.check.expectedSignals // so that a wait need not be held until another branch has replayed
	if a.check.bug == nil {
		a.check.bug = a.missedCallsBug(a.check, a.missedCalls(a.check, calls))
	} else if len(differencesOf(a.check.bug)) > 0 { // the dry run has gone on to its end
		a.check.bug = joinDifferences([]error{a.check.bug}, a.missedCallsBug(a.check, a.missedCalls(a.check, calls)))
	}
	if a.check.bug == nil {
		return nil
	}
	// If the run was deleted or replaced while its checkpoints were being read, the dry run may have seen only some of them, and the bug would
	// be false. Read the run again to detect that case.
	_, err := a.view.refresh()
	return err
}

// blockIfCallIsAhead blocks the run if the dry run has reached a stored call that still lies ahead of this branch. Call it before the
// branch is cancelled or the function ends. The function makes its calls in a varying order then, and would never undo that call.
func (c *Context) blockIfCallIsAhead() {
	a := c.activation
	var ahead string
	a.locked(func() {
		if a.callsAhead == nil {
			a.callsAhead = maps.Clone(a.check.reached)
		}
		for name, path := range a.callsAhead {
			if a.usedNames[name] {
				delete(a.callsAhead, name)
			} else if !path.isConcurrentWith(c.path) && (ahead == "" || a.compareAge(name, ahead) < 0) {
				ahead = name
			}
		}
	})
	if ahead != "" {
		c.stopIf(a.missedCallBug(ahead, "", unorderedRemedy))
	}
}

// A run stores how many children it has waited for, and the sources of each unfinished Select, because no checkpoint shows either.
// Otherwise a deploy could remove the source "shipped" from a waiting Select unnoticed, and the run would time out and refund an order that
// has shipped.

// childWaitCall is the name under which an error reports a missed Child.Wait. The error cannot name the child: a run may wait for thousands
// of children, so it stores only their number.
const childWaitCall = "Child.Wait"

func (a *activation) applyChildWaitsLocked(r *run) {
	if n := len(a.children.waitCounts); n > r.CurrentChildWaits() {
		r.ChildWaits = runformat.ChildWaits{ValidIn: r.Generation, Count: n}
	}
}

// sourcesToStore returns the value of callState.Sources: the names of a Select's sources as JSON, or "" for another wait.
func (w waitCall) sourcesToStore() string {
	if w.sources == nil {
		return ""
	}
	text, _ := json.Marshal(w.sourceNames()) // strings always encode
	return string(text)
}

func (w waitCall) sourceNames() (names []string) {
	for _, s := range w.sources {
		names = append(names, s.name())
	}
	return names
}

// blockIfSourceIsLost fails a dry run if an unfinished Select no longer has a source with which it began to wait.
func (c *Context) blockIfSourceIsLost(w waitCall) {
	a := c.activation
	if !a.isDryRun() || a.history.Get(w.name) != nil {
		return
	}
	var stored []string
	_ = json.Unmarshal([]byte(a.initial.Calls[w.name].Sources), &stored) // the text is empty for a new call, and in some older runs
	current := w.sourceNames()
	for _, name := range stored {
		if call := w.name + ": " + name; !slices.Contains(current, name) {
			c.stopIf(a.missedCallUnlessAccepted(call, a.missedCallBug(call, "", remedyForLostSource(name))))
		}
	}
}

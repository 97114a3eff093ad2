package flow

import (
	"fmt"
	"maps"
	"slices"

	"github.com/execstore/mongostore/internal/storage/runformat"
)

// This file compares a run's stored calls with those of its function, for Options.Strict and CheckReplay.

// HasCall reports whether the run has stored the call with the given name. A stored call is a checkpoint, a wait that the run has
// reached, or a step with a failed, postponed or interrupted attempt. HasCall lets changed code keep a call for only the runs that
// have made it. It is also true for the call to which Engine.Rewind has last rewound the run, so that the run repeats that call,
// unless the call's branch has since gone on without it.
//
// name is as in Checkpoint.Name, such as "step pay", "sleep month", "signal shipped#1" or "start " and a child's ID. "step pay" and
// "action pay" mean the same. Any other kind of name blocks the run.
//
// Use the result only to choose between code that begins with that call, and code that never makes it. The result changes once the run
// makes the call, so a replay could not repeat any other decision. For a call in a branch, call HasCall in that branch.
//
// HasCall stores nothing, and also works without Options.Strict.
func (c *Context) HasCall(name string) bool {
	c.beginExclusiveUse()
	defer c.endExclusiveUse()
	a, call, names := c.activation, runformat.ParseCall(name), []string{name}
	switch call.Kind {
	case runformat.StepKind, runformat.ActionKind:
		names = []string{runformat.StepCall(call.Name, 0), runformat.ActionKind.Call(call.Name), a.initial.currentCall(name)}
	case runformat.ChildStartKind, runformat.ChildKind:
		names = []string{runformat.ChildCall(call.Name, 0), runformat.ChildStartKind.Call(call.Name)}
	case runformat.SleepKind, runformat.SelectKind, runformat.MapKind, runformat.NowKind, runformat.SignalKind:
	default:
		names = nil
	}
	if names == nil || call.Name == "" || call.Kind == runformat.SignalKind && call.Wait < 1 {
		c.blockIfInvalid("HasCall", invalid("name", `must name a call with its kind, as in "step NAME", "sleep NAME" or "signal NAME#1"`))
	}
	return slices.ContainsFunc(names, a.isStoredCall) || c.isAtRewoundCall(names)
}

// isAtRewoundCall reports whether the run was last rewound to a call in names, and has still to repeat that call. It returns false if a
// call that was stored after the rewind lies ahead of this branch, because the run has then gone on without the rewound call. For example,
// the run may have executed the same step under a new name, and making the old call too would repeat the effect.
func (c *Context) isAtRewoundCall(names []string) bool {
	a := c.activation
	rewind := a.initial.CurrentRewind()
	if rewind.NextSeq == 0 || !slices.Contains(names, a.initial.currentCall(rewind.From)) {
		return false
	}
	isExcepted := a.initial.unreachedExceptions()
	a.stateMu.Lock()
	defer a.stateMu.Unlock()
	return !slices.ContainsFunc(a.storedCalls(), func(name string) bool {
		call := a.initial.Calls[name]
		isNewer := !isExcepted[name] && !call.Cancelled // a rewind keeps only excepted and cancelled calls
		branch := call.Branch
		if cp := a.history.Get(name); cp != nil {
			isNewer = cp.Seq >= rewind.NextSeq && !isChildResult(name) // a child's result has no branch, but its start has
			branch = cp.Branch
		}
		return isNewer && !a.position.usedNames[name] && !branchPath(branch).isConcurrentWith(c.path)
	})
}

// isStoredCall reports whether the named call has a checkpoint or an attempt, or is a wait that the run has reached. A wait counts even if
// Pending is false, because a replay that ends before it reaches the wait clears that flag.
func (a *activation) isStoredCall(name string) bool {
	call, hasState := a.initial.Calls[name]
	return a.history.Get(name) != nil || hasAttempt(call) || hasState && isWaitName(name) && call.Select == ""
}

// storedCalls returns the names of the run's stored calls. A name may occur twice.
func (a *activation) storedCalls() []string {
	names := slices.DeleteFunc(slices.Collect(maps.Keys(a.initial.Calls)), func(name string) bool { return !a.isStoredCall(name) })
	return slices.AppendSeq(names, maps.Keys(a.history.All()))
}

// missedCalls returns the entries of calls that the dry run d has not reached. It omits a call that a rewind has kept through
// Rewind.Except, if no replay has reached that call since. It adds childWaitCall if d has waited for fewer children than the stored run
// has.
func (a *activation) missedCalls(d dryRun, calls []string) []string {
	waits := d.waits()
	isExcepted := a.initial.unreachedExceptions()
	calls = slices.DeleteFunc(calls, func(name string) bool {
		if d.reached.has(name) || waits[name] {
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

// checkIfStrict makes the dry run of Options.Strict, and sets strictBug if the run must be blocked. A check during the real replay would
// come too late: by the time it found a missed call, the changed code could already have begun a step, or stored a Keep.
func (a *activation) checkIfStrict() error {
	r, dr := a.initial, &a.dryRuns
	if !a.opts.Strict || r.IsUndoing() || runformat.IsSchedule(r.ID, r.DefinitionID) {
		return nil
	}
	calls := a.storedCalls()
	if len(calls) == 0 {
		return nil
	}
	d := dr.runDry(dryRunOptions{precedesReplay: true, abort: a.ctx.Done()})
	if dr.strictBug = d.activationFailure; dr.strictBug == nil {
		dr.strictBug = a.missedCallsBug(d, a.missedCalls(d, calls))
	}
	if dr.strictBug != nil || len(r.CurrentExceptions().Unreached) == 0 {
		// This plan saves the dry runs of a cancellation. The cancellation must still wait until the real replay has reached the same calls
		// as this dry run. A function that ranges over a Go map can make a new call first, and ErrCancelled from that call would hide the
		// others.
		dr.cancelPlan = &cancelPlan{callsToReach: d.reached}
	}
	if dr.strictBug == nil {
		return nil
	}
	// If the run was deleted or replaced while its checkpoints were being read, the dry run may have seen only some of them, and the bug would
	// be false. Read the run again to detect that case.
	_, err := a.view.refresh()
	return err
}

const replayHangsMessage = "the workflow has not reached its next calls within a minute; a branch must not wait for another, " +
	"as on a channel, and slow work belongs in a step"

// missedCallsBug returns the error for the calls that the dry run d has missed, or nil if there are none.
func (a *activation) missedCallsBug(d dryRun, missed []string) error {
	if len(missed) == 0 {
		return nil
	}
	oldest := slices.MinFunc(missed, a.compareAge)
	details := fmt.Sprintf("\nThe replay %s, and misses %s.", d.describeEnd(), quoteNames(missed))
	return a.differenceBug(oldest, a.remedyForMissedCall(d, oldest)+details)
}

package flow

import (
	"cmp"
	"fmt"
	"maps"
	"math"
	"slices"
	"strconv"

	"github.com/execstore/mongostore/internal/storage/runformat"
)

// This file compares a run's stored calls with those of its function, for Options.Strict and CheckReplay.

// HasCall reports whether the run has stored the call with the given name. A stored call is a checkpoint, a wait that the run has
// reached, or a step with a failed, postponed or interrupted attempt. HasCall lets changed code keep a call for only the runs that
// have made it.
//
// name is as in Checkpoint.Name, such as "step pay", "sleep month", "signal shipped#1" or "start " and a child's ID. "step pay" and
// "action pay" mean the same. Any other kind of name blocks the run.
//
// Use the result only to choose between code that begins with that call, and code that never makes it. The result changes once the run
// makes the call, so a replay could not repeat any other decision.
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
	return slices.ContainsFunc(names, a.isStoredCall)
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

// missedCalls returns the calls that the dry run d has not reached, apart from unreached exceptions of a rewind. It adds childWaitCall if d
// has called Child.Wait for fewer children than the stored run has.
func (a *activation) missedCalls(d dryRun, calls []string) []string {
	waits, isExcepted := d.waits(), map[string]bool{}
	for _, name := range a.initial.CurrentExceptions().Unreached {
		isExcepted[a.initial.currentCall(name)] = true
	}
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

// checkIfStrict makes the dry run of Options.Strict, and records whether it blocks the run. A check during the real replay would come too
// late: an earlier branch or call could already have begun a step, or stored a Keep.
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
		dr.strictBug = a.missedCallsBug(a.missedCalls(d, calls), d.stoppedAt)
	}
	if dr.strictBug != nil || len(r.CurrentExceptions().Unreached) == 0 {
		// The dry run has found the stored calls, so a cancellation needs no further dry runs. It must still wait until the real replay has
		// reached those calls, because a function that ranges over a Go map can make a new call first.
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

// missedCallsBug returns nil if no call is missed. The first line of the error names only the oldest missed call, so that it is the same
// for runs that have come further.
func (a *activation) missedCallsBug(missed, stoppedAt []string) error {
	if len(missed) == 0 {
		return nil
	}
	seqOf := func(name string) int { return cmp.Or(a.history.Get(name), &checkpoint{Seq: math.MaxInt}).Seq }
	oldest := slices.MinFunc(missed, func(x, y string) int { return cmp.Or(cmp.Compare(seqOf(x), seqOf(y)), cmp.Compare(x, y)) })
	found := "returns"
	if len(stoppedAt) > 0 {
		found = "stops at " + quoteNames(stoppedAt)
	}
	argument := strconv.Quote(oldest)
	if runformat.ParseCall(oldest).Kind == runformat.ChildStartKind { // the ID differs between runs
		argument = `"start " + the child's ID`
	}
	fix := "make it instead of the new call whenever c.HasCall(" + argument + ") is true"
	if oldest == childWaitCall {
		fix = "let older runs keep it with flow.Version"
	}
	return a.differenceBug(oldest, fix, fmt.Sprintf("\nThe replay %s, and misses %s.", found, quoteNames(missed)))
}

// differenceBug returns the error for a missed call. fix is the remedy for its removal. causes.ParseDifference reads the first two lines.
// The remedies avoid a plain rollback, which would block the runs that the wrong deploy has begun.
func (a *activation) differenceBug(call, fix, details string) error {
	return bugf("workflow %q does not reach the stored call %q\n"+
		"If that call was renamed or removed, %s. "+
		"If a call or a return was added before it, begin the function with v := flow.Version(c, n) for a new version n, "+
		"and guard the addition with v >= n || c.HasCall(the added call). "+
		"If the code has not changed, make it deterministic, for example by sorting the keys of a Go map.%s",
		a.initial.DefinitionID, call, fix, details)
}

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

// This file has the advice in the errors of Options.Strict and CheckReplay about a missed call. A replay cannot distinguish an added call
// from a renamed one, so each remedy begins with the case to which it applies. No remedy suggests a plain rollback, because the old code
// would then block the runs that have stored calls of the new code.

const (
	beginWithVersion = "begin the function with v := flow.Version(c, n) for a new version n"
	keepWithVersion  = "let older runs keep it with flow.Version."
	// The remedy for a renamed signal does not use HasCall. A run that waited only for the old name would time out unnoticed once the
	// sender uses the new name.
	readBothNames = "If the signal was renamed, read both names (docs/flow/signals.md#renaming-a-signal): "

	addedWaitRemedy = "If a branch or a source of Select was added, " + beginWithVersion + ", and add it only if v >= n."
	unchangedRemedy = "If the code has not changed, make it deterministic, for example by sorting the keys of a Go map."
)

// differenceBug returns the error for a missed call. causes.ParseDifference parses the error's first two lines. Keep the name of a new call
// out of the first line: earlier releases group blocked runs by that line, and mask only one name in it.
func (a *activation) differenceBug(call, remedy string) error {
	return bugf("workflow %q does not reach the stored call %q\n%s", a.initial.DefinitionID, call, remedy)
}

// compareAge orders calls by their checkpoints, oldest first. An error names the oldest missed call, so that runs which one deploy has
// broken get the same error, however far each has come.
func (a *activation) compareAge(x, y string) int {
	return cmp.Or(cmp.Compare(a.seqOf(x), a.seqOf(y)), cmp.Compare(x, y))
}

// seqOf returns the sequence number of a call's checkpoint. A call without one counts as the newest.
func (a *activation) seqOf(name string) int {
	return cmp.Or(a.history.Get(name), &checkpoint{Seq: math.MaxInt}).Seq
}

// remedyForMissedCall returns one line with the remedies for a stored call that the dry run d has not reached.
func (a *activation) remedyForMissedCall(d dryRun, missed string) string {
	if call := a.initial.Calls[missed]; call.Select != "" {
		return remedyForLostSource(runformat.SignalKind.Call(call.Signal))
	}
	if added := a.newCallBefore(d, missed); added != "" {
		return fmt.Sprintf("If the new call %q was added, %s, and make that call only if v >= n || %s. %s %s",
			added, beginWithVersion, hasCallExpression(added), remedyForRemoval(missed), unchangedRemedy)
	}
	return fmt.Sprintf("%s If a return or another call was added before it, %s, and execute the addition only if v >= n. %s",
		remedyForRemoval(missed), beginWithVersion, unchangedRemedy)
}

func remedyForRemoval(missed string) string {
	switch kind := runformat.ParseCall(missed).Kind; {
	case kind == runformat.SignalKind:
		return readBothNames + "keep the stored wait, and if it returns an error, poll the new name with a negative timeout. " +
			"Pass the new name to any GuardSignals before that wait. If the wait was removed, " + keepWithVersion
	case kind == runformat.ChildKind, missed == childWaitCall:
		return "If the wait for the child was removed, " + keepWithVersion
	case kind == runformat.LimitKind:
		return "If the step's Ticket was changed or removed, " + keepWithVersion
	case kind == runformat.SelectKind:
		return remedyWithHasCall(missed) + " " + readBothNames + "keep both among the sources."
	}
	return remedyWithHasCall(missed)
}

func remedyWithHasCall(missed string) string {
	return "If the stored call was renamed, removed or moved, make it in its old place, instead of any replacement, whenever " +
		hasCallExpression(missed) + " is true."
}

// remedyForLostSource returns the remedy for a waiting Select that lacks the source with the given name.
func remedyForLostSource(name string) string {
	const removal = "If the source was removed, keep it among the sources until those runs have finished."
	if runformat.ParseCall(name).Kind == runformat.SignalKind {
		return readBothNames + "keep both among the sources. " + removal
	}
	return removal
}

func hasCallExpression(name string) string {
	if runformat.ParseCall(name).Kind == runformat.ChildStartKind { // the ID differs between runs
		return `c.HasCall("start " + the child's ID)`
	}
	return "c.HasCall(" + strconv.Quote(name) + ")"
}

// newCallBefore returns a call that a deploy seems to have added before missed, or "". That is a call which is new to the run, and at which
// the dry run d has stopped. A call in a concurrent branch does not count. Nor does any call if d has reached a checkpoint that is newer
// than missed: d has then passed the place of missed, and unchanged code would stop at a new call too.
func (a *activation) newCallBefore(d dryRun, missed string) string {
	branch := branchPath(a.initial.Calls[missed].Branch) // empty for a wait of an earlier release, so every branch counts
	if cp := a.history.Get(missed); cp != nil {
		branch = branchPath(cp.Branch)
	}
	for name, path := range d.reached {
		// A deploy may add Version or Now anywhere, so a newer checkpoint of theirs does not show that d has passed the place of missed.
		isAddable := name == runformat.VersionCall || runformat.ParseCall(name).Kind == runformat.NowKind
		if !isAddable && a.history.Get(name) != nil && a.seqOf(name) > a.seqOf(missed) && !path.isConcurrentWith(branch) {
			return ""
		}
	}
	for _, name := range slices.Sorted(maps.Keys(d.stoppedAt)) {
		if !a.initial.hasReached(name) && !d.stoppedAt[name].isConcurrentWith(branch) {
			return name
		}
	}
	return ""
}

// hasReached reports whether an earlier activation may have stopped at a call that has no checkpoint.
func (r *run) hasReached(name string) bool {
	_, hasState := r.Calls[name]
	return hasState || isChildResult(name) || slices.ContainsFunc(r.Tickets, func(t ticket) bool { return t.Call == name })
}

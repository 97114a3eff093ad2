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

// This file words the remedies for a missed call, for Options.Strict and CheckReplay. A replay cannot distinguish an added call from a
// renamed one, so each remedy begins with its condition. None is a plain rollback, which would block the runs of the wrong deploy.

const (
	beginWithVersion = "begin the function with v := flow.Version(c, n) for a new version n"
	keepWithVersion  = "let older runs keep it with flow.Version."
	// A run that kept its wait under HasCall would time out unnoticed once the sender uses the new name.
	readBothNames = "If the signal was renamed, read both names (docs/flow/signals.md#renaming-a-signal): "

	addedWaitRemedy = "If a branch or a source of Select was added, " + beginWithVersion + ", and add it only if v >= n."
	unchangedRemedy = "If the code has not changed, make it deterministic, for example by sorting the keys of a Go map."
)

// differenceBug returns the error for a missed call. causes.ParseDifference reads its first two lines. Earlier releases group runs by the
// first line, and mask only one name in it, so a new call is named in the remedy.
func (a *activation) differenceBug(call, remedy string) error {
	return bugf("workflow %q does not reach the stored call %q\n%s", a.initial.DefinitionID, call, remedy)
}

// compareAge orders calls from the oldest checkpoint. A report is about the oldest missed call, so that it is the same for runs that have
// come further.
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

// newCallBefore returns a call that is new to the run, and at which the dry run d has stopped instead of reaching missed, or "". A stop in
// another branch does not count, and neither does one after a later checkpoint, because unchanged code stops there too.
func (a *activation) newCallBefore(d dryRun, missed string) string {
	branch := branchPath(a.initial.Calls[missed].Branch) // empty for a wait of an earlier release, so every branch counts
	if cp := a.history.Get(missed); cp != nil {
		branch = branchPath(cp.Branch)
	}
	for name, path := range d.reached {
		// A deploy may add these calls anywhere, so their age says nothing about their place.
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

package flow

import (
	"cmp"
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"

	"github.com/execstore/mongostore/internal/storage/runformat"
)

// This file builds the error for a stored call that a replay has missed. Each remedy must serve the runs of both deploys. A rollback does
// not, because the old code would block the runs that have stored calls of the new code.

const (
	addedWaitRemedy = "If you added a branch or a source of Select, begin the function with v := flow.Version(c, n), " +
		"and add it only if v >= n."
	unorderedRemedy = "Make the calls in a fixed order. For a Go map, range over slices.Sorted(maps.Keys(m))."
	// unorderedHint follows the remedy for a deploy, because a replay cannot tell a changed function from one that is not deterministic.
	unorderedHint = "\nIf the code has not changed, it makes its calls in a varying order, as when it ranges over a Go map."
)

// missedCallBug returns the error for a missed call. added is the new call at which the replay has stopped instead, or "".
// causes.ParseDifference parses the error's first two lines.
func (a *activation) missedCallBug(missed, added, remedy string) error {
	if added != "" {
		added = fmt.Sprintf(", but stops at the new call %q", added)
	}
	return bugf("workflow %q does not reach the stored call %q%s\n%s", a.initial.DefinitionID, missed, added, remedy)
}

// missedCallsBug returns the error for the calls that the dry run d has missed, or nil if there are none. It names the oldest call, so that
// runs which one deploy has broken get the same error, however far each has come.
func (a *activation) missedCallsBug(d dryRun, missed []string) error {
	if len(missed) == 0 {
		return nil
	}
	oldest := slices.MinFunc(missed, a.compareAge)
	differences := make([]difference, len(missed))
	for i, name := range missed {
		differences[i].Call = name
	}
	bug := a.missedCallBug(oldest, a.newCallBefore(d, oldest), a.remedyForMissedCalls(d, missed)+unorderedHint)
	return withDifferences(bug, differences...)
}

// compareAge orders calls by their checkpoints, oldest first.
func (a *activation) compareAge(x, y string) int {
	return cmp.Or(cmp.Compare(a.seqOf(x), a.seqOf(y)), cmp.Compare(x, y))
}

// seqOf returns the sequence number of a call's checkpoint. A call without one counts as the newest.
func (a *activation) seqOf(name string) int {
	return cmp.Or(a.history.Get(name), &checkpoint{Seq: math.MaxInt}).Seq
}

// remedyForMissedCalls returns one line with the remedy for the oldest of the stored calls that the dry run d has not reached.
func (a *activation) remedyForMissedCalls(d dryRun, missed []string) string {
	oldest := slices.MinFunc(missed, a.compareAge)
	added := a.newCallBefore(d, oldest)
	state := a.initial.Calls[oldest]
	call := runformat.ParseCall(oldest)
	addedCall := runformat.ParseCall(added)
	opening := "Keep"
	switch {
	case state.Select != "":
		return remedyForLostSource(runformat.SignalKind.Call(state.Signal))
	case call.Kind == runformat.ChildKind, oldest == childWaitCall:
		return "Keep the wait for the child: begin the function with v := flow.Version(c, n), and wait if v < n."
	case call.Kind == runformat.LimitKind:
		return "Keep the step's old Ticket: begin the function with v := flow.Version(c, n), and use it if v < n."
	case added == "":
		return fmt.Sprintf("Keep the old code for the runs that have made this call: if %s { ... }", a.initial.hasCallExpression(oldest))
	case call.Kind == runformat.SignalKind && addedCall.Kind == runformat.SignalKind:
		// A run that kept only its old wait would never read a signal with the new name.
		opening = "If you renamed the signal, read both names (docs/flow/signals.md#renaming-a-signal). Otherwise keep"
	}
	// The call at which the replay stops need not be new to the code. After a removal, a move or a renumbering, the old code makes it
	// later, and the second condition would then become false.
	const format = "%s the old code for these runs: if %s && !%s { ... } If the old code also makes %q, omit the second condition."
	return fmt.Sprintf(format, opening, a.initial.hasCallExpression(oldest), a.initial.hasCallExpression(added), added)
}

// remedyForLostSource returns the remedy for a Select that lacks the source with the given name.
func remedyForLostSource(name string) string {
	if runformat.ParseCall(name).Kind == runformat.SignalKind {
		return "Keep that signal among the sources, beside any new name, until these runs have finished."
	}
	return "Keep that child among the sources until these runs have finished."
}

// hasCallExpression returns the Go expression that tests for the named call. It uses ChildID where it can, so that it fits every run.
func (r *run) hasCallExpression(name string) string {
	child, isBelowRun := strings.CutPrefix(name, runformat.ChildStartKind.Call(r.ID+"/"))
	child, hasSuffix := strings.CutSuffix(child, r.childIDSuffix())
	if isBelowRun && hasSuffix {
		return fmt.Sprintf(`c.HasCall("start " + c.ChildID(%q))`, child)
	}
	return fmt.Sprintf("c.HasCall(%q)", name)
}

// newCallBefore returns a call that a deploy seems to have added before missed, or "". That is a call which is new to the run, and at which
// the dry run d has stopped. A call in a concurrent branch does not count. Nor does any call if d has reached a checkpoint that is newer
// than missed: d has then passed the place of missed, and unchanged code would stop at a new call too.
func (a *activation) newCallBefore(d dryRun, missed string) string {
	branch := branchPath(a.initial.Calls[missed].Branch) // an older wait lacks it, and then every branch counts
	if cp := a.history.Get(missed); cp != nil {
		branch = branchPath(cp.Branch)
	}
	for name, path := range d.reached {
		if marksAPlace(name) && a.history.Get(name) != nil && a.seqOf(name) > a.seqOf(missed) && !path.isConcurrentWith(branch) {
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

// marksAPlace reports whether a replay that has reached the call has passed the place at which the run stored it. A deploy may add Version
// or Now anywhere. A Keep and an undo count as reached with their action, and a child's result with its start.
func marksAPlace(name string) bool {
	kind := runformat.ParseCall(name).Kind
	isReachedEarly := kind == runformat.KeepKind || kind == runformat.UndoKind || kind == runformat.ChildKind
	return name != runformat.VersionCall && !kind.IsValue() && !isReachedEarly
}

// hasReached reports whether an earlier activation may have stopped at a call that has no checkpoint.
func (r *run) hasReached(name string) bool {
	_, hasState := r.Calls[name]
	return hasState || isChildResult(name) || slices.ContainsFunc(r.Tickets, func(t ticket) bool { return t.Call == name })
}

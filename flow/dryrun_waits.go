package flow

import (
	"maps"
	"slices"
	"strings"

	"github.com/execstore/mongostore/internal/storage/runformat"
	"github.com/execstore/mongostore/internal/texts"
)

// waits returns the calls at which the dry run has stopped, and the sources of each Select among them.
func (d dryRun) waits() map[string]bool {
	waits := maps.Clone(d.awaitedSources)
	for name := range d.stoppedAt {
		waits = withKey(waits, name, true)
	}
	return waits
}

// describeEnd says how the dry run ended, in words that follow "the replay" in an error.
func (d dryRun) describeEnd() string {
	if len(d.stoppedAt) == 0 {
		return "returns"
	}
	return "stops at " + quoteNames(slices.Collect(maps.Keys(d.stoppedAt)))
}

// hasStoredAllWaits reports whether a replay with unchanged code would stop exactly at the run's stored waits. That requires that a
// complete replay has suspended the run, and that none of the waits has got a checkpoint since then. A child or a former lease holder can
// store such a checkpoint, and the replay would then continue past that wait.
func (a *activation) hasStoredAllWaits() bool {
	r := a.initial
	if !r.isSuspended() || r.Blocked.Pending || r.isDelayed() || r.isQueued() {
		return false
	}
	return allKeysMatch(a.history.All(), func(name string) bool {
		_, isStored := r.Calls[name]
		return !isStored && !r.mayWaitForChild(name)
	})
}

// mayWaitForChild reports whether name is a wait for a child, and r may be suspended at that wait. Only the list in ActivePath records such
// waits. If the list was truncated, the run may be waiting for any child.
func (r *run) mayWaitForChild(name string) bool {
	return runformat.ParseCall(name).Kind == runformat.ChildKind &&
		(len(r.ActivePath) >= texts.MaxBytes || strings.Contains(asListItem(r.ActivePath), asListItem(name)))
}

func asListItem(name string) string { return ", " + name + ", " }

// compareWaits makes a dry run, and compares its waits with those of the stored run. missing lists the run's waits for slots and children
// that the dry run lacks. added lists the dry run's waits, of any kind, that the run lacks. hasStoredAllWaits must be true.
func (a *activation) compareWaits() (missing, added []string) {
	r := a.initial
	d := a.dryRuns.runDry(dryRunOptions{abort: a.ctx.Done(), beginsClean: true})
	waits := d.waits()
	for _, t := range r.Tickets {
		if isStepTicket(t) && !waits[t.Call] && a.history.Get(t.Call) == nil {
			missing = append(missing, t.Call)
		} else if s := d.stepsByName[runformat.ParseCall(t.Call).Name]; s != nil && !ticketMatchesStep(t, s) {
			missing = append(missing, t.CallName())
		}
		delete(waits, t.Call)
	}
	unmatched := asListItem(r.ActivePath) // names may contain commas, so remove the known ones instead of splitting the list
	for _, name := range slices.Sorted(maps.Keys(waits)) {
		unmatched = strings.Replace(unmatched, asListItem(name), ", ", 1)
		if !r.Calls[name].Pending && !r.mayWaitForChild(name) {
			added = append(added, name)
		}
	}
	for _, child := range r.unfinishedChildren(slices.Collect(maps.Values(a.history.All()))) {
		if strings.Contains(unmatched, asListItem(child.Name)) {
			missing = append(missing, child.Name)
		}
	}
	return missing, added
}

package flow

import (
	"encoding/json"
	"slices"

	"github.com/execstore/mongostore/internal/storage/runformat"
)

// A strict run stores how many children it has waited for, and the sources of each unfinished Select, because no checkpoint shows either.
// Otherwise a deploy could remove the source "shipped" from a waiting Select unnoticed, and the run would time out and refund an order that
// has shipped.

// childWaitCall is the name under which an error reports a missed Child.Wait. The error cannot name the child: a run may wait for thousands
// of children, so it stores only their number.
const childWaitCall = "Child.Wait"

func (a *activation) applyChildWaitsLocked(r *run) {
	if n := len(a.children.waitCounts); a.opts.Strict && n > r.CurrentChildWaits() {
		r.ChildWaits = runformat.ChildWaits{ValidIn: r.Generation, Count: n}
	}
}

// sourcesToStore returns the value of callState.Sources: the names of a Select's sources as JSON, or "" for another wait or without Strict.
func (a *activation) sourcesToStore(w waitCall) string {
	if !a.opts.Strict || w.sources == nil {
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

// blockIfSourceIsLost fails a dry run of a strict engine if an unfinished Select no longer has a source with which it began to wait.
func (c *Context) blockIfSourceIsLost(w waitCall) {
	a := c.activation
	if !a.opts.Strict || !a.dryRuns.isActive() || a.history.Get(w.name) != nil {
		return
	}
	var stored []string
	_ = json.Unmarshal([]byte(a.initial.Calls[w.name].Sources), &stored) // the text is empty unless a strict engine has reached the call
	current := w.sourceNames()
	if i := slices.IndexFunc(stored, func(name string) bool { return !slices.Contains(current, name) }); i >= 0 {
		c.stopIf(a.differenceBug(w.name+": "+stored[i], remedyForLostSource(stored[i])))
	}
}

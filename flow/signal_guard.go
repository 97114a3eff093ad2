package flow

import (
	"fmt"
	"maps"
	"slices"
	"time"
)

// GuardSignals keeps the run from timing out or being cancelled past a signal that came in time, such as a misspelt or malformed one. Call
// it first, after Version. It needs Options.Strict, and otherwise blocks the run.
//
// From then on, WaitForSignal, Answer, Select and SelectUntil return neither ErrTimeout nor ErrCancelled while the run has an unread signal
// of any name that was sent before the wait's deadline and before that cancellation. The wait is held instead. Unless another branch reads
// the signal, the run is blocked until a deploy, a corrected signal or Engine.DiscardSignals lets it continue.
//
// A payload with a member that the reader's type would lose counts as one that does not decode. A signal that does not decode holds no wait
// once the run has read a later one with its name. An unanswered request of Engine.Ask never holds a wait.
//
// The names in except are exempt from the guard. List each signal that may arrive before its stage, that the workflow ignores, or that has
// more members than its reader. Such a signal has none of these protections.
//
// The guard applies to all branches, and a later call replaces except. It stores nothing, so a deploy may add or remove it. See
// docs/flow/signals.md#guarding-signals.
func (c *Context) GuardSignals(except ...string) {
	c.beginExclusiveUse()
	defer c.endExclusiveUse()
	a := c.activation
	if !a.opts.Strict {
		c.stopIf(bugf("GuardSignals needs Options.Strict; set that option, or remove the call"))
	}
	for i, name := range except {
		c.blockIfInvalid("GuardSignals", validateName(fmt.Sprintf("except[%d]", i), name))
	}
	a.signals.guard.Store(&signalGuard{except: slices.Clone(except)})
}

// signalGuard holds the arguments of GuardSignals. A nil signalGuard covers no signal.
type signalGuard struct{ except []string }

func (g *signalGuard) covers(name string) bool { return g != nil && !slices.Contains(g.except, name) }

// holdWait reports whether an unread signal keeps the named wait from ending, and records that for blockingBugLocked. isCancel means that
// the wait would return ErrCancelled.
func (st *signalState) holdWait(r *run, wait string, isLate func(time.Time) bool, isCancel bool) (isHeld bool) {
	a := st.activation
	guard := st.guard.Load()
	i := slices.IndexFunc(r.Signals, func(s signal) bool {
		isTimely := !isLate(s.At) && (!isCancel || st.precedesCancellation(r, s))
		return guard.covers(s.Name) && isTimely && !a.history.HasConsumed(s.Number) && !st.isSuperseded(s) && !r.IsRequest(s)
	})
	if i >= 0 {
		a.locked(func() { st.holdersByWait = withKey(st.holdersByWait, wait, r.Signals[i].Number) })
	}
	return i >= 0
}

// keepUnreadSignalsTimely moves the start of a new, held wait to the time of the latest unread signal. A new poll accepts every stored
// signal, even one from a sender whose clock is ahead. A replay would otherwise take that signal for a late one, and time out.
func (a *activation) keepUnreadSignalsTimely(wait string, state callState) callState {
	for _, s := range a.view.latest().Signals {
		if s.At.After(state.Since) {
			state.Since = s.At
		}
	}
	a.calls.setPending(wait, state)
	return state
}

// precedesCancellation reports whether s was stored before r was cancelled, or that order is unknown because an earlier release has
// cancelled r. A guarded signal also precedes the cancellation if it is backdated to an earlier time. Otherwise no operator could supply
// the signal for the held wait of a cancelled run.
func (st *signalState) precedesCancellation(r *run, s signal) bool {
	cause := r.CurrentCancellation()
	isSupplied := s.Backdated && s.At.Before(cause.At) && st.guard.Load().covers(s.Name)
	return cause.FirstLaterSignal == 0 || s.Number < cause.FirstLaterSignal || isSupplied
}

// isSuperseded reports whether the run has read a later signal with the name of s. Its sender has then corrected s.
func (st *signalState) isSuperseded(s signal) bool {
	return s.Superseded || s.Number < st.activation.history.LastConsumed(s.Name)
}

// wakeHeldWaits makes the held waits check again if the wait of cp has taken a signal.
func (st *signalState) wakeHeldWaits(cp *checkpoint) {
	if cp.Signal != 0 && st.guard.Load() != nil {
		st.activation.branches.wakeParked()
	}
}

// blockingBugLocked returns the bug that blocks a run with a held wait, or nil. isOutdated means that a signal no longer holds its wait, so
// that the run needs another activation instead. Call it after applyLocked, once all branches have stopped.
func (st *signalState) blockingBugLocked(r *run) (bug *bugError, isOutdated bool) {
	a := st.activation
	for _, wait := range slices.Sorted(maps.Keys(st.holdersByWait)) {
		if a.history.Get(wait) != nil {
			continue
		}
		i := slices.IndexFunc(r.Signals, func(s signal) bool { return s.Number == st.holdersByWait[wait] })
		if i < 0 || r.Signals[i].Superseded {
			return nil, true
		}
		if bug == nil {
			bug = heldWaitBug(r.DefinitionID, wait, r.Signals[i])
		}
	}
	return bug, false
}

// heldWaitBug returns the error of a run that s blocks. causes.ParseDifference reads it. The error omits s.Error, which can quote the
// payload.
func heldWaitBug(workflow, wait string, s signal) *bugError {
	remedy := "If a deploy has renamed the signal, read both names, and pass the unread name to GuardSignals during this wait " +
		"(docs/flow/signals.md#renaming-a-signal). If the awaited event has happened, supply its signal"
	listing := ". If such signals may come early or be repeated, pass their name to GuardSignals"
	if s.Error != "" {
		listing = "" // the wait would read a listed payload despite its lost member, and so would not time out
		remedy = "If the reader's type is wrong, fix it or roll back. The payload does not decode, or has a member that the type would lose; " +
			"see Engine.Describe or `mongostore show`. " +
			"For a lost member, add a field with that name, and use it if a deploy has renamed the field. " +
			"If the payload is wrong, supply the right signal"
	}
	const format = "workflow %q holds the wait %q, because the signal %q is unread\n" +
		"%s with the commands pause, signal, backdate and resume (docs/runbook.md#a-run-is-blocked-by-an-unread-signal), " +
		"and discard any misspelt one. " +
		"If the signal should not count, drop it with Engine.DiscardSignals or the command discard-signals%s. " +
		"The wait then times out or is cancelled, so the run may undo its actions."
	return &bugError{message: fmt.Sprintf(format, workflow, wait, s.Name, remedy, listing)}
}

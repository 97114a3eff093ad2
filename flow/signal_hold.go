package flow

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/execstore/mongostore/internal/base/codec"
)

// An unread signal holds a wait if it has the wait's name but cannot be read, or if the wait would end while the signal's name is
// unexpected. The wait's branch parks, and the run is blocked once no other branch works.
//
// A misspelt signal and one that the workflow never reads leave the same stored run, so only the workflow's author can tell them apart. A
// timeout could refund a shipped order, which cannot be taken back. So the wait is held unless the author has listed the name.

// signalState is what an activation has learned about unread signals. activation.stateMu guards its fields.
type signalState struct {
	activation        *activation
	isExpected        map[string]bool  // the names that the function has waited for, or passed to ExpectSignals
	holdsByWait       map[string]hold  // the waits that were held when they were last checked
	decodeErrors      map[int64]string // why each rejected signal cannot be read, by signal number
	isReadByName      map[string]bool  // a wait has checked the signals with this name, so decodeErrors replaces their stored errors
	lastCheckedByName map[string]int64 // by signal name: the highest signal number that the pending wait has checked
	lastTaken         int64            // ContinueAsNew removes the signals up to this number; see cronSupport.TakeSignals
}

// hold is the reason why a wait does not end.
type hold struct {
	signal signal
	cause  error // why the signal cannot be read; nil if its name is unexpected
}

// maxDecodeErrorBytes limits the error text stored with a signal, so that the errors of 1,000 signals cannot fill the run's document.
const maxDecodeErrorBytes = 300

// nextSignal returns the oldest unread signal with the name w.signalName, if it is timely. If that signal cannot be read, it returns a hold
// instead. A request never holds a wait, because the caller of Ask gets an error.
func (st *signalState) nextSignal(c *Context, r *run, w source, isLate func(time.Time) bool) (_ *signal, held *hold) {
	a := c.activation
	a.locked(func() { st.isReadByName = withKey(st.isReadByName, w.signalName, true) })
	for _, s := range r.Signals {
		if s.Name != w.signalName || a.history.HasConsumed(s.Number) {
			continue
		}
		// The cancellation wins over a later signal. Otherwise a run that is cancelled and then approved would see the cancellation if a
		// worker was free in between, but the approval if all workers were busy.
		if isLate(s.At) || r.Cancel && !c.sawCancel && !r.precedesCancellation(s) {
			break
		}
		err := w.reader.check(a, s.Payload)
		if err == nil && held == nil {
			return &s, nil
		}
		if err == nil { // the signals after the corrected one may be meant for a wait with another type
			break
		}
		reason := shorten(toStorableText(err.Error()), maxDecodeErrorBytes)
		a.locked(func() { st.decodeErrors = withKey(st.decodeErrors, s.Number, reason) })
		if held == nil && !r.IsRequest(s) {
			held = &hold{signal: s, cause: err}
		}
	}
	return nil, held
}

// noteChecked records that a wait which continues has seen the signals of r, and whether one of them holds it. It covers all sources of a
// Select, or the signal of a source after the held one would activate the run again and again.
func (st *signalState) noteChecked(r *run, w waitCall, held *hold) {
	st.activation.locked(func() {
		for _, s := range w.allSources() {
			st.lastCheckedByName = withKey(st.lastCheckedByName, s.signalName, r.LastSignal)
		}
		delete(st.holdsByWait, w.name)
		if held != nil {
			st.holdsByWait = withKey(st.holdsByWait, w.name, *held)
		}
	})
}

// applyLocked removes the consumed signals from r, and stores what the activation has learned about the remaining ones.
func (st *signalState) applyLocked(r *run) {
	isConsumed := func(s signal) bool { return st.activation.history.HasConsumed(s.Number) }
	r.Signals = slices.DeleteFunc(slices.Clone(r.Signals), isConsumed)
	r.DroppedSignals = slices.DeleteFunc(slices.Clone(r.DroppedSignals), isConsumed) // a wait can take a signal just after DiscardSignals
	for i, s := range r.Signals {
		if st.isReadByName[s.Name] {
			r.Signals[i].Error = st.decodeErrors[s.Number]
		}
	}
}

// hasUncheckedLocked reports whether a signal has arrived after its wait last checked. The run must then not be suspended, because nothing
// would wake it for that signal.
func (st *signalState) hasUncheckedLocked(r *run) bool {
	return slices.ContainsFunc(r.Signals, func(s signal) bool { return s.Number > st.lastCheckedByName[s.Name] && r.waitsForSignal(s.Name) })
}

// ExpectSignals names signals that may arrive before the function first waits for them, or that it never reads. Call it at the top of the
// function, after Version.
//
// Any other signal for whose name the function has not yet waited may be misspelt. So if it came in time, and is unread when a wait for a
// signal would time out or be cancelled, the run is blocked instead. See docs/flow/signals.md#unexpected-signals.
//
// Calls of ExpectSignals add up, and apply to all branches. They store nothing, so a deploy may add or remove names.
func (c *Context) ExpectSignals(names ...string) {
	c.beginExclusiveUse()
	defer c.endExclusiveUse()
	for i, name := range names {
		c.blockIfInvalid("ExpectSignals", validateName(fmt.Sprintf("names[%d]", i), name))
		c.activation.signals.expect(name)
	}
}

// expect notes a name that the function knows. A signal with that name may have held another branch's wait.
func (st *signalState) expect(name string) {
	var mayRelease bool
	st.activation.locked(func() {
		mayRelease = !st.isExpected[name] && len(st.holdsByWait) > 0
		st.isExpected = withKey(st.isExpected, name, true)
	})
	if mayRelease {
		st.activation.branches.wakeParked()
	}
}

// findUnexpected returns a hold for the oldest timely signal with an unexpected name, or nil. isCancel means that the wait would return
// ErrCancelled.
func (st *signalState) findUnexpected(r *run, isLate func(time.Time) bool, isCancel bool) *hold {
	a := st.activation
	a.stateMu.Lock()
	defer a.stateMu.Unlock()
	i := slices.IndexFunc(r.Signals, func(s signal) bool {
		isTimely := !isLate(s.At) && (!isCancel || r.precedesCancellation(s))
		return !st.isExpected[s.Name] && !s.Excused && isTimely && !a.history.HasConsumed(s.Number) && !r.IsRequest(s)
	})
	if i < 0 || r.holdsSchedule() {
		return nil
	}
	return &hold{signal: r.Signals[i]}
}

// keepUnreadSignalsTimely moves the start of a new wait that is held forward to the time of the latest unread signal. When a
// wait is first reached, it counts every stored signal as in time, even one from a sender whose clock is ahead. A replay compares the
// signal's time with the wait's start, so it could otherwise treat that signal as late, and time out.
func (a *activation) keepUnreadSignalsTimely(call string, state callState) callState {
	for _, s := range a.view.latest().Signals {
		if s.At.After(state.Since) {
			state.Since = s.At
		}
	}
	a.calls.setPending(call, state)
	return state
}

// precedesCancellation reports whether s was stored before r was cancelled, or that order is unknown because r is an older run without
// FirstLaterSignal. A signal also precedes the cancellation if it is backdated to an earlier time. Otherwise no operator could supply the
// signal for the held wait of a cancelled run.
func (r *run) precedesCancellation(s signal) bool {
	cause := r.CurrentCancellation()
	if cause.FirstLaterSignal == 0 {
		return !s.AfterCancel
	}
	return s.Number < cause.FirstLaterSignal || s.Backdated && s.At.Before(cause.At)
}

// blockingBugLocked returns the bug that blocks a run with a held wait, or nil. isOutdated means that a signal no longer holds its wait, so
// that the run needs another activation instead. Call it after applyLocked, once all branches have stopped.
func (st *signalState) blockingBugLocked(r *run) (bug *bugError, isOutdated bool) {
	for _, call := range slices.Sorted(maps.Keys(st.holdsByWait)) {
		if st.activation.history.Get(call) != nil {
			continue
		}
		h := st.holdsByWait[call]
		isUnread := slices.ContainsFunc(r.Signals, func(s signal) bool { return s.Number == h.signal.Number })
		if !isUnread || h.cause == nil && st.isExpected[h.signal.Name] {
			return nil, true
		}
		bug = cmp.Or(bug, h.toBug(r, call))
	}
	return bug, false
}

// toBug returns the error of a run whose wait is held. causes.ParseDifference and runformat.State.HeldWait parse its text.
func (h hold) toBug(r *run, call string) *bugError {
	const howToSupply = "as timely in the monitor, or run: mongostore signal RUN NAME JSON -timely"
	start := fmt.Sprintf("workflow %q holds the wait %q, because the signal %q", r.DefinitionID, call, h.signal.Name)
	if h.cause == nil {
		const format = "%s is unexpected\nIf it may come early or is never read, add c.ExpectSignals(%q) at the top of the workflow. " +
			"The wait then fails, and the run may undo its actions.\nIf the awaited event has happened, supply its signal %s"
		return &bugError{message: fmt.Sprintf(format, start, h.signal.Name, howToSupply)}
	}
	cause, _, _ := strings.Cut(h.cause.Error(), ": ") // omit the decoder's text, which may quote the payload
	mismatch, isMismatch := errors.AsType[*json.UnmarshalTypeError](h.cause)
	if isMismatch && mismatch.Field != "" {
		cause += fmt.Sprintf(": the member %.80q is not of type %v", mismatch.Field, mismatch.Type)
	}
	remedy := "If the payload is right, fix the type that reads it."
	renamed, isRenamed := errors.AsType[*codec.RenamedFieldError](h.cause)
	if isRenamed {
		cause = "cannot be read: " + renamed.Cause
		remedy = "If the payload is right, give the field that name in its json tag, or tag it omitzero if it may be absent."
	}
	return &bugError{message: fmt.Sprintf("%s %s\n%s Otherwise supply a corrected signal %s", start, cause, remedy, howToSupply)}
}

// noteWaitForCheck lets CheckReplay learn whether an unread signal would hold a wait at which the dry run stops.
func (c *Context) noteWaitForCheck(w waitCall) {
	a := c.activation
	d := a.dryRun
	if d == nil || d.precedesReplay || w.isSleep() || a.history.Get(w.name) != nil {
		return
	}
	r := a.initial
	state, hasState := r.Calls[w.name]
	if !hasState && w.isDeadlineFixed {
		state.Until = w.deadline
	}
	isLate := w.lateness(state, !hasState)
	check := func() {
		for _, s := range w.allSources() {
			if s.child != nil && a.history.Get(s.child.resultCallName) != nil {
				return
			}
			ready, held := a.signals.nextSignal(c, r, s, isLate)
			if ready != nil || held != nil {
				a.signals.noteChecked(r, w, held)
				return
			}
		}
		a.signals.noteChecked(r, w, a.signals.findUnexpected(r, isLate, r.Cancel && !c.sawCancel))
	}
	a.locked(func() { d.signalChecks = append(d.signalChecks, check) })
}

// checkUnreadSignals makes the checks of noteWaitForCheck. Call it after all branches have stopped, because any may expect a name.
func (a *activation) checkUnreadSignals() {
	var checks []func()
	a.locked(func() { checks = a.dryRun.signalChecks })
	for _, check := range checks {
		check()
	}
	a.locked(func() {
		bug, _ := a.signals.blockingBugLocked(a.initial)
		if bug != nil {
			a.dryRun.heldWaitBug = bug
		}
	})
}

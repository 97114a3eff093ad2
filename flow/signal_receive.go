package flow

import (
	"cmp"
	"slices"
	"sync/atomic"
	"time"
)

// signalState is what an activation has learned about unread signals. activation.stateMu guards its fields, except guard.
type signalState struct {
	activation        *activation
	guard             atomic.Pointer[signalGuard] // nil until the function calls GuardSignals
	holdersByWait     map[string]int64            // the number of the signal that last held each wait
	decodeErrors      map[int64]string            // why each rejected signal did not decode, by signal number
	lastCheckedByName map[string]int64            // by signal name: the highest signal number that the pending wait has checked
	lastTaken         int64                       // ContinueAsNew removes the signals up to this number; see cronSupport.TakeSignals
}

// maxDecodeErrorBytes limits the error text stored with a signal, so that the errors of 1,000 signals cannot fill the run's document.
const maxDecodeErrorBytes = 300

// nextSignal returns the oldest unread signal of w that the named wait can take.
func (st *signalState) nextSignal(c *Context, r *run, name string, w source, isLate func(time.Time) bool) (signal, bool) {
	a := c.activation
	isGuarded := st.guard.Load().covers(w.signalName)
	for _, s := range r.Signals {
		if s.Name != w.signalName || a.history.HasConsumed(s.Number) {
			continue
		}
		// Left unread, s makes the cancelled run start over, and is handled then. But a guarded wait must not be cancelled past an earlier
		// signal.
		if r.Cancel && !c.sawCancel && r.needsRestartFor(s) && (!isGuarded || !st.precedesCancellation(r, s)) {
			continue
		}
		if isLate(s.At) || c.mustCancelBefore(r, s, name) {
			break
		}
		err := w.reader.check(a, s.Payload, isGuarded)
		if err == nil {
			return s, true
		}
		st.recordDecodeError(s, err)
	}
	a.locked(func() { st.lastCheckedByName = withKey(st.lastCheckedByName, w.signalName, r.LastSignal) })
	return signal{}, false
}

func (st *signalState) recordDecodeError(s signal, cause error) {
	a := st.activation
	reason, isNew := shorten(toStorableText(cause.Error()), maxDecodeErrorBytes), false
	a.locked(func() {
		isNew = s.Error == "" && st.decodeErrors[s.Number] == ""
		st.decodeErrors = withKey(st.decodeErrors, s.Number, reason)
	})
	if isNew {
		a.log.Warn("flow: a wait has passed over a signal that does not decode", "run", a.initial.ID, "signal", s.Name, "error", reason)
	}
}

// applyLocked removes the consumed signals from r, and stores what the activation has learned about the remaining ones.
func (st *signalState) applyLocked(r *run) {
	isConsumed := func(s signal) bool { return st.activation.history.HasConsumed(s.Number) }
	r.Signals = slices.DeleteFunc(slices.Clone(r.Signals), isConsumed)
	r.DroppedSignals = slices.DeleteFunc(slices.Clone(r.DroppedSignals), isConsumed) // a wait can take a signal just after DiscardSignals
	for i, s := range r.Signals {
		r.Signals[i].Error = cmp.Or(st.decodeErrors[s.Number], s.Error)
		r.Signals[i].Superseded = st.isSuperseded(s)
	}
}

// hasUncheckedLocked reports whether a signal has arrived after its wait last checked. The run must then not be suspended, because nothing
// would wake it for that signal.
func (st *signalState) hasUncheckedLocked(r *run) bool {
	return slices.ContainsFunc(r.Signals, func(s signal) bool { return s.Number > st.lastCheckedByName[s.Name] && r.waitsForSignal(s.Name) })
}

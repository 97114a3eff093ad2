package flow

import (
	"fmt"
	"time"

	"github.com/execstore/mongostore/internal/document"
)

// WaitForSignal returns the payload of the oldest unread signal with the given name, and suspends the run until
// there is one. It may be called repeatedly with one name, but not in two branches at once.
//
// The timeout counts from when the call is first reached, by Config.Clock. Zero waits forever, and a negative timeout has
// already expired. A signal that was sent before the deadline, by the sender's clock, takes precedence over a cancellation
// and a timeout. A later signal stays unread, as does a signal that does not decode into T; see Description.RejectedSignals.
//
// The only errors are ErrTimeout and ErrCancelled.
func WaitForSignal[T any](c *Context, name string, timeout time.Duration) (T, error) {
	c.beginCall()
	defer c.endCall()
	c.blockIfInvalid("WaitForSignal", validateName("name", name))
	c.signalWaits = withKey(c.signalWaits, name, c.signalWaits[name]+1)
	w := waitCall{name: fmt.Sprintf("signal %s#%d", name, c.signalWaits[name]), signal: name, kindAtDeadline: kindTimeout}
	w.checkPayload = func(p payload) error {
		_, err := decodeAs[T](c.activation.Engine, p)
		return err
	}
	if timeout != 0 {
		w.deadline = c.activation.now().Add(timeout)
	}
	cp := c.await(w)
	return valueOf[T](c, cp, c.errorOf(cp, name))
}

// Sleep suspends the run for d, counted from when the call is first reached, by Config.Clock. name must be unique
// among the run's sleeps. The only error is ErrCancelled.
func Sleep(c *Context, name string, d time.Duration) error {
	return SleepUntil(c, name, c.activation.now().Add(d))
}

// SleepUntil is like Sleep, but suspends the run until t, which must be before the year 10000. The time is fixed
// when the call is first reached.
func SleepUntil(c *Context, name string, t time.Time) error {
	c.beginCall()
	defer c.endCall()
	c.blockIfInvalid("Sleep", validateName("name", name))
	if epoch := time.Unix(0, 0); t.Before(epoch) { // a zero deadline would mean none
		t = epoch
	}
	if !document.FitsTime(roundUp(t)) {
		c.blockIfInvalid("SleepUntil", invalid("t", "must be before the year 10000"))
	}
	return c.errorOf(c.await(waitCall{name: sleepPrefix + name, deadline: t, kindAtDeadline: kindResult}), name)
}

const sleepPrefix = "sleep "

// waitCall is a call that waits for a signal or a deadline.
type waitCall struct {
	name           string    // of the checkpoint
	deadline       time.Time // used if the call is reached for the first time; zero if there is none
	kindAtDeadline string
	signal         string
	checkPayload   func(payload) error
}

// await returns the checkpoint of a wait, or suspends the branch if the wait has no outcome yet.
func (c *Context) await(w waitCall) *checkpoint {
	if cp := c.replay(w.name); cp != nil {
		return cp
	}
	c.awaitQueued()
	a := c.activation
	state, isNew := a.callStateOrNew(w.name)
	if state.Signal = w.signal; isNew && !w.deadline.IsZero() {
		if state.Until = w.deadline.UTC(); w.deadline.After(state.Since) {
			state.Until = roundUp(w.deadline)
		}
	}
	a.setPending(w.name, state)
	for ; ; isNew = false {
		changed := a.nextChange()
		if cp := c.checkWait(w, state, isNew); cp != nil {
			c.yieldIfDue()
			return c.store(a.stamp(cp, state.Since))
		}
		if !c.park(changed, state.Until) {
			c.stop()
		}
	}
}

// checkWait returns the outcome of a wait, or nil if it has none yet.
func (c *Context) checkWait(w waitCall, state callState, isNew bool) *checkpoint {
	a := c.activation
	// Only a snapshot that was read at or after the deadline proves that no signal came in time.
	var notBefore time.Time
	isOver := !state.Until.IsZero() && !a.now().Before(state.Until)
	if isOver && w.signal != "" {
		if notBefore = state.Until; isNew {
			notBefore = a.now().Add(1) // forces a read, even on a clock that stands still
		}
	}
	r := c.snapshot(notBefore)
	isLate := func(s signal) bool {
		return !isNew && !state.Until.IsZero() && !s.At.Before(state.Until) && s.At.After(state.Since)
	}
	switch s, hasSignal := a.nextSignal(r, w, isLate); {
	case hasSignal:
		return &checkpoint{name: w.name, kind: kindSignal, data: s.Payload, signal: s.Number}
	case c.mustCancel(r, w.name):
		return &checkpoint{name: w.name, kind: kindCancelled}
	case isOver, w.signal == "" && r.Cancel && !c.sawCancel: // a sleep that a deploy has added must not delay the compensation
		return &checkpoint{name: w.name, kind: w.kindAtDeadline}
	case r.Cancel && !c.sawCancel: // the signal may never come, so block the run to make the wait visible
		c.stopIf(bugf("the run is cancelled, but a deploy has put the wait for signal %q ahead of stored results; send the signal or remove the wait", w.signal))
	}
	return nil
}

// signalState is what an activation has learned about unread signals. It is guarded by activation.stateMu.
type signalState struct {
	decodeErrors  map[int64]string // by signal number
	lastPassedFor map[string]int64 // by signal name: the highest signal number that the pending wait has checked
}

// maxDecodeErrorBytes keeps the errors of 1,000 signals from filling the run.
const maxDecodeErrorBytes = 300

// nextSignal returns the oldest unread signal that the wait can take.
func (a *activation) nextSignal(r *run, w waitCall, isLate func(signal) bool) (signal, bool) {
	for _, s := range r.Signals {
		if s.Name != w.signal || a.history.hasConsumed(s.Number) {
			continue
		}
		if isLate(s) {
			break
		}
		err := w.checkPayload(s.Payload)
		if err == nil {
			return s, true
		}
		a.rejectSignal(s, err)
	}
	a.locked(func() { a.lastPassedFor = withKey(a.lastPassedFor, w.signal, r.LastSignal) })
	return signal{}, false
}

func (a *activation) rejectSignal(s signal, cause error) {
	reason, isNew := shorten(storable(cause.Error()), maxDecodeErrorBytes), false
	a.locked(func() {
		isNew = s.Error == "" && a.decodeErrors[s.Number] == ""
		a.decodeErrors = withKey(a.decodeErrors, s.Number, reason)
	})
	if isNew {
		a.log.Warn("flow: a wait has passed over a signal that does not decode", "run", a.id.run, "signal", s.Name, "error", reason)
	}
}

package flow

import (
	"fmt"
	"time"

	"github.com/execstore/mongostore/internal/document"
)

// WaitForSignal returns the payload of the oldest unread signal with the given name, and suspends the run until
// there is one. It may be called repeatedly with one name, but not in two branches at once.
//
// The timeout counts from when the call is first reached, by Config.Clock. Zero waits forever, and a negative
// timeout has already expired. An unread signal goes before a cancellation and a timeout. A signal that does not
// decode into T stays unread and blocks the run, which can still be cancelled.
//
// The only errors are ErrTimeout and ErrCancelled.
func WaitForSignal[T any](c *Context, name string, timeout time.Duration) (T, error) {
	c.beginCall()
	defer c.release()
	c.blockIfInvalid("WaitForSignal", validateName("name", name))
	if c.signalWaits == nil {
		c.signalWaits = map[string]int{}
	}
	c.signalWaits[name]++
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
	defer c.release()
	c.blockIfInvalid("Sleep", validateName("name", name))
	if epoch := time.Unix(0, 0); t.Before(epoch) { // a zero deadline would mean none
		t = epoch
	}
	if !document.FitsTime(roundUp(t)) {
		c.blockIfInvalid("SleepUntil", invalid("t", "must be before the year 10000"))
	}
	return c.errorOf(c.await(waitCall{name: "sleep " + name, deadline: t, kindAtDeadline: kindResult}), name)
}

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
	a := c.activation
	state, isNew := a.callStateOrNew(w.name)
	if state.Signal = w.signal; isNew && !w.deadline.IsZero() {
		if state.Until = w.deadline.UTC(); w.deadline.After(state.Since) {
			state.Until = roundUp(w.deadline)
		}
	}
	a.setPending(w.name, state)
	// Only a snapshot that was read at or after the deadline proves that no signal came in time.
	var notBefore time.Time
	isOver := !state.Until.IsZero() && !a.now().Before(state.Until)
	if isOver && w.signal != "" {
		if notBefore = state.Until; isNew {
			notBefore = a.now().Add(1) // forces a read, even on a clock that stands still
		}
	}
	r := c.snapshot(notBefore)
	cp := &checkpoint{name: w.name}
	oldest, hasSignal := a.oldestUnread(r, w.signal)
	var undecodable error
	if hasSignal {
		undecodable = w.checkPayload(oldest.Payload)
	}
	switch {
	case hasSignal && undecodable == nil:
		cp.kind, cp.data, cp.signal = kindSignal, oldest.Payload, oldest.Number
	case r.Cancel && !c.sawCancel:
		cp.kind = kindCancelled
	case hasSignal:
		c.stopIf(bugf("signal %q %v", w.signal, undecodable))
	case isOver:
		cp.kind = w.kindAtDeadline
	default:
		c.stop()
	}
	c.yieldIfDue()
	return c.store(a.stamp(cp, state.Since))
}

func (a *activation) oldestUnread(r *run, name string) (signal, bool) {
	a.stateMu.Lock()
	defer a.stateMu.Unlock()
	for _, s := range r.Signals {
		if s.Name == name && !a.consumedSignals[s.Number] {
			return s, true
		}
	}
	return signal{}, false
}

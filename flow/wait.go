package flow

import (
	"time"

	"github.com/execstore/mongostore/internal/runs/runlog"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// WaitForSignal returns the payload of the oldest unread signal with the given name, and suspends the run until
// there is one. It may be called repeatedly with one name, but in only one branch of a Parallel, ForEach or Map.
//
// The timeout counts from when the call is first reached, by Config.Clock. Zero waits forever, and a negative timeout takes any
// unread signal without waiting. A signal that was sent before the deadline, by the sender's clock, takes precedence over a timeout.
// A later signal stays unread, as does a signal that does not decode into T; see Description.RejectedSignals. A signal also takes
// precedence over a cancellation, but under Options.Strict only if the signal came first. Context.GuardSignals keeps the wait from ending
// past a signal that it cannot read.
//
// For a signal from Workflow.SignalWithStart in a cancelled run, see docs/flow-reference.md#starting-over.
//
// The only errors are ErrTimeout and ErrCancelled.
func WaitForSignal[T any](c *Context, name string, timeout time.Duration) (T, error) {
	v, _, err := receiveSignal[T](c, "WaitForSignal", name, timeout)
	return v, err
}

func receiveSignal[T any](c *Context, caller, name string, timeout time.Duration) (v T, number int64, err error) {
	c.beginCall()
	defer c.endCall()
	c.blockIfInvalid(caller, validateName("name", name))
	c.signalWaitCounts = withKey(c.signalWaitCounts, name, c.signalWaitCounts[name]+1)
	w := c.newTimedWait(runformat.SignalCall(name, c.signalWaitCounts[name]), timeout)
	w.signalSource = source{signalName: name, reader: readerOf[T]{}}
	cp := c.replayOrWait(w)
	v, err = decodeCallResult[T](c, cp, c.deliverCheckpointError(cp, name))
	return v, cp.Signal, err
}

func (c *Context) newTimedWait(name string, timeout time.Duration) waitCall {
	w := waitCall{name: name, outcomeAtDeadline: runlog.KindTimeout}
	if timeout != 0 {
		w.deadline = c.activation.now().Add(timeout)
	}
	return w
}

// Sleep suspends the run for d, counted from when the call is first reached, by Config.Clock. name must be unique
// among the run's sleeps. A sleep that is over at once reads the run, so a d of zero notices every Engine.Cancel that has returned.
// The only error is ErrCancelled.
func Sleep(c *Context, name string, d time.Duration) error {
	return SleepUntil(c, name, c.activation.now().Add(d))
}

// SleepUntil is like Sleep, but suspends the run until t, which must be before the year 10000. The time is fixed
// when the call is first reached.
func SleepUntil(c *Context, name string, t time.Time) error {
	c.beginCall()
	defer c.endCall()
	c.blockIfInvalid("Sleep", validateName("name", name))
	w := waitCall{name: runformat.SleepKind.Call(name), deadline: c.validateDeadline("SleepUntil", t), outcomeAtDeadline: runlog.KindResult}
	return c.deliverCheckpointError(c.replayOrWait(w), name)
}

// validateDeadline returns the deadline of a call that waits until t, or blocks the run if t cannot be stored.
func (c *Context) validateDeadline(caller string, t time.Time) time.Time {
	if epoch := time.Unix(0, 0); t.Before(epoch) { // the zero time would mean no deadline, and the run would wait forever
		return epoch
	}
	if !document.FitsTime(roundUpForTimer(t)) {
		c.blockIfInvalid(caller, invalid("t", "must be before the year 10000"))
	}
	return t
}

// waitCall is a call that waits for a signal, for one of several sources, or only for a deadline.
type waitCall struct {
	name              string    // the name of the call's checkpoint
	deadline          time.Time // zero if there is none; a replay ignores it, and uses the deadline stored when the call was first reached
	outcomeAtDeadline string    // the checkpoint's kind if the deadline comes first: KindResult for a sleep, or else KindTimeout
	isDeadlineFixed   bool      // a source is late from the deadline on, even if it was ready when the call was first reached
	signalSource      source    // the awaited signal; set only by WaitForSignal
	sources           []source  // the awaited signals and children; set only by Select
}

func (w waitCall) isSleep() bool { return w.outcomeAtDeadline != runlog.KindTimeout }

// replayOrWait returns the checkpoint of a wait, or suspends the branch if the wait has no outcome yet.
func (c *Context) replayOrWait(w waitCall) *checkpoint {
	if cp := c.replayCall(w.name); cp != nil {
		return cp
	}
	c.flushPipeline()
	a := c.activation
	state, isNew := a.calls.stateOrNew(w.name, a.now)
	state.Signal = w.signalSource.signalName
	state.Branch = string(c.path)
	if isNew && !w.deadline.IsZero() {
		state.Until = w.deadline.UTC()
		if w.deadline.After(state.Since) {
			state.Until = roundUpForTimer(w.deadline)
		}
	}
	if state.Sources == "" {
		state.Sources = a.sourcesToStore(w)
	}
	a.calls.setPending(w.name, state)
	a.addSelectSources(w, state.Since)
	for ; ; isNew = false {
		changed := a.branches.nextChangeChannel()
		cp, isHeld := c.checkWait(w, state, isNew)
		if cp != nil {
			c.yieldIfDue()
			cp = c.storeCheckpoint(c.stampCheckpoint(cp, state.Since))
			a.removeSelectSources(w)
			a.signals.wakeHeldWaits(cp)
			return cp
		}
		if isHeld && isNew {
			state = a.keepUnreadSignalsTimely(w.name, state)
		}
		until := state.Until
		if isHeld { // the deadline may have passed, and the branch would then spin
			until = time.Time{}
		}
		if !c.park(parkedInWait, changed, until) {
			c.stop()
		}
	}
}

// checkWait returns the outcome of a wait, or nil if it has none yet. isHeld means that only GuardSignals keeps the wait from ending.
func (c *Context) checkWait(w waitCall, state callState, isNew bool) (_ *checkpoint, isHeld bool) {
	a := c.activation
	// Before reporting a timeout, require a read of the run from the deadline or later. An older read could lack a signal that came in time.
	var notBefore time.Time
	isOver := !state.Until.IsZero() && !a.now().Before(state.Until)
	if isOver && (isNew || !w.isSleep()) {
		if notBefore = state.Until; isNew {
			notBefore = a.now().Add(1) // a time in the future forces a new read of the run, even if a test's clock stands still
		}
	}
	r := c.recentRun(notBefore)
	isLate := func(at time.Time) bool {
		return !state.Until.IsZero() && !at.Before(state.Until) && (w.isDeadlineFixed || !isNew && at.After(state.Since))
	}
	if cp := c.checkSources(r, w, isLate); cp != nil {
		return cp, false
	}
	cp := c.checkCancelAndDeadline(r, w, isOver)
	if cp != nil && !w.isSleep() && a.signals.holdWait(r, w.name, isLate, cp.Kind == runlog.KindCancelled) {
		return nil, true
	}
	return cp, false
}

// checkCancelAndDeadline returns the outcome of a wait that has no ready source, or nil if the wait continues.
func (c *Context) checkCancelAndDeadline(r *run, w waitCall, isOver bool) *checkpoint {
	switch {
	case c.mustCancel(r, w.name):
		return &checkpoint{Name: w.name, Kind: runlog.KindCancelled}
	case isOver, w.isSleep() && r.Cancel && !c.sawCancel: // in a cancelled run, skip a sleep added by a deploy, or it delays compensation
		return &checkpoint{Name: w.name, Kind: w.outcomeAtDeadline}
	case r.Cancel && !c.sawCancel:
		c.stopIf(c.activation.waitAheadBug(w))
	}
	return nil
}

// checkSources returns the outcome of a wait whose signal or source has arrived in time, or nil.
func (c *Context) checkSources(r *run, w waitCall, isLate func(time.Time) bool) *checkpoint {
	if w.sources != nil {
		return c.checkSelect(r, w, isLate)
	}
	if s, ok := c.activation.signals.nextSignal(c, r, w.name, w.signalSource, isLate); ok {
		read := w.signalSource.reader.readPart(c.activation, s.Payload)
		return &checkpoint{Name: w.name, Kind: runlog.KindSignal, Data: s.Payload, Read: read, Signal: s.Number, SentAt: s.At}
	}
	return nil
}

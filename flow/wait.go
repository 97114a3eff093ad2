package flow

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/runs/runlog"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// WaitForSignal returns the payload of the oldest unread signal with the given name, and suspends the run until
// there is one. It may be called repeatedly with one name, but in only one branch of a Parallel, ForEach or Map.
//
// The timeout counts from when the call is first reached, by Config.Clock. Zero waits forever, and a negative timeout takes any
// unread signal without waiting. A signal that was sent before the deadline, by the sender's clock, takes precedence over a timeout.
// A later signal stays unread. A signal also takes precedence over a cancellation, if the signal came first.
//
// The run is blocked if the oldest signal cannot be read; see Description.RejectedSignals. That is so if its payload does not decode into
// T, or if one of its objects both has a member that T lacks, and lacks a field that is neither a pointer nor tagged omitempty or omitzero.
// A signal with an unexpected name blocks the run if the wait would time out or be cancelled; see Context.ExpectSignals.
//
// For a signal from Workflow.SignalWithStart in a cancelled run, see docs/flow/signals.md#starting-over.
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
	// isDeadlineFixed is set by SelectUntil. A signal or a child's result from the deadline or later is then ignored, even if it was already
	// there when the call was first reached.
	isDeadlineFixed bool
	signalSource    source   // the awaited signal; set only by WaitForSignal
	sources         []source // the awaited signals and children; set only by Select
}

func (w waitCall) isSleep() bool { return w.outcomeAtDeadline != runlog.KindTimeout }

// allSources returns the signals and children that the call waits for.
func (w waitCall) allSources() []source {
	if w.signalSource.reader != nil {
		return []source{w.signalSource}
	}
	return w.sources
}

// lateness returns a function that reports whether the wait ignores a signal or a child's result from the given time.
func (w waitCall) lateness(state callState, isNew bool) (isLate func(time.Time) bool) {
	return func(at time.Time) bool {
		return !state.Until.IsZero() && !at.Before(state.Until) && (w.isDeadlineFixed || !isNew && at.After(state.Since))
	}
}

// replayOrWait returns the checkpoint of a wait, or suspends the branch if the wait has no outcome yet.
func (c *Context) replayOrWait(w waitCall) *checkpoint {
	for _, s := range w.allSources() {
		c.activation.signals.expect(s.signalName)
	}
	c.noteWaitForCheck(w)
	if cp := c.replayCall(w.name); cp != nil {
		return cp
	}
	c.flushPipeline()
	a := c.activation
	state, isNew := a.calls.stateOrNew(w.name, a.now)
	state.Signal = w.signalSource.signalName
	state.Branch = string(c.path)
	state.Item = c.itemHashes()
	if isNew && !w.deadline.IsZero() {
		state.Until = w.deadline.UTC()
		if w.deadline.After(state.Since) {
			state.Until = roundUpForTimer(w.deadline)
		}
	}
	if state.Sources == "" {
		state.Sources = w.sourcesToStore()
	}
	a.calls.setPending(w.name, state)
	a.addSelectSources(w, state.Since)
	for ; ; isNew = false {
		changed := a.branches.nextChangeChannel()
		cp, isHeld := c.checkWait(w, state, isNew)
		if cp != nil {
			// If the lease is lost, the new holder may have begun this wait long ago, and a signal that seems timely may be late.
			if isNew && isClosed(a.branches.windingDown) {
				c.yield()
			}
			c.yieldIfDue()
			cp = c.storeCheckpoint(c.stampCheckpoint(cp, state.Since))
			a.removeSelectSources(w)
			return cp
		}
		if isHeld && isNew {
			state = a.keepUnreadSignalsTimely(w.name, state)
		}
		until := state.Until
		if isHeld { // park without the deadline: if it has passed, park would return at once, and this loop would spin
			until = time.Time{}
		}
		if !c.park(parkedInWait, changed, until) {
			c.stop()
		}
	}
}

// checkWait returns the outcome of a wait, or nil if it has none yet. isHeld means that an unread signal keeps the wait from ending.
func (c *Context) checkWait(w waitCall, state callState, isNew bool) (_ *checkpoint, isHeld bool) {
	a := c.activation
	// Before reporting a timeout, require a read of the run from the deadline or later. An older read could lack a signal that came in time.
	var notBefore time.Time
	isOver := !state.Until.IsZero() && !a.now().Before(state.Until)
	if isOver && (isNew || !w.isSleep()) {
		notBefore = state.Until
		if isNew {
			notBefore = a.now().Add(1) // a time in the future forces a new read of the run, even if a test's clock stands still
		}
	}
	r := c.recentRun(notBefore)
	isLate := w.lateness(state, isNew)
	cp, held := c.checkSources(r, w, isLate)
	if cp != nil {
		return cp, false
	}
	isCancelled := c.mustCancel(r)
	if held == nil && (isCancelled || isOver) && !w.isSleep() {
		held = a.signals.findUnexpected(r, isLate, isCancelled)
	}
	a.signals.noteChecked(r, w, held)
	switch {
	case held != nil:
		return nil, true
	case isCancelled:
		return &checkpoint{Name: w.name, Kind: runlog.KindCancelled}, false
	case isOver:
		return &checkpoint{Name: w.name, Kind: w.outcomeAtDeadline}, false
	}
	return nil, false
}

// checkSources returns the outcome of a wait whose signal or source has arrived in time, or the hold of a signal that cannot be read. The
// sources after that signal must not win, or a malformed "reject" would lose to "approve".
func (c *Context) checkSources(r *run, w waitCall, isLate func(time.Time) bool) (*checkpoint, *hold) {
	a := c.activation
	for _, s := range r.sourcesByPriority(w) {
		if s.child != nil {
			if c.isChildReady(r, *s.child, isLate) {
				return w.choose(s), nil
			}
			continue
		}
		ready, held := a.signals.nextSignal(c, r, s, isLate)
		switch {
		case held != nil:
			return nil, held
		case ready != nil && w.sources != nil:
			return w.choose(s), nil
		case ready != nil:
			read := s.reader.readPart(a, ready.Payload)
			return &checkpoint{Name: w.name, Kind: runlog.KindSignal, Data: ready.Payload, Read: read, Signal: ready.Number, SentAt: ready.At}, nil
		}
	}
	return nil, nil
}

// Source is something that Select can wait for: a *Child, or the result of OnSignal.
type Source interface{ source() source }

// OnSignal returns a Source that is ready when the run has an unread signal with the given name that can be read into T. Use the
// same T for the WaitForSignal or Answer that reads it. A signal that cannot be read blocks the run as in WaitForSignal, unless an earlier
// source is ready. A request of Engine.Ask that cannot be read is rejected and dropped.
func OnSignal[T any](name string) Source {
	return source{signalName: name, reader: readerOf[T]{}}
}

// Select suspends the run until one of the sources is ready, and returns its index. It consumes nothing: call WaitForSignal or
// Child.Wait next, which then has its outcome. Of several ready sources, the first wins. A child is ready once it has finished,
// and stays ready, so leave it out of later calls. Each replay checks all sources, so use Map for more than a few hundred children.
// To race steps, make them children.
//
// name must be unique among the run's calls of Select. The timeout is as for WaitForSignal. The checkpoint holds the winner's name,
// so a deploy may reorder the sources. If it removes the winner, the run is blocked.
//
// The only errors are ErrTimeout and ErrCancelled. The index is then -1.
func Select(c *Context, name string, timeout time.Duration, sources ...Source) (int, error) {
	c.beginCall()
	defer c.endCall()
	c.blockIfInvalid("Select", validateName("name", name))
	return c.selectSource(name, c.newTimedWait(runformat.SelectKind.Call(name), timeout), sources)
}

// SelectUntil is like Select, but waits until t, so that several calls can share one deadline. It ignores a signal that was sent at or
// after t, by the sender's Config.Clock, and a child that finished at or after t. That holds even if the run reaches the call after t.
//
// Signals with one name are read in the order in which they were stored, so a late one also hides those that were stored after it.
//
// t must be before the year 10000, and is fixed when the call is first reached. The zero time is in the past, like any other early time.
// The only errors are ErrTimeout and ErrCancelled.
func SelectUntil(c *Context, name string, t time.Time, sources ...Source) (int, error) {
	c.beginCall()
	defer c.endCall()
	c.blockIfInvalid("SelectUntil", validateName("name", name))
	w := c.newTimedWait(runformat.SelectKind.Call(name), 0)
	w.deadline = c.validateDeadline("SelectUntil", t)
	w.isDeadlineFixed = true
	return c.selectSource(name, w, sources)
}

func (c *Context) selectSource(name string, w waitCall, sources []Source) (int, error) {
	w.sources = c.validateSources(sources)
	c.blockIfSourceIsLost(w)
	c.activation.noteSelectSources(w)
	cp := c.replayOrWait(w)
	if err := c.deliverCheckpointError(cp, name); err != nil {
		return -1, err
	}
	var winner string
	_ = json.Unmarshal([]byte(cp.Data.JSON), &winner) // a damaged value matches no source, which blocks the run below
	i := slices.IndexFunc(w.sources, func(s source) bool { return s.name() == winner })
	if i < 0 {
		c.stopIf(bugf("%q has chosen %q, which is no longer among its sources\n%s", cp.Name, winner, remedyForLostSource(winner)))
	}
	return i, nil
}

// source is a signal or a child that a call waits for. A nil *Child has the zero source, which validate rejects.
type source struct {
	signalName string
	reader     signalReader
	child      *childRef
}

func (s source) source() source { return s }

func (s source) name() string {
	if s.child != nil {
		return runformat.ChildCall(s.child.idAndQueue.Child, 0)
	}
	return runformat.SignalKind.Call(s.signalName)
}

func (s source) validate(c *Context, field string) error {
	switch {
	case s.reader != nil:
		return validateName(field+".name", s.signalName)
	case s.child == nil:
		return invalid(field, "must not be nil")
	case s.child.parent != c.activation.generationID():
		return invalid(field, "must come from StartChild in this run")
	}
	return nil
}

func (c *Context) validateSources(sources []Source) []source {
	if len(sources) == 0 {
		c.blockIfInvalid("Select", invalid("sources", "must not be empty"))
	}
	checked := make([]source, len(sources))
	isUsed := make(map[[2]string]bool, len(sources))
	for i, s := range sources {
		if s != nil {
			checked[i] = s.source()
		}
		key := [2]string{checked[i].signalName}
		if checked[i].child != nil {
			key[1] = checked[i].child.idAndQueue.Child
		}
		if checked[i].validate(c, "") != nil || isUsed[key] { // reject duplicates too, because the checkpoint could not tell them apart
			field := fmt.Sprintf("sources[%d]", i)
			c.blockIfInvalid("Select", cmp.Or(checked[i].validate(c, field), invalid(field, "must not repeat an earlier source")))
		}
		isUsed[key] = true
	}
	return checked
}

// sourceCallName returns the name of the pending call that addSelectSources records for s.
func (w waitCall) sourceCallName(s source) string {
	if s.child != nil {
		return s.child.resultCallName
	}
	return runformat.SelectSourceCall(w.name, s.signalName)
}

// addSelectSources records that a Select waits for its sources. Each signal gets a pending call of its own, because Engine.Signal wakes a
// run only if a pending call names exactly that signal.
func (a *activation) addSelectSources(w waitCall, since time.Time) {
	for _, s := range w.sources {
		if s.child != nil {
			a.children.addWaiters(s.child.resultCallName, 1)
		} else {
			a.calls.setPending(w.sourceCallName(s), callState{Since: since, Signal: s.signalName, Select: w.name})
		}
	}
}

func (a *activation) removeSelectSources(w waitCall) {
	for _, s := range w.sources {
		if s.child != nil {
			a.children.addWaiters(s.child.resultCallName, -1)
		} else {
			a.locked(func() { a.calls.removeLocked(w.sourceCallName(s)) })
		}
	}
}

// choose returns the outcome of a Select whose source s is ready. The choice outlasts a Resume of a chosen child that has failed, so the
// parent then waits for that child, and reads no other source meanwhile.
func (w waitCall) choose(s source) *checkpoint {
	winner, _ := json.Marshal(s.name()) // strings always encode
	return &checkpoint{Name: w.name, Kind: runlog.KindResult, Data: payload{JSON: string(winner)}}
}

// isChildReady reports whether a child has finished before the Select's deadline. After the deadline it reads the child's own run, because
// busy workers may have delayed the notification of a child that did finish in time.
func (c *Context) isChildReady(r *run, ch childRef, isLate func(time.Time) bool) bool {
	a := c.activation
	if a.children.mayHaveNewResult(ch.resultCallName, r) {
		c.stopIf(a.children.readResults(r.Wakeups))
	}
	if cp := a.history.Get(ch.resultCallName); cp != nil && !isLate(cp.At) {
		return cp.Kind != runlog.KindCancelled || !c.mustCancel(r)
	}
	if !isLate(a.now()) || c.mustCancel(r) {
		return false
	}
	q, err := a.queueNamed(ch.idAndQueue.Queue)
	c.stopIf(err)
	var inspection *mongostore.Inspection
	stored, err := retryTransientValue(a, func() (stored *run, err error) {
		stored, inspection, err = q.inspectLatest(a.ctx, ch.idAndQueue.Child)
		return stored, err
	})
	if errors.Is(err, mongostore.ErrNotFound) || errors.Is(err, mongostore.ErrDamaged) {
		return false
	}
	c.stopIf(err)
	return r.hasStarted(stored) && runformat.IsFinished(stored.Status) && !isLate(inspection.Summary.FinishedAt)
}

// Now returns the time at which the run first reached the call, by Config.Clock, in UTC and whole milliseconds. It stores a checkpoint, so
// name must be unique among the run's calls of Now. It is never cancelled.
func Now(c *Context, name string) time.Time {
	c.beginCall()
	defer c.endCall()
	c.blockIfInvalid("Now", validateName("name", name))
	cp := c.replayOrStoreValue(runformat.NowKind.Call(name), func() payload {
		return payload{JSON: strconv.FormatInt(c.activation.now().UnixMilli(), 10)}
	})
	return time.UnixMilli(decodeOrBlockRun[int64](c, "the checkpoint "+cp.Name, cp.Data)).UTC()
}

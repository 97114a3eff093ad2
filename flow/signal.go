package flow

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/runs/runquery"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// Signal sends a payload to a run, for a WaitForSignal with the same name. The run need not be waiting yet.
// Signal joins an open transaction in ctx, as Workflow.Start does, but not one of version 1 of the MongoDB driver.
//
// A key that is not empty deduplicates the signal: if it is among the run's latest 1,000 keys, under any name,
// Signal does nothing and returns nil, even if the run has finished since. After ErrUnknownOutcome, repeat the
// call with the same key.
//
// Returns ErrNotFound if the run does not exist, ErrFinished if it has finished, and ErrTooManySignals if it has too many unread signals.
// Returns ErrInvalid if an argument is invalid, together with ErrTooLarge if payload exceeds 1 MiB when encoded.
func (e *Engine) Signal(ctx context.Context, id, name string, payload any, key string) error {
	s, err := e.newSignal(id, name, payload, key)
	if err != nil {
		return err
	}
	return e.confirmIfEnded(ctx, id, func() error { return e.trySendSignal(ctx, id, new(run), s, key, func() error { return nil }) })
}

// trySendSignal loads a run into r, calls prepare, and commits r with the signal. It only loads the run if key is a duplicate. The caller
// must confirm an end.
func (e *Engine) trySendSignal(ctx context.Context, id string, r *run, s signal, key string, prepare func() error) error {
	var dropped []signal
	err := e.tryUpdateInto(ctx, id, r, mongostore.UpdateOptions{EventID: key}, func(r *run, ch *mongostore.Changes) (err error) {
		if err := prepare(); err != nil {
			return err
		}
		if runformat.IsFinished(r.Status) {
			return r.finishedError()
		}
		dropped, err = e.addSignal(ctx, r, ch, s)
		return err
	})
	if err == nil {
		e.warnOfDroppedSignals(id, dropped)
	}
	return err
}

// newSignal checks the arguments of Signal, and returns the signal to store. addSignal sets its Number later.
func (e *Engine) newSignal(id, name string, payload any, key string) (signal, error) {
	if err := cmp.Or(validateName("id", id), validateName("name", name), validateName("key", cmp.Or(key, "none"))); err != nil {
		return signal{}, err
	}
	encoded, err := e.encodeUntyped("payload", payload, maxUnreadSignalBytes)
	return signal{Name: name, Payload: encoded, At: e.now()}, err
}

func (q *queue) addSignal(ctx context.Context, r *run, ch *mongostore.Changes, s signal) (dropped []signal, err error) {
	r.LastSignal++
	s.Number = r.LastSignal
	r.Signals = append(r.Signals, s)
	if r.waitsForSignal(s.Name) {
		r.wake(ch)
	}
	return q.enforceSignalLimits(ctx, r, ch)
}

func (e *Engine) warnOfDroppedSignals(id string, dropped []signal) {
	for _, s := range dropped {
		e.cfg.Logger.Warn("flow: dropped a signal that does not decode, to make space for a new one",
			"run", id, "signal", s.Name, "error", s.Error)
	}
}

const maxRecordedDroppedSignals = 20

// enforceSignalLimits makes r.Signals fit the limits. It first removes the signals that an activation in progress has
// consumed. If necessary, it then drops signals that do not decode, and returns those.
func (q *queue) enforceSignalLimits(ctx context.Context, r *run, ch *mongostore.Changes) (dropped []signal, err error) {
	if areWithinSignalLimits(r.Signals) {
		return nil, nil
	}
	unread, err := q.unreadSignals(ctx, r)
	if err != nil {
		return nil, err
	}
	if len(unread) < len(r.Signals) {
		r.forceWake(ch) // a process that has lost the lease may have consumed a signal, so make the run reload its checkpoints to see that
	}
	for r.Signals = unread; !areWithinSignalLimits(r.Signals); {
		i := slices.IndexFunc(r.Signals, func(s signal) bool { return s.Error != "" })
		if i < 0 {
			return nil, fmt.Errorf("%w: run %q", ErrTooManySignals, r.ID)
		}
		dropped = append(dropped, r.Signals[i])
		r.dropSignal(i)
	}
	return dropped, nil
}

// dropSignal moves r.Signals[i] to r.DroppedSignals. No other copy of the run may share r.Signals.
func (r *run) dropSignal(i int) {
	r.Signals[i].Payload = payload{}
	all := append(slices.Clip(r.DroppedSignals), r.Signals[i])
	r.Signals = slices.Delete(r.Signals, i, i+1)
	r.DroppedSignals = all[max(len(all)-maxRecordedDroppedSignals, 0):]
}

func areWithinSignalLimits(signals []signal) bool {
	size := 0
	for _, s := range signals {
		size += s.Payload.Size()
	}
	return len(signals) <= maxUnreadSignals && size <= maxUnreadSignalBytes
}

// unreadSignals returns r.Signals without those that a wait has taken since the run's last commit.
func (q *queue) unreadSignals(ctx context.Context, r *run) ([]signal, error) {
	if len(r.Signals) == 0 {
		return nil, nil
	}
	consumed, err := q.checkpoints.ReadConsumedSignals(mongox.WithoutSession(ctx), r.generationID(), r.Signals[0].Number)
	return slices.DeleteFunc(slices.Clone(r.Signals), func(s signal) bool { return consumed[s.Number] }), err
}

const (
	maxDecodeRetryInterval = time.Hour
	maxDecodeRetryPeriod   = 7 * 24 * time.Hour
)

// nextSignalDecodeRetry returns when to wake a run whose awaited signal did not decode, in case a deploy has fixed the type. The delay is
// the time waited so far, so it doubles. The result is zero if there is no such signal, or if the run is blocked and retries anyway.
func (r *run) nextSignalDecodeRetry(now time.Time) time.Time {
	sentAt := map[string]time.Time{} // for each name, when the latest undecodable signal was sent
	for _, s := range r.Signals {
		if s.Error != "" {
			sentAt[s.Name] = s.At
		}
	}
	age := maxDecodeRetryPeriod
	for _, call := range r.Calls {
		if at, isRejected := sentAt[call.Signal]; isRejected && call.Pending {
			age = min(age, now.Sub(at), now.Sub(call.Since))
		}
	}
	if age == maxDecodeRetryPeriod || r.Blocked.Pending {
		return time.Time{}
	}
	return roundUpForTimer(now.Add(min(max(age, 10*time.Second), maxDecodeRetryInterval)))
}

// warnOfUnreadSignals logs that a run has finished with unread signals. It is not rate-limited, so that no such run goes unreported.
func (e *Engine) warnOfUnreadSignals(r *run, unread []signal) {
	if len(unread) > 0 {
		e.cfg.Logger.Warn("flow: a run has finished with unread signals",
			"run", r.ID, "workflow", r.DefinitionID, "status", r.Status, "unread", len(unread), "oldest", unread[0].Name)
	}
}

// signalReader decodes payloads into the type of a WaitForSignal, Answer or OnSignal.
type signalReader interface {
	// check returns why the reader cannot take the payload, or nil. If mustBeWhole is set, it also rejects a payload with a member that the
	// reader's type would lose, such as a JSON key without a struct field.
	check(a *activation, p payload, mustBeWhole bool) error
	// readPart returns the part of an accepted payload that the reader's type keeps. The wait stores that part in checkpoint.Read.
	readPart(a *activation, p payload) payload
}

type readerOf[T any] struct{}

func (readerOf[T]) check(a *activation, p payload, mustBeWhole bool) error {
	v, err := decodeAs[T](a.Engine, p)
	if err != nil || !mustBeWhole || takesAnyPayload[T]() {
		return err
	}
	path, isLost, err := findLostMember(a, p, v)
	if isLost {
		return fmt.Errorf("has the member %q, which the type %v would lose", path, reflect.TypeFor[T]())
	}
	return err
}

// maxReadPartBytes leaves space for the payload in the checkpoint's document.
const maxReadPartBytes = maxStepResultBytes - maxUnreadSignalBytes

// readPart decodes the payload into a T and encodes it again, which leaves only the members that T declares. Options.Strict compares later
// replays with that part instead of the whole payload, because a webhook usually sends more members than the workflow declares. The result
// is zero if there is nothing to compare.
func (readerOf[T]) readPart(a *activation, p payload) payload {
	if !a.opts.Strict || takesAnyPayload[T]() || p.JSON != "" && !strings.Contains(p.JSON, "{") {
		return payload{}
	}
	v, err := decodeAs[T](a.Engine, p)
	if err != nil {
		return payload{}
	}
	part, err := a.encode("payload", v, nil, maxReadPartBytes)
	if err != nil { // a type that is only received need not be encodable
		return payload{}
	}
	if part.JSON == "" && !bytes.ContainsRune(a.toGenericJSON(part), '{') {
		return payload{}
	}
	return part
}

// takesAnyPayload reports whether T is an interface or json.RawMessage. Such a type declares no members to compare with a payload's.
func takesAnyPayload[T any]() bool {
	t := reflect.TypeFor[T]()
	return t.Kind() == reflect.Interface || t == reflect.TypeFor[json.RawMessage]()
}

// signalState is what an activation has learned about unread signals. activation.stateMu guards its fields, except guard.
type signalState struct {
	activation        *activation
	guard             atomic.Pointer[signalGuard] // nil until the function calls GuardSignals
	holdersByWait     map[string]int64            // by wait: the number of the signal that last kept it from ending; see holdWait
	decodeErrors      map[int64]string            // why each rejected signal did not decode, by signal number
	lastCheckedByName map[string]int64            // by signal name: the highest signal number that the pending wait has checked
	lastTaken         int64                       // ContinueAsNew removes the signals up to this number; see cronSupport.TakeSignals
}

// maxDecodeErrorBytes limits the error text stored with a signal, so that the errors of 1,000 signals cannot fill the run's document.
const maxDecodeErrorBytes = 300

// nextSignal returns the oldest unread signal with the name w.signalName that a wait can take. name is that wait's checkpoint name.
func (st *signalState) nextSignal(c *Context, r *run, name string, w source, isLate func(time.Time) bool) (signal, bool) {
	a := c.activation
	isGuarded := st.guard.Load().covers(w.signalName)
	for _, s := range r.Signals {
		if s.Name != w.signalName || a.history.HasConsumed(s.Number) {
			continue
		}
		// Leave s unread if that makes the cancelled run start over, because the new run then handles s. The exception is a guarded signal that
		// came before the cancellation: the wait must not return ErrCancelled while such a signal is unread.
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
	reason := shorten(toStorableText(cause.Error()), maxDecodeErrorBytes)
	isNew := false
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

// keepUnreadSignalsTimely moves the start of a new wait that GuardSignals holds forward to the time of the latest unread signal. When a
// wait is first reached, it counts every stored signal as in time, even one from a sender whose clock is ahead. A replay compares the
// signal's time with the wait's start, so it could otherwise treat that signal as late, and time out.
func (a *activation) keepUnreadSignalsTimely(wait string, state callState) callState {
	for _, s := range a.view.latest().Signals {
		if s.At.After(state.Since) {
			state.Since = s.At
		}
	}
	a.calls.setPending(wait, state)
	return state
}

// precedesCancellation reports whether s was stored before r was cancelled, or that order is unknown because r is an older run without
// FirstLaterSignal. A guarded signal also precedes the cancellation if it is backdated to an earlier time. Otherwise no operator could
// supply the signal for the held wait of a cancelled run.
func (st *signalState) precedesCancellation(r *run, s signal) bool {
	cause := r.CurrentCancellation()
	isSupplied := s.Backdated && s.At.Before(cause.At) && st.guard.Load().covers(s.Name)
	return cause.FirstLaterSignal == 0 || s.Number < cause.FirstLaterSignal || isSupplied
}

// isSuperseded reports whether the run has read a later signal with the name of s. Its sender has then corrected s.
func (st *signalState) isSuperseded(s signal) bool {
	return s.Superseded || s.Number < st.activation.history.LastConsumed(s.Name)
}

// wakeHeldWaits wakes the parked branches if cp records that a wait has read a signal. That signal may have held another branch's wait.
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

// heldWaitBug returns the error of a run that the unread signal s blocks. causes.ParseDifference parses the error's text. The error omits
// s.Error, which can quote the payload.
func heldWaitBug(workflow, wait string, s signal) *bugError {
	remedy := "If a deploy has renamed the signal, read both names, and pass the unread name to GuardSignals during this wait " +
		"(docs/flow/signals.md#renaming-a-signal). If the awaited event has happened, supply its signal"
	listing := ". If such signals may come early or be repeated, pass their name to GuardSignals"
	if s.Error != "" {
		// Do not suggest an exemption from GuardSignals. The wait would then read the payload despite its lost member, and not time out.
		listing = ""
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

// DiscardSignals drops all unread signals of a run that have the given name, and wakes the run. A wait that Context.GuardSignals holds for
// those signals can then time out or be cancelled. Description.RejectedSignals lists the latest 20 as dropped. Their keys still
// deduplicate.
//
// DiscardSignals does nothing if the run has no such signal. It keeps the requests of Engine.Ask, whose callers expect a reply. A run that
// is executing notices the call within about a second. If it reads one of the signals before that, the signal is not listed as dropped.
// A Select that has already chosen such a signal keeps its choice, so the wait after it needs another signal.
//
// Returns ErrNotFound if the run does not exist, and ErrFinished if it has finished. Returns ErrInvalid if an argument is invalid or ctx
// has an open transaction.
func (e *Engine) DiscardSignals(ctx context.Context, id, name string) error {
	_, err := engineControl{e}.Discard(ctx, id, name, "")
	return err
}

// discardSignals drops the signals in unread that have the given name and are not requests.
func (r *run) discardSignals(unread []signal, name string) {
	for _, s := range unread {
		if s.Name != name || r.IsRequest(s) {
			continue
		}
		i := slices.IndexFunc(r.Signals, func(stored signal) bool { return stored.Number == s.Number })
		r.Signals[i].Error = strings.TrimSuffix(runformat.DiscardedError+"; "+s.Error, "; ") // Describe lists only the signals with an error
		r.dropSignal(i)
	}
}

// Backdate implements runquery.Control. It moves the time of the run's signals with the given name back to the given time, so that a wait
// accepts them as sent before its deadline. Sending a new signal with an early time would not work if the sender has already repeated its
// own: the late signal would hide the new one, and a later wait would receive a duplicate.
func (e engineControl) Backdate(ctx context.Context, id, name string, at time.Time) error {
	ctx, err := validateIDAndContext(ctx, id)
	if err = cmp.Or(err, validateName("name", name)); err != nil {
		return err
	}
	return e.update(ctx, id, func(r *run, ch *mongostore.Changes) error {
		for i, s := range r.Signals {
			if s.Name == name && !s.At.Before(at) {
				r.Signals[i].At = at.UTC()
				r.Signals[i].Backdated = true
			}
		}
		r.forceWake(ch)
		return nil
	})
}

func (e engineControl) ReadUnread(ctx context.Context, id string) (runquery.SignalGroups, error) {
	r, _, err := e.inspect(ctx, id)
	if err != nil {
		return nil, err
	}
	unread, err := e.unreadSignals(ctx, r)
	return runquery.GroupSignals(&r.State, unread), err
}

// Discard drops the unread signals with the given name. A token that is not empty comes from a preview, and must still match those signals.
// Each attempt to commit compares it again, so Discard cannot drop a signal that has arrived since the preview.
func (e engineControl) Discard(ctx context.Context, id, name, token string) (foundAny bool, _ error) {
	ctx, err := validateIDAndContext(ctx, id)
	err = cmp.Or(err, validateName("name", name))
	if err != nil {
		return false, err
	}
	err = e.update(ctx, id, func(r *run, ch *mongostore.Changes) error {
		if runformat.IsFinished(r.Status) {
			return r.finishedError()
		}
		unread, err := e.unreadSignals(ctx, r)
		if err != nil {
			return err
		}
		group := runquery.GroupSignals(&r.State, unread).Find(name)
		foundAny = group.Count > 0
		switch {
		case !foundAny:
			return errUnchanged
		case token != "" && token != group.Token:
			return runquery.Refusal("the unread signals have changed since the preview")
		}
		r.discardSignals(unread, name)
		r.forceWake(ch)
		return nil
	})
	return foundAny, ignoreErrUnchanged(err)
}

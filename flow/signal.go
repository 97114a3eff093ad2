package flow

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/runs/runquery"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// Signal sends a payload to a run, for a WaitForSignal with the same name. The run need not be waiting yet.
// Signal joins an open transaction in ctx, as Workflow.Start does, but not one of version 1 of the MongoDB driver.
//
// A key that is not empty deduplicates the signal: if the run has had a signal with this name and this key, Signal does nothing and
// returns nil, even if the run has finished since. After ErrUnknownOutcome, repeat the call with the same key.
//
// Returns ErrNotFound if the run does not exist, and ErrFinished if it has finished or is undoing its actions.
// Returns ErrTooManySignals if the run has too many unread signals, and does not wait for this one.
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
	return e.tryUpdateUnlessRepeated(ctx, id, r, s.Name, mongostore.UpdateOptions{EventID: key}, func(r *run, ch *mongostore.Changes) error {
		if err := prepare(); err != nil {
			return err
		}
		if runformat.IsFinished(r.Status) {
			return r.finishedError()
		}
		if r.IsUndoing() && !slices.ContainsFunc(r.Signals, r.needsRestartFor) { // its function is never called again
			return fmt.Errorf("%w: %q is undoing its actions", ErrFinished, r.ID)
		}
		return e.addSignal(ctx, r, ch, s)
	})
}

// tryUpdateUnlessRepeated is like tryUpdateInto for a signal with the given name, whose key is opts.EventID. It first waits for its turn
// among this engine's senders to the run. The caller confirms an end afterwards, so that no other sender waits for that.
func (e *Engine) tryUpdateUnlessRepeated(
	ctx context.Context, id string, r *run, name string, opts mongostore.UpdateOptions, change func(*run, *mongostore.Changes) error,
) error {
	send := func() error { return e.updateUnlessKeyHasName(ctx, id, r, name, opts, change) }
	if mongo.SessionFromContext(ctx) != nil { // the sender that has the turn may be waiting for this transaction's lock on the run
		return send()
	}
	return e.sendTurns.take(ctx, id, e.cfg.OpTimeout, send)
}

// updateUnlessKeyHasName skips the change only if the run has had the key opts.EventID with the given name. Most keys are new, and need no
// lookup of the name.
func (e *Engine) updateUnlessKeyHasName(
	ctx context.Context, id string, r *run, name string, opts mongostore.UpdateOptions, change func(*run, *mongostore.Changes) error,
) error {
	key := opts.EventID
	idWithName := runformat.SignalEventID(name, key)
	isKnownKey, err := e.tryUpdateInto(ctx, id, r, opts, func(r *run, ch *mongostore.Changes) error {
		if key != "" {
			e.userStore.AddSecondEventID(ch, idWithName)
		}
		return change(r, ch)
	})
	if !isKnownKey {
		return err
	}
	isRepeated, err := e.queries.HasHadSignal(ctx, id, name, key)
	if err != nil || isRepeated {
		return err
	}
	opts.EventID = idWithName
	_, err = e.tryUpdateInto(ctx, id, r, opts, change)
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

func (q *queue) addSignal(ctx context.Context, r *run, ch *mongostore.Changes, s signal) error {
	// A deploy may have added the name to a wait, so the first signal of each name wakes a run that waits for any signal.
	isNewName := !slices.ContainsFunc(r.Signals, func(other signal) bool { return other.Name == s.Name })
	if r.waitsForSignal(s.Name) || isNewName && r.hasPendingCall(func(_ string, call callState) bool { return call.Signal != "" }) {
		r.wake(ch)
	}
	r.LastSignal++
	s.Number = r.LastSignal
	r.Signals = append(r.Signals, s)
	if areWithinSignalLimits(r.Signals, 1) {
		return nil
	}
	unread, err := q.unreadSignals(ctx, r) // an activation in progress may have made space
	if err != nil {
		return err
	}
	if !areWithinSignalLimits(unread, r.signalLimitFactor(s.Name, unread[:len(unread)-1])) {
		return fmt.Errorf("%w: run %q", ErrTooManySignals, r.ID)
	}
	if len(unread) < len(r.Signals) {
		r.forceWake(ch) // a process that has lost the lease may have consumed a signal, so make the run reload its checkpoints to see that
	}
	r.Signals = unread
	return nil
}

// signalLimitFactor returns the multiple of the limits that applies to a new signal with the given name. It is 2 if the run waits for that
// name, and cannot continue with any of unread. Otherwise signals that the run never reads could keep out the one that it needs.
func (r *run) signalLimitFactor(name string, unread []signal) int {
	canContinue := slices.ContainsFunc(unread, func(s signal) bool { return s.Name == name && s.Error == "" })
	if canContinue || !r.waitsForSignal(name) {
		return 1
	}
	return 2
}

const maxRecordedDroppedSignals = 20

// dropSignal moves r.Signals[i] to r.DroppedSignals. No other copy of the run may share r.Signals.
func (r *run) dropSignal(i int) {
	r.Signals[i].Payload = payload{}
	all := append(slices.Clip(r.DroppedSignals), r.Signals[i])
	r.Signals = slices.Delete(r.Signals, i, i+1)
	r.DroppedSignals = all[max(len(all)-maxRecordedDroppedSignals, 0):]
}

func areWithinSignalLimits(signals []signal, factor int) bool {
	size := 0
	for _, s := range signals {
		size += s.Payload.Size()
	}
	return len(signals) <= factor*maxUnreadSignals && size <= factor*maxUnreadSignalBytes
}

// unreadSignals returns r.Signals without those that a wait has taken since the run's last commit.
func (q *queue) unreadSignals(ctx context.Context, r *run) ([]signal, error) {
	if len(r.Signals) == 0 {
		return nil, nil
	}
	oldest := slices.MinFunc(r.Signals, func(a, b signal) int { return cmp.Compare(a.Number, b.Number) }) // a supplied one may be first
	consumed, err := q.checkpoints.ReadConsumedSignals(mongox.WithoutSession(ctx), r.generationID(), oldest.Number)
	return slices.DeleteFunc(slices.Clone(r.Signals), func(s signal) bool { return consumed[s.Number] }), err
}

// warnOfUnreadSignals logs that a run has finished with unread signals. It is not rate-limited, so that no such run goes unreported.
func (e *Engine) warnOfUnreadSignals(r *run, unread []signal) {
	if len(unread) > 0 {
		e.cfg.Logger.Warn("flow: a run has finished with unread signals",
			"run", r.ID, "workflow", r.DefinitionID, "status", r.Status, "unread", len(unread), "oldest", unread[0].Name)
	}
}

// DiscardSignals drops the unread signals of a run that have the given name, and wakes the run. If a wait has found some of them
// unreadable, it drops only those, so that a corrected signal stays. A wait that the signals have held can then time out or be cancelled.
// Description.RejectedSignals lists the latest 20 as dropped. Their keys still deduplicate.
//
// DiscardSignals does nothing if the run has no such signal. It keeps the requests of Engine.Ask, whose callers expect a reply. A run that
// is executing notices the call within about a second. If it reads one of the signals before that, the signal is not listed as dropped.
// A Select that has already chosen such a signal keeps its choice, so the wait after it needs another signal.
//
// Returns ErrConflict if the unreadable signals are already discarded, and the blocked run has yet to read the others.
// Returns ErrNotFound if the run does not exist, and ErrFinished if it has finished. Returns ErrInvalid if an argument is invalid or ctx
// has an open transaction.
func (e *Engine) DiscardSignals(ctx context.Context, id, name string) error {
	_, err := engineControl{e}.Discard(ctx, id, name, "")
	return err
}

// discardSignals drops the signals in unread that have the given name and are not requests, or only the unreadable ones among them.
func (r *run) discardSignals(unread []signal, name string) {
	unread = slices.DeleteFunc(unread, func(s signal) bool { return s.Name != name || r.IsRequest(s) })
	isRejected := func(s signal) bool { return s.Error != "" }
	hasRejected := slices.ContainsFunc(unread, isRejected)
	for _, s := range unread {
		if hasRejected && !isRejected(s) { // keep a corrected signal
			continue
		}
		i := slices.IndexFunc(r.Signals, func(stored signal) bool { return stored.Number == s.Number })
		r.Signals[i].Error = strings.TrimSuffix(runformat.DiscardedError+"; "+s.Error, "; ") // Describe lists only the signals with an error
		r.dropSignal(i)
	}
}

// hasJustDiscardedUnreadable reports whether the run's held wait has yet to continue after a discard of unreadable signals. A repetition of
// that discard would drop the corrected signal.
func (r *run) hasJustDiscardedUnreadable(name string) bool {
	return r.HasHeldWait() && r.waitsForSignal(name) && slices.ContainsFunc(r.DroppedSignals, func(s signal) bool {
		return s.Name == name && s.Error != runformat.DiscardedError
	})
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
		case group.Unreadable == 0 && r.hasJustDiscardedUnreadable(name):
			return refuse("the unreadable signals %q are already discarded, and the others stay; let run %q continue", name, id)
		}
		r.discardSignals(unread, name)
		r.forceWake(ch)
		return nil
	})
	return foundAny, ignoreErrUnchanged(err)
}

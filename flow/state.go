package flow

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// A workflow answers requests only where it calls Answer. A handler in the background could change the function's variables at a different
// moment in each replay, which would make the function nondeterministic.

// SetState publishes v as the run's state, for Engine.State. It encodes v at once, and writes nothing. Once the function returns, or
// reaches a step or wait without a checkpoint, the run's next commit stores the state. A run that keeps executing commits it within half a
// second. ContinueAsNew keeps the state, and a rerun clears it.
//
// The run is blocked if v cannot be encoded in 64 KiB, or if a branch of Parallel, ForEach or Map calls SetState.
//
// A state that is read after a reply of Answer is at least as new as that reply, except during a failover. See
// docs/flow/signals.md#replies-and-state.
func (c *Context) SetState(v any) {
	c.beginExclusiveUse()
	defer c.endExclusiveUse()
	if len(c.path) > 0 {
		c.stopIf(bugf("SetState was called in a branch; call it before or after Parallel, ForEach or Map"))
	}
	a := c.activation
	state, err := a.encodeUntyped("state", v, maxStateOrReplyBytes)
	c.blockIfInvalid("SetState", err)
	a.locked(func() {
		a.publisher.draft.state = &state
		a.publisher.draft.isStateOlder = false
	})
}

// State decodes the run's latest value of Context.SetState into v, and returns the run's status, such as "WAITING". It leaves v unchanged
// if the run has no state yet. v may be nil. State needs no registered workflow, and also reads a finished run. It reads as
// mongostore.Store.Load does, but outside any transaction in ctx.
//
// Returns ErrNotFound if the run does not exist, and ErrDamaged if the state does not decode into v.
// Returns ErrInvalid if id is invalid or v is not a pointer.
func (e *Engine) State(ctx context.Context, id string, v any) (status string, err error) {
	if err := cmp.Or(validateName("id", id), validateTarget("v", v)); err != nil {
		return "", err
	}
	r := new(run)
	if err := e.runs.Load(mongox.WithoutSession(ctx), id, r); err != nil || r.Published == nil || v == nil {
		return r.Status, err
	}
	return r.Status, e.decodeStored(id, "state", *r.Published, v)
}

func validateTarget(field string, v any) error {
	if target := reflect.ValueOf(v); v != nil && (target.Kind() != reflect.Pointer || target.IsNil()) {
		return invalid(field, "must point to a value")
	}
	return nil
}

// Answer waits for one request from Engine.Ask, calls fn with its payload, and replies with fn's result. The wait is a WaitForSignal, with
// the same checkpoint and timeout. Unlike a step, Answer may be called repeatedly with one name. It also takes a signal from Engine.Signal,
// and then discards the reply.
//
// fn is workflow code: every replay calls it, so its I/O belongs in steps. It may change variables and make calls with c. The first stored
// reply is final, even if a replay computes another. If the reply cannot be encoded in 64 KiB, Ask returns ErrNoReply with the cause.
//
// The reply does not wait for a step that follows, so Ask can return before that step has had its effect. If the run has a state, call
// Context.SetState in fn or before that step. Otherwise the reply waits up to half a second for a newer state. See
// docs/flow/signals.md#replies-and-state.
//
// The only errors are ErrTimeout and ErrCancelled.
func Answer[In, Out any](c *Context, name string, timeout time.Duration, fn func(In) Out) error {
	if fn == nil {
		c.blockIfInvalid("Answer", invalid("fn", "must not be nil"))
	}
	in, number, err := receiveSignal[In](c, "Answer", name, timeout)
	if err == nil {
		c.activation.publisher.beginAnswer()
		c.activation.publisher.addReply(c, number, fn(in))
		c.resumableFailures = nil // the reply may have reported a failed step, so Resume must not retry that step
	}
	return err
}

// Ask sends a request to a run, waits until an Answer with the same name has handled it, and decodes the result into reply, which may be
// nil. The request waits while the run is queued, paused or in a step.
//
// key is required, and deduplicates the request as in Signal. A repeated key gets the first reply whatever its payload, as long as the run
// keeps that reply. The run may still apply a request after ctx has ended, so after ctx's error or a database error, repeat the call with
// the same key. See docs/flow/signals.md#replies-and-state.
//
// These errors mean that the request was not applied, except as noted:
//   - ErrInvalid if an argument is invalid, or ctx has an open transaction or belongs to a step. Also if the run cannot read payload; a
//     corrected request then needs a new key.
//   - ErrTooManySignals if the run has too many unread signals or unanswered requests.
//   - ErrNotFound if the run does not exist. A run that was deleted during the call may have applied the request.
//   - ErrFinished if the run ended before answering. However, Terminate may have interrupted the Answer, and the run may still apply the
//     request after Resume or Redo.
//
// After these errors, the request may have been applied:
//   - ErrNoReply if the run has no reply for key. Read the state to find out.
//   - ErrDamaged if the reply does not decode, or the run is damaged.
func (e *Engine) Ask(ctx context.Context, id, name string, payload any, key string, reply any) error {
	ctx, err := validateWaitForRun(ctx, id)
	if err = cmp.Or(err, validateName("key", key), validateTarget("reply", reply)); err != nil {
		return err
	}
	s, err := e.newSignal(id, name, payload, key)
	if err != nil {
		return err
	}
	isAwaited := func(r *run) bool { return r.findRequest(name, key).IsAnswered() || runformat.IsFinished(r.Status) }
	w, unregister := e.registerWaiter(id, isAwaited)
	defer unregister()
	sent := new(run)
	err = ignoreErrUnchanged(e.confirmIfEnded(ctx, id, func() error { return e.trySendRequest(ctx, id, sent, s, key) }))
	r := sent
	if err == nil && sent.mayYetAnswer(name, key) {
		load := func() (*run, error) { return e.loadShared(ctx, id) }
		isOver := func(r *run) bool { return r.isNewerThan(sent) && !r.mayYetAnswer(name, key) }
		r, err = e.await(ctx, w, time.Now(), load, isOver)
	}
	if err != nil {
		return err
	}
	if err := r.requestError(name, key); err != nil || reply == nil {
		return err
	}
	return e.decodeStored(id, "reply", r.findRequest(name, key).Reply, reply)
}

// trySendRequest stores a request unless the run knows its key, and leaves the stored run in r. The caller must confirm an end.
func (e *Engine) trySendRequest(ctx context.Context, id string, r *run, s signal, key string) error {
	err := e.trySendSignal(ctx, id, r, s, key, func() error {
		if r.findRequest(s.Name, key).Key != "" { // an older run may have forgotten the key of a request that it still has
			return errUnchanged
		}
		if len(r.UnansweredRequests()) >= maxUnreadSignals*r.signalLimitFactor(s.Name, r.Signals) && !runformat.IsFinished(r.Status) {
			return fmt.Errorf("%w: run %q has %d unanswered requests", ErrTooManySignals, r.ID, maxUnreadSignals)
		}
		r.Requests = append(r.Requests, request{Key: key, Name: s.Name, Signal: r.LastSignal + 1})
		return nil
	})
	if errors.Is(err, mongostore.ErrConflict) { // Update returns its last conflict if ctx ends
		err = cmp.Or(ctx.Err(), err)
	}
	return err
}

// isNewerThan reports whether r is a later state of the run than other. Ask uses it to ignore a stale read, which may lack its request. It
// also compares the start times, because versions begin again if the run is deleted and its ID is reused.
func (r *run) isNewerThan(other *run) bool {
	return r.Version > other.Version || r.StartedAt.After(other.StartedAt)
}

// findRequest returns the zero request if r has none with the name and the key.
func (r *run) findRequest(name, key string) request {
	if i := slices.IndexFunc(r.Requests, func(q request) bool { return q.Name == name && q.Key == key }); i >= 0 {
		return r.Requests[i]
	}
	return request{}
}

func (r *run) mayYetAnswer(name, key string) bool {
	q := r.findRequest(name, key)
	return q.Key != "" && !q.IsAnswered() && !runformat.IsFinished(r.Status)
}

// requestError returns the error of Ask, or nil if r has the reply. mayYetAnswer must be false.
func (r *run) requestError(name, key string) error {
	switch q := r.findRequest(name, key); {
	case q.Failure == runformat.RequestRejected:
		return invalid("payload", q.Error)
	case q.Failure == runformat.RequestUnread, r.IsUnread(q):
		return fmt.Errorf("%w: %q has ended before answering the request", ErrFinished, r.ID)
	case q.Failure != "":
		return fmt.Errorf("%w: run %q has handled the request: %s", ErrNoReply, r.ID, q.Error)
	case !q.IsAnswered():
		return fmt.Errorf("%w: run %q has evicted the reply for key %q, or has taken the request without answering", ErrNoReply, r.ID, key)
	}
	return nil
}

// publisher passes the state and the replies of a replay to its commits. activation.stateMu guards the fields.
//
// A replay repeats every earlier SetState, and a commit in between would make the state go back. So the function changes only a draft. The
// draft is released, which lets commits store it, when the function reaches a call without a checkpoint, or returns.
type publisher struct {
	activation       *activation
	draft, released  publication
	hasReleased      bool
	syncedReplyCount int // the number of released replies for which the syncer has been woken
}

type publication struct {
	state   *payload
	replies []request // each has only Signal, and either Reply or Failure and Error
	// isStateOlder means that the run has a state, but has not called SetState since the latest Answer took its request. The reply is then
	// held back briefly, because the function may call SetState after a quick step. Otherwise the caller of Ask could get the reply, and then
	// read a state that does not reflect its request.
	isStateOlder bool
}

// beginAnswer sets isStateOlder if the run has a state. Answer calls it before the user's function, whose SetState clears the flag.
func (p *publisher) beginAnswer() {
	p.activation.locked(func() { p.draft.isStateOlder = p.draft.state != nil || p.activation.initial.Published != nil })
}

// addReply records the result of an Answer, whose signal has the given number.
//
// A request's checkpoint is stored before its reply. After a crash between the two, the replay computes the reply again.
func (p *publisher) addReply(c *Context, number int64, reply any) {
	a := p.activation
	q := request{Signal: number}
	isOpen := func(q request) bool { return q.Signal == number && !q.IsAnswered() }
	mayBeAwaited := number > a.initial.LastSignal || slices.ContainsFunc(a.initial.Requests, isOpen)
	if mayBeAwaited {
		var err error
		q.Reply, err = a.encodeUntyped("reply", reply, maxStateOrReplyBytes)
		if err != nil {
			q.Failure = runformat.ReplyInvalid
			q.Error = shorten(toStorableText(err.Error()), maxDecodeErrorBytes)
		}
	}
	a.locked(func() {
		if mayBeAwaited {
			p.draft.replies = append(p.draft.replies, q)
		}
		if len(c.path) > 0 && p.hasReleased { // a branch may end without another call, while its siblings wait for days
			p.releaseLocked()
		}
	})
}

// releaseLocked lets commits store the draft.
func (p *publisher) releaseLocked() {
	p.hasReleased = true
	p.released = p.draft
	p.syncRepliesLocked()
}

// syncRepliesLocked wakes the syncer to commit new replies if a step is executing, so that Ask does not wait for a slow step. If no step is
// executing, the run usually suspends at once, and that commit stores the replies.
func (p *publisher) syncRepliesLocked() {
	if a := p.activation; len(a.attempts.running) > 0 && len(p.released.replies) > p.syncedReplyCount && !p.released.isStateOlder {
		p.syncedReplyCount = len(p.released.replies)
		a.syncer.wake()
	}
}

// saveReplies commits the activation's progress if a released reply is not stored yet. It does nothing while isStateOlder is set. The
// periodic commit of the watcher, or the activation's final commit, then stores the reply and the state together.
func (p *publisher) saveReplies() error {
	isNew := func(q request) bool { return !q.IsAnswered() && p.releasedReplyLocked(q) >= 0 }
	return p.activation.saveProgressUnless(func(r *run) (skips bool) {
		p.activation.locked(func() { skips = p.released.isStateOlder || !slices.ContainsFunc(r.Requests, isNew) })
		return skips
	})
}

// releasedReplyLocked returns the index of the reply to q in p.released.replies, or -1.
func (p *publisher) releasedReplyLocked(q request) int {
	return slices.IndexFunc(p.released.replies, func(reply request) bool { return reply.Signal == q.Signal })
}

// applyLocked writes the state and the answers into r, and reports whether any is new. Call it after signalState.applyLocked.
func (p *publisher) applyLocked(r *run) (hasChanged bool) {
	a := p.activation
	if state := p.released.state; state != nil {
		hasChanged = !reflect.DeepEqual(r.Published, state)
		r.Published = state
	}
	var kept, answered []request
	for _, q := range r.Requests {
		if q.IsAnswered() {
			kept = append(kept, q)
		} else if answer, ok := p.answerLocked(r, q); ok {
			answer.Key = q.Key
			answer.Name = q.Name
			answer.Signal = q.Signal
			answer.AnsweredAt = a.now()
			answered = append(answered, answer)
		} else if q.Signal > a.initial.LastSignal || a.initial.IsUnread(q) || a.history.HasConsumed(q.Signal) {
			kept = append(kept, q) // any other request was taken by an earlier generation, so no replay can answer it
		}
	}
	hasChanged = hasChanged || len(kept) < len(r.Requests)
	r.Requests = evictAnswers(append(kept, answered...), a.now)
	return hasChanged
}

// answerLocked returns this activation's answer to q, if any. If the payload did not decode, it drops the signal from r. A deploy could
// otherwise apply a request for which Ask has returned ErrInvalid.
func (p *publisher) answerLocked(r *run, q request) (_ request, ok bool) {
	if i := p.releasedReplyLocked(q); i >= 0 {
		return p.released.replies[i], true
	}
	cause := p.activation.signals.decodeErrors[q.Signal]
	ok = cause != "" && r.IsUnread(q)
	if ok {
		r.dropSignal(slices.IndexFunc(r.Signals, func(s signal) bool { return s.Number == q.Signal }))
	}
	return request{Failure: runformat.RequestRejected, Error: cause}, ok
}

const (
	minKeptAnswers       = 100
	minAnswerAge         = time.Minute
	maxKeptAnswerBytes   = 1 << 20
	requestOverheadBytes = 100
)

// evictAnswers removes the oldest answered requests, once the replies exceed the limits on their size, or on their count and age. The
// answered requests must be sorted by the time of their answers.
func evictAnswers(requests []request, now func() time.Time) []request {
	count := 0
	size := 0
	for i, q := range slices.Backward(requests) {
		if q.IsAnswered() {
			count++
			size += requestOverheadBytes + len(q.Key) + len(q.Name) + len(q.Error) + q.Reply.Size()
			if size > maxKeptAnswerBytes || count > minKeptAnswers && now().Sub(q.AnsweredAt) > minAnswerAge {
				return append(slices.DeleteFunc(requests[:i+1], request.IsAnswered), requests[i+1:]...)
			}
		}
	}
	return requests
}

// isStoredIn reports whether r has the released state and all answers.
func (p *publisher) isStoredIn(r *run) bool {
	p.activation.stateMu.Lock()
	defer p.activation.stateMu.Unlock()
	saved := *r
	p.activation.signals.applyLocked(&saved)
	return !p.applyLocked(&saved)
}

// requestsAfterRerun returns the requests for the run that replaces r. A request that r has not read is marked as failed, because the new
// run does not get its signal.
func (r *run) requestsAfterRerun(now time.Time) []request {
	var unread []request
	for _, q := range r.Requests {
		if r.IsUnread(q) {
			q.Failure = runformat.RequestUnread
			q.AnsweredAt = now
			unread = append(unread, q)
		}
	}
	return append(slices.DeleteFunc(slices.Clone(r.Requests), r.IsUnread), unread...)
}

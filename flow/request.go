package flow

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// Answer waits for one request from Engine.Ask, calls fn with its payload, and replies with fn's result. The wait is a WaitForSignal, with
// the same checkpoint and timeout. Unlike a step, Answer may be called repeatedly with one name. It also takes a signal from Engine.Signal,
// and then discards the reply.
//
// fn is workflow code: every replay calls it, so its I/O belongs in steps. It may change variables and make calls with c. The first stored
// reply is final, even if a replay computes another. If the reply cannot be encoded in 64 KiB, Ask returns ErrNoReply with the cause.
//
// The reply does not wait for a step that follows, so Ask can return before that step has had its effect. If the run has a state, call
// Context.SetState in fn or before that step. Otherwise the reply waits up to half a second for a newer state. See
// docs/flow-reference.md#replies-and-state.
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
		if c.activation.opts.Strict { // the reply may have reported a failed step, so Resume must not retry that step
			c.resumableFailures = nil
		}
	}
	return err
}

// Ask sends a request to a run, waits until an Answer with the same name has handled it, and decodes the result into reply, which may be
// nil. The request waits while the run is queued, paused or in a step.
//
// key is required, and deduplicates the request as in Signal. A repeated key gets the first reply whatever its payload, as long as the run
// keeps that reply. The run may still apply a request after ctx has ended, so after ctx's error or a database error, repeat the call with
// the same key. See docs/flow-reference.md#replies-and-state.
//
// These errors mean that the request was not applied, except as noted:
//   - ErrInvalid if an argument is invalid, ctx has an open transaction or belongs to a step, or key belongs to a request of another name.
//     Also if the run cannot decode payload; a corrected request then needs a new key.
//   - ErrTooManySignals if the run has too many unread signals or unanswered requests.
//   - ErrNotFound if the run does not exist. A run that was deleted during the call may have applied the request.
//   - ErrFinished if the run ended before answering. However, Terminate may have interrupted the Answer, and the run may still apply the
//     request after Resume.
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
	w, unregister := e.waiters.register(id, func(r *run) bool { return r.requestWithKey(key).IsAnswered() || runformat.IsFinished(r.Status) })
	defer unregister()
	sent, err := e.sendRequest(ctx, w, id, s, key)
	r := sent
	if err == nil && sent.mayYetAnswer(name, key) {
		load := func() (*run, error) { return e.loadShared(ctx, id) }
		isOver := func(r *run) bool { return r.isNewerThan(sent) && !r.mayYetAnswer(name, key) }
		r, err = e.await(ctx, w, time.Now(), earlyReplyPollInterval, load, isOver)
	}
	if err != nil {
		return err
	}
	if err := r.requestError(name, key); err != nil || reply == nil {
		return err
	}
	return e.decodeStored(id, "reply", r.requestWithKey(key).Reply, reply)
}

// sendRequest stores a request unless the run knows its key. The callers of one run take turns, because their commits would conflict.
func (e *Engine) sendRequest(ctx context.Context, w *runWaiter, id string, s signal, key string) (*run, error) {
	select {
	case w.sendTurn <- struct{}{}:
		defer func() { <-w.sendTurn }()
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	r := new(run)
	err := e.sendSignal(ctx, id, r, s, key, func() error {
		if r.requestWithKey(key).Key != "" { // a request can outlast the run's latest 1,000 keys
			return errUnchanged
		}
		if len(r.UnansweredRequests()) >= maxUnreadSignals && !runformat.IsFinished(r.Status) {
			return fmt.Errorf("%w: run %q has %d unanswered requests", ErrTooManySignals, id, maxUnreadSignals)
		}
		r.Requests = append(r.Requests, request{Key: key, Name: s.Name, Signal: r.LastSignal + 1})
		return nil
	})
	if errors.Is(err, mongostore.ErrConflict) { // Update returns its last conflict if ctx ends
		err = cmp.Or(ctx.Err(), err)
	}
	return r, ignoreErrUnchanged(err)
}

// isNewerThan reports whether r is a later state of the run than other. Ask uses it to ignore a stale read, which may lack its request. It
// also compares the start times, because versions begin again if the run is deleted and its ID is reused.
func (r *run) isNewerThan(other *run) bool {
	return r.Version > other.Version || r.StartedAt.After(other.StartedAt)
}

// requestWithKey returns the zero request if r has none with the key.
func (r *run) requestWithKey(key string) request {
	if i := slices.IndexFunc(r.Requests, func(q request) bool { return q.Key == key }); i >= 0 {
		return r.Requests[i]
	}
	return request{}
}

func (r *run) mayYetAnswer(name, key string) bool {
	q := r.requestWithKey(key)
	return q.Name == name && !q.IsAnswered() && !runformat.IsFinished(r.Status)
}

// requestError returns the error of Ask, or nil if r has the reply. mayYetAnswer must be false.
func (r *run) requestError(name, key string) error {
	switch q := r.requestWithKey(key); {
	case q.Name != "" && q.Name != name:
		return invalid("key", fmt.Sprintf("belongs to a request with the name %q", q.Name))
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

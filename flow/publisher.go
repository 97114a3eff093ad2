package flow

import (
	"reflect"
	"slices"
	"time"

	"github.com/execstore/mongostore/internal/storage/runformat"
)

// publisher passes the state and the replies of a replay to its commits. activation.stateMu guards the fields.
//
// A replay repeats every earlier SetState, and a commit in between would make the state go back. So the function changes only a draft,
// which is released when the function reaches a call without a checkpoint, or returns.
type publisher struct {
	activation       *activation
	draft, released  publication
	hasReleased      bool
	hasPassedReplies bool // the replay has repeated the last Answer that the stored state includes
	syncedReplyCount int  // the number of released replies for which the syncer has been woken
}

type publication struct {
	state      *payload
	replies    []request // only their Signal and their answer are set
	lastSignal int64     // the number of the signal that the latest Answer has handled
	// isStateOlder means that the run has a state, but has not called SetState since the latest Answer took its request. The reply is then
	// held back briefly, because the function may call SetState after a quick step. Otherwise the caller of Ask could get the reply, and then
	// read a state that does not reflect its request.
	isStateOlder bool
}

// beginAnswer is called before the function of an Answer.
func (p *publisher) beginAnswer() {
	p.activation.locked(func() { p.draft.isStateOlder = p.draft.state != nil || p.activation.initial.Published != nil })
}

// addReply records the result of an Answer, whose signal has the given number.
//
// A request's checkpoint is stored before its reply. After a crash between the two, the replay computes the reply again.
func (p *publisher) addReply(c *Context, number int64, reply any) {
	a, q := p.activation, request{Signal: number}
	isOpen := func(q request) bool { return q.Signal == number && !q.IsAnswered() }
	mayBeAwaited := number > a.initial.LastSignal || slices.ContainsFunc(a.initial.Requests, isOpen)
	if mayBeAwaited {
		var err error
		if q.Reply, err = a.encodeUntyped(c.RunID(), "reply", reply, maxStateOrReplyBytes); err != nil {
			q.Failure, q.Error = runformat.ReplyInvalid, shorten(toStorableText(err.Error()), maxDecodeErrorBytes)
		}
	}
	a.locked(func() {
		if mayBeAwaited {
			p.draft.replies = append(p.draft.replies, q)
		}
		p.draft.lastSignal, p.hasPassedReplies = number, p.hasPassedReplies || number == a.initial.PublishedAfter
		if len(c.path) > 0 && p.hasReleased { // a branch may end without another call, while its siblings wait for days
			p.releaseLocked(false)
		}
	})
}

// releaseLocked lets commits store the draft. It holds the draft back if the replay has stopped before the last Answer that has replied, as
// at a call that a deploy has added. Otherwise Engine.State would go back to a state from before that reply. The draft is released anyway
// if the function has succeeded, has a new reply, or has reached all calls at which the run last stopped.
func (p *publisher) releaseLocked(hasSucceeded bool) {
	a := p.activation
	isBehind := !p.hasPassedReplies && a.history.HasConsumed(a.initial.PublishedAfter) && !a.position.hasReachedAllStopsLocked()
	if p.hasReleased = true; !isBehind || hasSucceeded || len(p.draft.replies) > 0 {
		p.released = p.draft
		p.syncRepliesLocked()
	}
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
		r.Published, r.PublishedAfter = state, p.released.lastSignal
	}
	var kept, answered []request
	for _, q := range r.Requests {
		if q.IsAnswered() {
			kept = append(kept, q)
		} else if answer, ok := p.answerLocked(r, q); ok {
			answer.Key, answer.Name, answer.Signal, answer.AnsweredAt = q.Key, q.Name, q.Signal, a.now()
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
	if ok = cause != "" && r.IsUnread(q); ok {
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
	count, size := 0, 0
	for i, q := range slices.Backward(requests) {
		if q.IsAnswered() {
			count, size = count+1, size+requestOverheadBytes+len(q.Key)+len(q.Name)+len(q.Error)+q.Reply.Size()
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
			q.Failure, q.AnsweredAt = runformat.RequestUnread, now
			unread = append(unread, q)
		}
	}
	return append(slices.DeleteFunc(slices.Clone(r.Requests), r.IsUnread), unread...)
}

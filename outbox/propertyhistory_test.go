package outbox_test

import (
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/execstore/mongostore/outbox"
)

// The history records the calls of the simulated processes, each with a start and an end time from one
// monotonic clock.

// outcome is how a call ended, as far as its process knows.
type outcome int

const (
	unresolved   outcome = iota // the call has not returned, or its outcome is unknown
	acknowledged                // the call succeeded
	rejected                    // the call definitely had no effect
)

func (o outcome) String() string { return [...]string{"unresolved", "acknowledged", "rejected"}[o] }

// heldClaim is a delivery that a Claim returned.
type heldClaim struct {
	process, id, handler, key, token string

	sequence         int64
	called, returned time.Duration // start and end of the Claim call
	until            time.Duration
	finishStarted    time.Duration // start of the first call that may finish the lease; 0 if there is none
	extended         []timeSpan
}

type timeSpan struct{ from, to time.Duration }

// finishCall is an attempt to finish a lease.
type finishCall struct {
	id, token, op string
	began, ended  time.Duration
	outcome       outcome
}

func (f finishCall) mayHaveFinished() bool {
	return f.outcome != rejected && (f.op == "complete" || f.op == "bury")
}

type requeueCall struct {
	id, keyQueue string
	began, ended time.Duration
	outcome      outcome
}

// publication is one publishing transaction, from its start to its end.
type publication struct {
	messages     []outbox.Message
	again        map[string]bool // IDs that were published before
	began, ended time.Duration
	outcome      outcome
}

type propertyHistory struct {
	began time.Time

	mu           sync.Mutex
	holds        []*heldClaim
	finishCalls  []*finishCall
	requeueCalls []*requeueCall
	publications []*publication
	lastClaim    time.Duration // latest start time of a Claim that has returned
	violations   []string
	onViolation  func() // called on each violation
}

// now returns the time since the history began.
func (h *propertyHistory) now() time.Duration { return time.Since(h.began) }

// at converts a wall-clock time to the history's time scale.
func (h *propertyHistory) at(t time.Time) time.Duration { return t.Sub(h.began.Round(0)) }

func (h *propertyHistory) violate(format string, args ...any) {
	h.mu.Lock()
	h.violations = append(h.violations, fmt.Sprintf(format, args...))
	h.mu.Unlock()
	h.onViolation()
}

// recordClaim records the deliveries that a Claim returned.
func (h *propertyHistory) recordClaim(process string, called time.Duration, ds []*outbox.Delivery) []*heldClaim {
	returned := h.now()
	h.mu.Lock()
	defer h.mu.Unlock()
	h.lastClaim = max(h.lastClaim, called)
	holds := make([]*heldClaim, 0, len(ds))
	for _, d := range ds {
		holds = append(holds, &heldClaim{
			process: process, id: d.ID, handler: d.Handler, key: d.Message.Key, token: d.Token,
			sequence: d.Sequence, called: called, returned: returned, until: h.at(d.Until),
		})
	}
	h.holds = append(h.holds, holds...)
	return holds
}

func (h *propertyHistory) latestClaim() time.Duration {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.lastClaim
}

// beginFinish records the start of a finishing call, and returns a function that records its outcome.
func (h *propertyHistory) beginFinish(what string, holds ...*heldClaim) func(outcome, ...string) {
	h.mu.Lock()
	defer h.mu.Unlock()
	now := h.now()
	requests := make([]*finishCall, 0, len(holds))
	for _, l := range holds {
		if l.finishStarted == 0 {
			l.finishStarted = now
		}
		requests = append(requests, &finishCall{id: l.id, token: l.token, op: what, began: now})
	}
	h.finishCalls = append(h.finishCalls, requests...)
	return func(o outcome, lost ...string) {
		h.mu.Lock()
		defer h.mu.Unlock()
		for _, f := range requests {
			f.ended, f.outcome = h.now(), o
			if slices.Contains(lost, f.id) {
				f.outcome = rejected
			}
		}
	}
}

func (h *propertyHistory) recordExtend(l *heldClaim, until time.Time) {
	h.mu.Lock()
	defer h.mu.Unlock()
	l.extended = append(l.extended, timeSpan{h.now(), h.at(until)})
}

// hasRecentRequeue reports whether a delivery in the claim's key queue may have been requeued since shortly before
// the claim.
func (h *propertyHistory) hasRecentRequeue(l *heldClaim) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return slices.ContainsFunc(h.requeueCalls, func(q *requeueCall) bool {
		return q.keyQueue == l.keyQueue() && (q.outcome == unresolved || q.outcome == acknowledged && q.ended > l.called-3*time.Second)
	})
}

// leaseEnd returns when the lease expires, including extensions.
func (h *propertyHistory) leaseEnd(l *heldClaim) time.Duration {
	h.mu.Lock()
	defer h.mu.Unlock()
	end := l.until
	for _, s := range l.extended {
		end = max(end, s.to)
	}
	return end
}

func (h *propertyHistory) beginRequeue(id, keyQueue string) func(outcome) {
	h.mu.Lock()
	defer h.mu.Unlock()
	r := &requeueCall{id: id, keyQueue: keyQueue, began: h.now()}
	h.requeueCalls = append(h.requeueCalls, r)
	return func(o outcome) {
		h.mu.Lock()
		defer h.mu.Unlock()
		r.ended, r.outcome = h.now(), o
	}
}

func (h *propertyHistory) beginPublish(msgs []outbox.Message, again map[string]bool) func(outcome) {
	h.mu.Lock()
	defer h.mu.Unlock()
	p := &publication{messages: msgs, again: again, began: h.now()}
	h.publications = append(h.publications, p)
	return func(o outcome) {
		h.mu.Lock()
		defer h.mu.Unlock()
		p.ended, p.outcome = h.now(), o
	}
}

// recent returns the messages that were first published within the given duration.
func (h *propertyHistory) recent(within time.Duration) (all []outbox.Message) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, p := range slices.Backward(h.publications) {
		if h.now()-p.began > within {
			return all
		}
		for _, m := range p.messages {
			if !p.again[m.ID] {
				all = append(all, m)
			}
		}
	}
	return all
}

func (h *propertyHistory) snapshot() historySnapshot {
	h.mu.Lock()
	defer h.mu.Unlock()
	return historySnapshot{holds: copiesOf(h.holds), finishCalls: copiesOf(h.finishCalls), requeueCalls: copiesOf(h.requeueCalls), publications: copiesOf(h.publications)}
}

func copiesOf[T any](all []*T) []T {
	out := make([]T, 0, len(all))
	for _, p := range all {
		out = append(out, *p)
	}
	return out
}

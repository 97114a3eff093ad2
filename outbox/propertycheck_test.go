package outbox_test

import (
	"cmp"
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"
	"time"
)

// The checker reports only definite violations. It orders two calls only if one returned before the other
// began.

// leaseMargin is how much earlier than its stated expiry the checker allows a lease to end.
const leaseMargin = 5 * time.Millisecond

// historySnapshot is a copy of the history, for checking.
type historySnapshot struct {
	holds        []heldClaim
	finishCalls  []finishCall
	requeueCalls []requeueCall
	publications []publication
}

const never = time.Duration(math.MaxInt64)

// checker holds a history snapshot, indexed for the checks, and the commits from the oplog.
type checker struct {
	historySnapshot
	*commitLog
	firstClaim  map[string]time.Duration // by delivery ID: when its first Claim returned
	firstFinish map[string]time.Duration // by delivery ID: start of the first call that may have finished it
	byID        map[string][]finishCall
	byKeyQueue  map[string][]heldClaim // a delivery without a key uses its ID as the key queue
	claims      map[string][]heldClaim // by delivery ID
	requeued    map[string][]requeueCall
	violations  []string
}

// checkHistory returns the violations in a snapshot. It may run while the processes are running.
func checkHistory(r historySnapshot, c *commitLog) []string {
	c.mu.Lock()
	defer c.mu.Unlock()
	f := &checker{
		historySnapshot: r, commitLog: c, firstClaim: map[string]time.Duration{}, firstFinish: map[string]time.Duration{},
		byID: map[string][]finishCall{}, byKeyQueue: map[string][]heldClaim{}, claims: map[string][]heldClaim{}, requeued: map[string][]requeueCall{},
	}
	for _, h := range r.holds {
		if t, ok := f.firstClaim[h.id]; !ok || h.returned < t {
			f.firstClaim[h.id] = h.returned
		}
		f.byKeyQueue[h.keyQueue()], f.claims[h.id] = append(f.byKeyQueue[h.keyQueue()], h), append(f.claims[h.id], h)
	}
	for _, e := range r.finishCalls {
		f.byID[e.id] = append(f.byID[e.id], e)
		if t, ok := f.firstFinish[e.id]; e.mayHaveFinished() && (!ok || e.began < t) {
			f.firstFinish[e.id] = e.began
		}
	}
	for _, q := range r.requeueCalls {
		f.requeued[q.id] = append(f.requeued[q.id], q)
	}
	for keyQueue, ids := range c.keyQueues {
		f.checkOrder(keyQueue, ids)
		f.checkOvertaking(keyQueue, ids)
	}
	for id := range f.requeued {
		f.checkRequeuedOvertaking(f.keyQueueOf(id), id)
	}
	for keyQueue, holds := range f.byKeyQueue {
		f.checkOverlaps(keyQueue, holds)
	}
	for id, all := range f.byID {
		f.checkOutcomes(id, all)
	}
	f.checkPublications()
	f.checkPublicationOrder()
	return f.violations
}

func (h heldClaim) keyQueue() string {
	if h.key == "" {
		return h.id
	}
	return h.handler + ":" + h.key
}

func (f *checker) violate(keyQueue, format string, args ...any) {
	f.violations = append(f.violations, fmt.Sprintf(format, args...)+"\n"+f.keyQueueHistory(keyQueue))
}

// checkOrder checks that the first claims in a key queue follow commit order.
func (f *checker) checkOrder(keyQueue string, ids []string) {
	var unclaimed string
	var latest time.Duration
	var latestID string
	for _, id := range ids {
		at, claimed := f.firstClaim[id]
		switch {
		case slices.ContainsFunc(f.byID[id], func(e finishCall) bool { return strings.HasPrefix(e.token, noTokenPrefix) }):
			// checkOvertaking covers a delivery that may have been buried before its first claim.
		case !claimed:
			unclaimed = cmp.Or(unclaimed, id)
		case unclaimed != "":
			f.violate(keyQueue, "order: %s was claimed before %s", id, unclaimed)
			return
		case at < latest:
			f.violate(keyQueue, "order: the first claim of %s came before that of %s", id, latestID)
			return
		default:
			latest, latestID = at, id
		}
	}
}

// checkOvertaking checks that a delivery is claimed only after each of its predecessors was finished at least
// once.
func (f *checker) checkOvertaking(keyQueue string, ids []string) {
	latest, latestID := time.Duration(0), ""
	finishedBefore := make(map[string]time.Duration, len(ids))
	blocker := make(map[string]string, len(ids))
	for _, id := range ids {
		finishedBefore[id], blocker[id] = latest, latestID
		ended, ok := f.firstFinish[id]
		if !ok {
			ended = never
		}
		if ended > latest {
			latest, latestID = ended, id
		}
	}
	for _, h := range f.byKeyQueue[keyQueue] {
		if t, known := finishedBefore[h.id]; known && t > h.returned {
			f.violate(keyQueue, "overtaking: %s was claimed before %s was finished", h.id, blocker[h.id])
			return
		}
	}
}

// checkRequeuedOvertaking checks that no delivery overtakes a requeued one once Requeue has returned.
func (f *checker) checkRequeuedOvertaking(keyQueue, id string) {
	d := f.deliveries[id]
	for _, q := range f.requeued[id] {
		for _, h := range f.byKeyQueue[keyQueue] {
			if q.outcome == acknowledged && h.called > q.ended && d.compare(f.deliveries[h.id]) < 0 && h.returned < f.endedAfter(id, q.began) {
				f.violate(keyQueue, "overtaking: %s was claimed before the requeued %s was finished", h.id, id)
				return
			}
		}
	}
}

// endedAfter returns the start of the first call after t that may have finished the delivery.
func (f *checker) endedAfter(id string, t time.Duration) time.Duration {
	first := never
	for _, e := range f.byID[id] {
		if e.mayHaveFinished() && e.began > t {
			first = min(first, e.began)
		}
	}
	return first
}

// spans returns the periods during which the lease was definitely held.
func (h heldClaim) spans() []timeSpan {
	all := []timeSpan{{h.returned, h.until - leaseMargin}}
	for _, e := range h.extended {
		if last := &all[len(all)-1]; e.from <= last.to {
			last.to = max(last.to, e.to-leaseMargin)
		} else {
			all = append(all, timeSpan{e.from, e.to - leaseMargin})
		}
	}
	if h.finishStarted != 0 {
		for i := range all {
			all[i].to = min(all[i].to, h.finishStarted)
		}
	}
	return all
}

// checkOverlaps checks that no two deliveries of a key queue are leased at the same time.
func (f *checker) checkOverlaps(keyQueue string, holds []heldClaim) {
	type held struct {
		timeSpan
		heldClaim
	}
	var all []held
	for _, h := range holds {
		for _, s := range h.spans() {
			if s.to > s.from {
				all = append(all, held{s, h})
			}
		}
	}
	slices.SortFunc(all, func(a, b held) int { return cmp.Compare(a.from, b.from) })
	var last held
	for _, h := range all {
		if h.from < last.to {
			f.violate(keyQueue, "overlapping leases: %s by %s and %s by %s, for %s", last.id, last.process, h.id, h.process, last.to-h.from)
			return
		}
		if h.to > last.to {
			last = h
		}
	}
}

// checkOutcomes checks that a delivery is completed at most once, that each lease token has one outcome, and
// that a finished delivery is claimed again only after a requeue.
func (f *checker) checkOutcomes(id string, all []finishCall) {
	completed, tokens, buried := map[string]bool{}, map[string]string{}, map[string]bool{}
	for _, e := range all {
		if e.outcome != acknowledged {
			continue
		}
		if before, ok := tokens[e.token]; ok && before != e.op {
			f.violate(f.keyQueueOf(id), "outcome: %s under one token: %s and %s", id, before, e.op)
		}
		tokens[e.token] = e.op
		switch e.op {
		case "complete":
			completed[e.token] = true
		case "bury":
			buried[e.token] = true
		}
		if e.op == "complete" || e.op == "bury" {
			f.checkClaimsAfter(id, e)
		}
	}
	requeues := 0
	for _, q := range f.requeued[id] {
		if q.outcome != rejected {
			requeues++
		}
	}
	if len(completed) > 1 || len(buried)+len(completed) > 1+requeues {
		f.violate(f.keyQueueOf(id), "outcome: %s was completed %d times and buried %d times", id, len(completed), len(buried))
	}
}

func (f *checker) checkClaimsAfter(id string, e finishCall) {
	for _, h := range f.claims[id] {
		if h.called < e.ended || e.op == "bury" && f.requeuedBetween(id, e.began, h.returned) {
			continue
		}
		f.violate(f.keyQueueOf(id), "outcome: %s was claimed after %s", id, e.op)
	}
}

func (f *checker) requeuedBetween(id string, from, to time.Duration) bool {
	return slices.ContainsFunc(f.requeued[id], func(q requeueCall) bool {
		return q.outcome != rejected && q.began < to && (q.outcome == unresolved || q.ended > from)
	})
}

func (f *checker) keyQueueOf(id string) string {
	if d := f.deliveries[id]; d.key != "" {
		return d.keyQueue()
	}
	return id
}

// checkPublications checks that an aborted transaction stored nothing, and that a committed one stored
// everything atomically.
func (f *checker) checkPublications() {
	tried, again := map[string]bool{}, map[string]bool{}
	for _, p := range f.publications {
		for _, m := range p.messages {
			tried[m.ID] = true
			again[m.ID] = again[m.ID] || p.again[m.ID]
		}
	}
	for _, p := range f.publications {
		fresh := map[int]bool{}
		for _, m := range p.messages {
			commit, ok := f.events[m.ID]
			if again[m.ID] {
				continue // another transaction may have stored it
			}
			fresh[commit] = true // commit is 0 if the event is not stored
			if ok && p.outcome == rejected {
				f.violate(m.ID, "publish: %s is stored, its transaction was aborted", m.ID)
			}
			for _, h := range m.Handlers {
				if d := f.deliveries[h+":"+m.ID]; ok && d.commit != commit {
					f.violate(m.ID, "publish: %s is stored without its delivery to %s", m.ID, h)
				}
			}
		}
		if len(fresh) > 1 {
			f.violate("", "publish: parts of one transaction are stored: %v", p.messages)
		}
	}
	for id := range f.events {
		if !tried[id] {
			f.violate(id, "publish: %s is stored but was never published", id)
		}
	}
}

// checkFinalState returns the violations after the run has ended. status maps each stored delivery ID to its
// status.
func checkFinalState(r historySnapshot, c *commitLog, status map[string]string) []string {
	c.mu.Lock()
	defer c.mu.Unlock()
	f := &checker{historySnapshot: r, commitLog: c, firstFinish: map[string]time.Duration{}}
	for _, e := range r.finishCalls {
		if e.mayHaveFinished() {
			f.firstFinish[e.id] = e.began
		}
	}
	for id, d := range c.deliveries {
		_, ended := f.firstFinish[id]
		switch s := status[id]; {
		case c.deleted[id] && s != "":
			f.violate(d.keyQueue(), "end: %s is still stored after its deletion", id)
		case !c.deleted[id] && s != "completed" && s != "dead":
			f.violate(d.keyQueue(), "end: %s is lost, its status is %q", id, s)
		case !ended:
			f.violate(d.keyQueue(), "end: %s was never finished, its status is %q", id, s)
		}
	}
	for _, id := range slices.Sorted(maps.Keys(status)) {
		if _, ok := c.deliveries[id]; !ok {
			f.violate(id, "end: %s was never committed", id)
		}
	}
	for _, h := range r.holds {
		if d, ok := c.deliveries[h.id]; !ok || d.sequence != h.sequence || d.key != h.key {
			f.violate(h.keyQueue(), "end: %s was claimed with sequence number %d and key %q, but committed as %+v", h.id, h.sequence, h.key, d)
		}
	}
	for _, p := range r.publications {
		for _, m := range p.messages {
			for _, h := range m.Handlers {
				if _, ok := c.deliveries[h+":"+m.ID]; !ok && p.outcome == acknowledged {
					f.violate(m.ID, "end: the publication of %s for %s was acknowledged but is not stored", m.ID, h)
				}
			}
		}
	}
	return f.violations
}

// keyQueueHistory formats the last 60 operations on a key queue.
func (f *checker) keyQueueHistory(keyQueue string) string {
	type line struct {
		at   time.Duration
		text string
	}
	var lines []line
	add := func(at time.Duration, format string, args ...any) {
		lines = append(lines, line{at, fmt.Sprintf("  %9.3f ", at.Seconds()) + fmt.Sprintf(format, args...)})
	}
	for _, h := range f.holds {
		if h.keyQueue() == keyQueue {
			add(h.returned, "claim %s #%d by %s, called %.3f, until %.3f, extended %v, token %.6s", h.id, h.sequence, h.process, h.called.Seconds(), h.until.Seconds(), h.extended, h.token)
		}
	}
	for _, e := range f.finishCalls {
		if f.keyQueueOf(e.id) == keyQueue {
			add(e.began, "%s %s, %s at %.3f, token %.6s", e.op, e.id, e.outcome, e.ended.Seconds(), e.token)
		}
	}
	for _, q := range f.requeueCalls {
		if f.keyQueueOf(q.id) == keyQueue {
			add(q.began, "requeue %s, %s at %.3f", q.id, q.outcome, q.ended.Seconds())
		}
	}
	for _, p := range f.publications {
		for _, m := range p.messages {
			for _, h := range m.Handlers {
				if m.ID == keyQueue || h+":"+m.Key == keyQueue {
					d := f.deliveries[h+":"+m.ID]
					add(p.began, "publish %s:%s, %s at %.3f, number %d in commit %d", h, m.ID, p.outcome, p.ended.Seconds(), d.sequence, d.commit)
				}
			}
		}
	}
	slices.SortFunc(lines, func(a, b line) int { return cmp.Compare(a.at, b.at) })
	var texts []string
	for _, l := range lines[max(0, len(lines)-60):] {
		texts = append(texts, l.text)
	}
	return strings.Join(texts, "\n")
}

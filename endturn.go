package mongostore

import (
	"time"

	"github.com/execstore/mongostore/internal/document"
)

// The ways in which a relay's turn on an execution ends its lease.

// complete hands the lease over when all that it carries is delivered or buried.
func (r *Relay) complete(t *turn, handled []document.Key) {
	l := t.lease
	whole := len(handled) == l.size()
	r.finish(t, handover{acked: handled, lease: document.NoLease, whole: whole && canBeWhole(l)}, func() {
		if l.more {
			r.runner.Wake(l.ExecutionID)
		}
	})
}

// yield ends a turn that has run out of time after some entries.
func (r *Relay) yield(t *turn, handled []document.Key, entries int) {
	rest := keysOf(t.lease.entries()[entries:])
	h := handover{acked: handled, lease: document.Yielded(r.store.now(), entries, rest), compact: document.NoLease}
	r.finish(t, h, func() { r.runner.Wake(t.lease.ExecutionID) })
}

// retry keeps back the entry and all that its execution owes after it.
func (r *Relay) retry(t *turn, f failure, handled []document.Key) {
	after := r.patience.Pause(r.log, f.attempt, f.err)
	backOff := retried
	if r.timersPass() && f.Kind != document.Timers && !t.lease.compact { // a compact lease cannot be split, so the event would be retried at once
		backOff = retriedPassable
	}
	r.finish(t, backOff(r.store.rulesFor(t.lease), r.store.now(), after, f.err, handled, []document.Key{f.Key}), func() {
		r.log.Info("mongostore: a delivery failed", "entry", f.entry.EntryID(), "attempt", f.attempt, "again_in", after, "error", f.err)
		r.observe("retried", f.delivery, f.took, f.err)
		r.wakeAt("", r.store.now()+after.Seconds())
	})
}

// breakOff ends the work on a lease that cannot be trusted any more, or that has to stop. What was
// handled is acked and the rest is as if never claimed, if the token still holds: a lease that was
// only distrusted need not run out.
func (r *Relay) breakOff(t *turn, handled []document.Key) {
	if t.job.Lost() {
		r.gaveUp(t.lease, ErrLeaseLost)
	}
	r.finisher.finish(t.job.Cleanup(), t.lease, released(r.store.rulesFor(t.lease), r.store.now(), handled), func(error) { t.job.DoneButDue() })
}

// finish hands the lease over in the background, and then calls handedOver if it went well.
func (r *Relay) finish(t *turn, h handover, handedOver func()) {
	r.finisher.finish(t.job.Cleanup(), t.lease, h, func(err error) {
		defer t.job.Done()
		if err != nil {
			r.gaveUp(t.lease, err)
			return
		}
		handedOver()
		if definition := t.latestDefinition(); !r.serves(definition) {
			r.store.wakeRelays(t.lease.ExecutionID, &definition, r.store.now())
		}
		if t.lease.split || h.splits && !t.lease.untimed { // only the document knows which entry is due next, and when
			r.runner.WakeAt(time.Now())
		}
	})
}

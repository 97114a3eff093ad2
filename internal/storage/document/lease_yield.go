package document

import (
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/base/rawbson"
)

// A relay spends only a limited time on one execution. If entries remain when the time is up, the relay finishes its lease, and
// stores one of two fields that limit the next lease:
//
//   - If only events remain, lease.carry caps how many entries the next lease reads. It avoids reading far
//     more than can be delivered in time. The cap is twice the number delivered, up to MaxLeaseEntries.
//   - Otherwise lease.round marks where the leftover entries end, and they are delivered before any newer
//     ones. Without it, a steady stream of events could starve a due timer, and a stream of spawns could
//     starve events.

// nearlyFullDocumentBytes is 64 KiB below MongoDB's document size limit. A document of this size or more may
// have no space for a dead letter.
const nearlyFullDocumentBytes = 16<<20 - 64<<10

// leaseEntryLimitExpr returns an expression for the maximum number of events and spawns that a relay reads
// under a new lease. The first rule that applies decides:
//   - After a crash there is no limit, because any entry may have caused it. The relay acks each entry before
//     it starts the next, so a repeated crash leaves the poison message at the head of the queue.
//   - After a handler error in a nearly full document there is no limit, since only acks shrink the document.
//   - After any other handler error the limit is one.
//   - If a timer is due there is no limit, because the timer is delivered only after all events.
//   - Otherwise the limit is the one that the previous relay stored, if it ran out of time.
func leaseEntryLimitExpr(now float64) bson.D {
	retry := cond(compare(op("$bsonSize", "$$ROOT"), "$lt", nearlyFullDocumentBytes), 1, removeField)
	hint := cond(compare(ifNull("$timer_at", float64(maxUnixSeconds)), "$lte", now), removeField, "$lease.carry")
	return cond(claimFollowsCrashExpr, removeField, cond(and("$$tried", compare("$lease.attempts", "$gt", 0)), retry, hint))
}

// YieldedLease returns an expression for the lease that a relay stores when its time for one execution is up. The lease
// has no holder, and moves the execution to the end of the claim order, so that other executions are served.
// undelivered lists the entries that the relay did not reach, and must not be empty.
func YieldedLease(now float64, deliveredCount int, undelivered []Key) bson.D {
	lease := op("until", now)
	first := undelivered[0]
	last := undelivered[len(undelivered)-1]
	if first.Kind == Outbox && last.Kind == Outbox {
		lease = append(lease, e("carry", int32(min(2*deliveredCount, MaxLeaseEntries))))
	} else {
		lease = append(lease, e("round", lastSeqOrFireTimeByKind(undelivered)))
	}
	return literal(lease) // $set would merge a plain document into the stored lease, and keep the token
}

func lastSeqOrFireTimeByKind(undelivered []Key) (lastByKind bson.D) {
	for i, k := range undelivered {
		switch {
		case i+1 < len(undelivered) && undelivered[i+1].Kind == k.Kind:
		case k.Kind == Timers:
			lastByKind = append(lastByKind, e(k.Kind.Field(), k.At))
		default:
			lastByKind = append(lastByKind, e(k.Kind.Field(), k.Seq))
		}
	}
	return lastByKind
}

// readUndeliveredFromPreviousLease returns the entries that the previous lease holder had no time to deliver.
// lastOfEachKind marks where those spawns, events and timers end, so that newer ones are excluded. If no such
// leftover is pending, the function returns all due entries.
func (r *Rules) readUndeliveredFromPreviousLease(doc bson.Raw, now float64, lastOfEachKind bson.RawValue) Work {
	if lastOfEachKind.Type != bson.TypeEmbeddedDocument {
		return r.ReadPending(doc, now)
	}
	// Read each kind separately, or many new spawns could use up the read limit and hide leftover events.
	var byKind [3]Work
	for kind := range byKind {
		single := *r
		single.Relayed &= 1 << kind
		byKind[kind] = single.ReadPending(doc, now)
	}
	last, timed := ReadSeconds(rawbson.Field(lastOfEachKind, "timers"))
	w := Work{
		Spawns: entriesUpToSeq(byKind[Spawns].Spawns, rawbson.Field(lastOfEachKind, "spawns")), Outbox: entriesUpToSeq(byKind[Outbox].Outbox, rawbson.Field(lastOfEachKind, "outbox")),
		Timers:    slices.DeleteFunc(byKind[Timers].Timers, func(t StoredTimer) bool { return !timed || t.At > last }),
		Malformed: slices.Concat(byKind[Spawns].Malformed, byKind[Outbox].Malformed, byKind[Timers].Malformed), More: true,
	}
	if len(w.Spawns)+len(w.Outbox)+len(w.Timers) == 0 {
		return r.ReadPending(doc, now)
	}
	return w
}

func entriesUpToSeq(entries []bson.RawValue, last bson.RawValue) []bson.RawValue {
	limit, _ := rawbson.WholeNumber(last)
	newer := slices.IndexFunc(entries, func(entry bson.RawValue) bool {
		seq, _ := rawbson.WholeNumber(rawbson.Field(entry, "seq"))
		return seq > limit
	})
	if newer < 0 {
		return entries
	}
	return entries[:newer]
}

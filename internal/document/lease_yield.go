package document

import (
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/rawbson"
)

// A relay that exceeds its time slice for an execution stores one of two limits for the next lease:
//
//   - lease.carry limits the events and spawns that the next lease reads to about as many as it can deliver.
//   - lease.round records the last undelivered entry of each kind, and the next lease covers no newer
//     entries. Otherwise a steady stream of events could starve a due timer, and a stream of spawns could
//     starve events.

// nearlyFullDocumentBytes is the document size from which a dead letter may no longer fit.
const nearlyFullDocumentBytes = 16<<20 - 64<<10

// leaseEntryLimitExpr returns an expression for how many events and spawns a new lease reads: 1 for a retry
// after a handler error, otherwise the limit stored in lease.carry. There is no limit after a crash, which
// any entry may have caused; for a retry in a nearly full document, where acks may have to free space; or if
// the stored limit would hide a due timer.
func leaseEntryLimitExpr(now float64) bson.D {
	retry := cond(compare(op("$bsonSize", "$$ROOT"), "$lt", nearlyFullDocumentBytes), 1, removeField)
	hint := cond(compare(ifNull("$timer_at", float64(maxUnixSeconds)), "$lte", now), removeField, "$lease.carry")
	return cond(claimFollowsCrashExpr, removeField, cond(and("$$tried", compare("$lease.attempts", "$gt", 0)), retry, hint))
}

// YieldedLease returns an expression for a lease that has no holder and moves the execution to the back of
// the queue. n is the number of entries delivered, and rest lists the undelivered ones.
func YieldedLease(now float64, n int, rest []Key) bson.D {
	lease := op("until", now)
	if first, last := rest[0], rest[len(rest)-1]; first.Kind == Outbox && last.Kind == Outbox {
		lease = append(lease, e("carry", int32(min(2*n, MaxLeaseEntries))))
	} else {
		lease = append(lease, e("round", lastEntryOfEachKind(rest)))
	}
	return literal(lease) // $set would merge a plain document into the stored lease, and keep the token
}

func lastEntryOfEachKind(undelivered []Key) (round bson.D) {
	for i, k := range undelivered {
		switch {
		case i+1 < len(undelivered) && undelivered[i+1].Kind == k.Kind:
		case k.Kind == Timers:
			round = append(round, e(k.Kind.Field(), k.At))
		default:
			round = append(round, e(k.Kind.Field(), k.Seq))
		}
	}
	return round
}

// readLeftoverEntries returns the entries that the previous lease had no time to deliver, as recorded in
// lastOfEachKind. If there are none, it returns all due entries. It reads each entry kind separately, because
// many new entries of one kind would hide the next kind.
func (r *Rules) readLeftoverEntries(doc bson.Raw, now float64, lastOfEachKind bson.RawValue) Work {
	if lastOfEachKind.Type != bson.TypeEmbeddedDocument {
		return r.ReadPending(doc, now)
	}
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

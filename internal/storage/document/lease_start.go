package document

import (
	"go.mongodb.org/mongo-driver/v2/bson"
)

// AttemptStart describes an attempt whose handler is about to be called.
type AttemptStart struct {
	Entry     Key
	IsFirst   bool   // the entry has no earlier attempt, so any counts in the lease belong to another entry
	FinalID   string // the entry's ID if it must not be attempted again; see Lease.FinalID
	Delivered []Key  // earlier entries of the lease that are not yet acked
}

// Update returns the update that records the start of the attempt, and acks the entries in Delivered. If the process then crashes,
// the next claim counts the crash against this entry, and not against an entry that was delivered before it. If compact is true,
// the update adds no field, so that it fits in a document at the 16 MiB limit.
func (a AttemptStart) Update(compact bool) (stages bson.A) {
	if len(a.Delivered) > 0 {
		stages = AckUpdate(a.Delivered, !compact)
	}
	stages = append(stages, op("$unset", bson.A{"lease.queued", "lease.final"}))
	if a.IsFirst && !compact {
		counts := bson.D{e("lease.attempts", 1), e("lease.head", a.Entry.storedEntryIDExpr())}
		stages = append(stages, op("$unset", attemptHistoryFields), op("$set", counts))
	}
	if a.FinalID != "" && !compact {
		stages = append(stages, op("$set", op("lease.final", literal(a.FinalID))))
	}
	return stages
}

// storedEntryIDExpr returns an expression for the ID of entry k, exactly as a claim would compute it for lease.head. For a timer,
// the expression uses the name and time that the document stores, because k allows for several spellings of the name.
func (k Key) storedEntryIDExpr() any {
	if k.Kind != Timers {
		return entryIDExpr(k.Kind, k.Seq)
	}
	hasTime := and(compare("$$this.v", "$gte", k.At-TimeTolerance), compare("$$this.v", "$lte", k.At+TimeTolerance))
	stored := filterExpr(timersArrayExpr, and(k.elementHasTimerNameExpr(), hasTime))
	return ifNull(op("$first", mapExpr(stored, timerEntryIDExpr(op("$toDouble", "$$this.v"), "$$this.k"))), idMatchingNoEntry)
}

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

// Update returns the update that stores the start. If the lease then expires, the next claim counts a crash against this entry, and
// not against one that was delivered before it. With compact, the update adds no field, so that it fits a full document.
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

// storedEntryIDExpr returns an expression for k's ID as a claim computes it. That of a timer has its stored name and time.
func (k Key) storedEntryIDExpr() any {
	if k.Kind != Timers {
		return entryIDExpr(k.Kind, k.Seq)
	}
	hasTime := and(compare("$$this.v", "$gte", k.At-TimeTolerance), compare("$$this.v", "$lte", k.At+TimeTolerance))
	stored := filterExpr(timersArrayExpr, and(k.elementHasTimerNameExpr(), hasTime))
	return ifNull(op("$first", mapExpr(stored, timerEntryIDExpr(op("$toDouble", "$$this.v"), "$$this.k"))), idMatchingNoEntry)
}

package document

import (
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/x/bsonx/bsoncore"
)

// Tickets is the encoded tickets field of a workflow run, which package limits builds and queries.
type Tickets bson.Raw

// RunField is the encoded run field of a workflow run, which package runquery builds and queries.
type RunField bson.Raw

// Run is implemented by an execution that is a workflow run. Its commits also write the document's "tickets" and "run" fields.
type Run interface {
	// TicketsField returns nil to leave the field unchanged.
	TicketsField() Tickets
	RunField(queue string) RunField
}

func (c *Commit) appendRunFields(dst []byte) []byte {
	if c.Run != nil {
		dst = bsoncore.AppendDocumentElement(dst, "run", c.Run)
	}
	if c.Tickets == nil {
		return dst
	}
	return bsoncore.AppendDocumentElement(dst, "tickets", c.Tickets)
}

// appendUnleasedCondition appends the filter conditions for RequiresPause or RequiresNoLease, if the commit has either.
func (c *Commit) appendUnleasedCondition(dst []byte) []byte {
	if c.RequiresPause {
		return appendConditions(dst, bson.D{pausedFilter, e("$nor", bson.A{op("$expr", MayHaveHolderExpr(c.Now))})})
	}
	if !c.RequiresNoLease {
		return dst
	}
	return appendConditions(dst, op("$nor", bson.A{bson.D{e("lease.token", op("$exists", true)), e("lease.until", op("$gt", c.Now))}}))
}

// NudgeUpdate returns an update that makes the timer named "nudge" due, so that a relay calls the execution's timer handler. It
// does not change the version. The new fire time always differs from the stored time, even if the clock stands still. Otherwise a
// relay that is delivering the previous nudge would delete the new one with its ack.
func NudgeUpdate(now float64) bson.A {
	const stepSeconds = 0.001
	atMostNow := func(time any) bson.D { return op("$min", bson.A{now, time}) }
	return bson.A{
		op("$set", op("timers.nudge", atMostNow(op("$subtract", bson.A{timeOrNullExpr("$timers.nudge"), stepSeconds})))),
		op("$set", bson.D{e("timer_at", recomputedTimerAtExpr), e("due_at", atMostNow(timeOrNullExpr("$due_at")))}),
	}
}

package document

import (
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/rawbson"
)

func isDocument(path string) bson.D { return compare(op("$type", path), "$eq", "object") }

// timersArrayExpr is an expression for the timers as {k, v} pairs. It is empty if timers is not a subdocument.
var timersArrayExpr = cond(isDocument("$timers"), op("$objectToArray", "$timers"), bson.A{})

// timersAreDamagedExpr is an expression that tests whether timers has the wrong type or holds an invalid time.
var timersAreDamagedExpr = rawbson.MustMarshal(or(
	not(isUnsetOrType("$timers", "object")),
	op("$anyElementTrue", bson.A{mapExpr(timersArrayExpr, not(isTimeExpr("$$this.v")))}),
))

var earliestTimerOrNullExpr = rawbson.MustMarshal(op("$min", mapExpr(filterExpr(timersArrayExpr, isTimeExpr("$$this.v")), op("$toDouble", "$$this.v"))))

// firstTimerExpr is the earliest timer as {v: time, k: name}, or null if there is none. Names break ties.
var firstTimerExpr = rawbson.MustMarshal(op("$min", mapExpr(filterExpr(timersArrayExpr, isTimeExpr("$$this.v")), bson.D{e("v", op("$toDouble", "$$this.v")), e("k", "$$this.k")})))

var recomputedTimerAtExpr = rawbson.MustMarshal(ifNull(earliestTimerOrNullExpr, removeField))

// RecomputeTimerAt returns the filter and update that correct timer_at, the time of the earliest timer.
// Cancelling or deleting a timer can leave that field too early, but it is never too late.
func RecomputeTimerAt(ids []bson.RawValue, now float64) (filter bson.D, update bson.A) {
	return append(AnyID(ids), e("timer_at", op("$lte", now))), bson.A{op("$set", op("timer_at", recomputedTimerAtExpr))}
}

// DeleteTimer returns the condition and update that remove the named timer, unless it has been rescheduled.
func (k Key) DeleteTimer(name string) (condition bson.E, update bson.D) {
	unset := op("timers."+name, "")
	if k.Carried {
		unset = append(unset, e("timers_carried."+name, ""))
	}
	return e("timers."+name, timeWithinToleranceFilter(k.At)), op("$unset", unset)
}

// projectDueTimers selects up to limit due timers, earliest first, as {k: name, v: time} pairs. So that the
// caller can report damage, it adds the first malformed timer. If the timers field is not a subdocument, it
// yields the name of the field's BSON type instead.
func projectDueTimers(now float64, limit int) bson.D {
	first := func(n int, array bson.D) bson.D { return op("$slice", bson.A{array, n}) }
	due := filterExpr(timersArrayExpr, and(isTimeExpr("$$this.v"), compare("$$this.v", "$lte", now)))
	malformed := filterExpr(timersArrayExpr, not(isTimeExpr("$$this.v")))
	return cond(isUnsetOrType("$timers", "object"), concatArrays(first(limit, sortArrayExpr(due, "v")), first(1, malformed)), op("$type", "$timers"))
}

// DueTimers decodes the timers in a result of DueTimersQuery.
func (r *Reader) DueTimers() (due []StoredTimer) {
	if kind, ok := r.Field("timers").StringValueOK(); ok {
		r.SetDamage("timers", "is "+kind+", not a document")
		return nil
	}
	carried := r.Field("timers_carried")
	for _, t := range r.Documents("timers") {
		name, _ := t.Lookup("k").StringValueOK()
		if at, ok := r.readTimerTime(name, t.Lookup("v")); ok {
			due = append(due, StoredTimer{name, at, readTimerMetadata(carried, name, at)})
		}
	}
	return due
}

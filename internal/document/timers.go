package document

import (
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/rawbson"
)

func isDocument(path string) bson.D { return compare(op("$type", path), "$eq", "object") }

// timersArray is an expression for the timers as {k, v} pairs. It is empty if timers is not a subdocument.
var timersArray = cond(isDocument("$timers"), op("$objectToArray", "$timers"), bson.A{})

// timersAreDamaged is an expression that tests whether timers has the wrong type or holds an invalid time.
var timersAreDamaged = rawbson.MustMarshal(or(
	not(isUnsetOrType("$timers", "object")),
	op("$anyElementTrue", bson.A{mapped(timersArray, not(isTime("$$this.v")))}),
))

// earliestTimerOrNull is an expression for the time of the earliest timer, or null if there is none.
var earliestTimerOrNull = rawbson.MustMarshal(op("$min", mapped(filtered(timersArray, isTime("$$this.v")), op("$toDouble", "$$this.v"))))

// firstTimer is an expression for the next timer to deliver, as {v, k}, or null if there is none. Timers are
// ordered by time, then by name.
var firstTimer = rawbson.MustMarshal(op("$min", mapped(filtered(timersArray, isTime("$$this.v")), bson.D{e("v", op("$toDouble", "$$this.v")), e("k", "$$this.k")})))

// correctTimerAt is an expression for timer_at: the time of the earliest timer, or absent if there is none.
var correctTimerAt = rawbson.MustMarshal(orElse(earliestTimerOrNull, remove))

// RecomputeTimerAt returns the filter and update that correct timer_at where a cancelled or deleted timer has
// left it too early. It is never too late.
func RecomputeTimerAt(ids []bson.RawValue, now float64) (filter bson.D, update bson.A) {
	return append(AnyID(ids), e("timer_at", op("$lte", now))), bson.A{op("$set", op("timer_at", correctTimerAt))}
}

// DeleteTimer returns the condition and update that remove the named timer if it still fires at k.At.
func (k Key) DeleteTimer(name string) (condition bson.E, update bson.D) {
	unset := op("timers."+name, "")
	if k.Carried {
		unset = append(unset, e("timers_carried."+name, ""))
	}
	return e("timers."+name, equalsTime(k.At)), op("$unset", unset)
}

// projectDueTimers returns a projection of up to limit earliest due timers as {k, v} pairs, followed by at
// most one malformed timer for the caller to report. If timers is not a subdocument, it yields the BSON type
// name.
func projectDueTimers(now float64, limit int) bson.D {
	first := func(n int, array bson.D) bson.D { return op("$slice", bson.A{array, n}) }
	due := filtered(timersArray, and(isTime("$$this.v"), compare("$$this.v", "$lte", now)))
	malformed := filtered(timersArray, not(isTime("$$this.v")))
	return cond(isUnsetOrType("$timers", "object"), concat(first(limit, sorted(due, "v")), first(1, malformed)), op("$type", "$timers"))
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
			due = append(due, StoredTimer{name, at, readTimerCarried(carried, name, at)})
		}
	}
	return due
}

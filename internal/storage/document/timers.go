package document

import (
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/base/rawbson"
)

func isSubdocumentExpr(path string) bson.D { return compare(op("$type", path), "$eq", "object") }

// valuesByTimerName indexes the field timers or timers_carried, because a lookup in BSON takes linear time. It returns nil unless the field
// is a subdocument.
func valuesByTimerName(field bson.RawValue) map[string]bson.RawValue {
	doc, ok := field.DocumentOK()
	if !ok {
		return nil
	}
	values := map[string]bson.RawValue{}
	for element := range rawbson.Elements(doc) {
		values[element.Key()] = element.Value()
	}
	return values
}

// timersArrayExpr is an expression for the timers as {k, v} pairs. It is empty if timers is not a subdocument.
var timersArrayExpr = cond(isSubdocumentExpr("$timers"), op("$objectToArray", "$timers"), bson.A{})

// timersAreDamagedExpr is an expression that tests whether timers has the wrong type or holds an invalid time.
var timersAreDamagedExpr = rawbson.MustMarshal(or(
	not(isUnsetOrType("$timers", "object")),
	op("$anyElementTrue", bson.A{mapExpr(timersArrayExpr, not(isTimeExpr("$$this.v")))}),
))

var earliestTimerOrNullExpr = rawbson.MustMarshal(op("$min", mapExpr(filterExpr(timersArrayExpr, isTimeExpr("$$this.v")), op("$toDouble", "$$this.v"))))

// earliestTimerWithNameExpr is the earliest timer as {v: time, k: name}, or null if there is none. Names break ties.
var earliestTimerWithNameExpr = rawbson.MustMarshal(op("$min", mapExpr(filterExpr(timersArrayExpr, isTimeExpr("$$this.v")), bson.D{e("v", op("$toDouble", "$$this.v")), e("k", "$$this.k")})))

var recomputedTimerAtExpr = rawbson.MustMarshal(ifNull(earliestTimerOrNullExpr, removeField))

// RecomputeTimerAt returns the filter and update that reset timer_at to the time of the earliest timer. The field can be too early,
// because a commit that cancels the earliest timer leaves timer_at unchanged: finding the next timer would cost the commit a read.
func RecomputeTimerAt(ids []bson.RawValue, now float64) (filter bson.D, update bson.A) {
	return append(AnyRawID(ids), e("timer_at", op("$lte", now))), bson.A{op("$set", op("timer_at", recomputedTimerAtExpr))}
}

// DeleteTimer returns the condition and update that remove the named timer, unless it has been rescheduled.
func (k Key) DeleteTimer(name string) (condition bson.E, update bson.D) {
	unset := op("timers."+name, "")
	if k.Carried {
		unset = append(unset, e("timers_carried."+name, ""))
	}
	return e("timers."+name, timeWithinToleranceFilter(k.At)), op("$unset", unset)
}

// dueTimersProjection selects up to limit due timers, earliest first, as {k: name, v: time} pairs. The result
// also shows damage: it includes one malformed timer, or is a BSON type name if timers has the wrong type.
func dueTimersProjection(now float64, limit int) bson.D {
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
	carried := valuesByTimerName(r.Field("timers_carried"))
	for _, t := range r.Documents("timers") {
		name, _ := t.Lookup("k").StringValueOK()
		if at, ok := r.readTimerTime(name, t.Lookup("v")); ok {
			due = append(due, StoredTimer{name, at, readTimerMetadata(carried[name], at)})
		}
	}
	return due
}

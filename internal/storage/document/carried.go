package document

import (
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/x/bsonx/bsoncore"

	"github.com/execstore/mongostore/internal/base/rawbson"
)

// A commit can pass metadata, such as a trace context, to the handlers of its entries. Events and spawns store the metadata in
// their "carried" field. A timer's metadata is in the separate field timers_carried, because the Python library harel requires the
// timer's own value to be a number. The metadata is JSON text, because its keys may contain dots and dollar signs. A commit leaves it out
// if the document has no space for it.
//
// When harel reschedules a timer, it leaves the old metadata in place. The handler would then get the trace context of the previous timer.
// So the metadata includes the timer's fire time, and is ignored if that time does not match.
//
// harel also leaves metadata behind when it deletes a timer. AckAll removes such metadata when it finishes the delivery of an event and no
// timer is set.

func (c *Commit) appendPropagatedMetadata(dst []byte) []byte {
	if c.Carried == "" {
		return dst
	}
	return bsoncore.AppendStringElement(dst, "carried", c.Carried)
}

func (c *Commit) appendTimerMetadata(dst []byte, key string, t Timer) []byte {
	return rawbson.AppendDocument(dst, key, func(dst []byte) []byte {
		return c.appendPropagatedMetadata(bsoncore.AppendDoubleElement(dst, "at", t.At))
	})
}

// ReadCarried returns the propagated metadata of an entry or a dead-lettered timer, or "" if there is none.
func ReadCarried(entry bson.Raw) string {
	text, _ := rawbson.OptionalString(entry.Lookup("carried"))
	return text
}

// readTimerMetadata returns the propagated metadata in a timer's value of timers_carried. The timer fires at the given time. It
// returns "" if there is no metadata, or if the metadata was saved for a different fire time.
func readTimerMetadata(value bson.RawValue, at float64) string {
	metadata, found := value.DocumentOK()
	if storedAt, ok := ReadSeconds(metadata.Lookup("at")); !found || !ok || storedAt != at {
		return ""
	}
	return ReadCarried(metadata)
}

// timerMetadataArrayExpr lists the timers' propagated metadata as {k: name, v: {at, carried}} pairs.
var timerMetadataArrayExpr = cond(isSubdocumentExpr("$timers_carried"), op("$objectToArray", "$timers_carried"), bson.A{})

func dueTimerMetadataExpr(now float64) bson.D {
	due := filterExpr(timerMetadataArrayExpr, compare("$$this.v.at", "$lte", now))
	return cond(isSubdocumentExpr("$timers_carried"), op("$arrayToObject", due), removeField)
}

func (k Key) timerMetadataExpr() bson.D {
	path := "$timers_carried." + k.Names[0]
	return cond(compare(path+".at", "$eq", "$timers."+k.Names[0]), path+".carried", removeField)
}

// requeuedTimerMetadataField returns a $set field that restores a dead-lettered timer's metadata on requeue.
// timerNameTakenExpr tests whether a new timer has the same name. If so, the new timer's metadata is kept.
func (k Key) requeuedTimerMetadataField(letters, timerNameTakenExpr bson.D) bson.E {
	kept := filterExpr(letters, hasType("$$this.carried", "string"))
	restored := mapExpr(kept, bson.D{e("k", literal(k.Names[0])), e("v", bson.D{e("at", k.At), e("carried", "$$this.carried")})})
	unchanged := or(timerNameTakenExpr, compare(kept, "$eq", bson.A{}))
	return e("timers_carried", cond(unchanged, "$timers_carried", op("$arrayToObject", concatArrays(timerMetadataArrayExpr, restored))))
}

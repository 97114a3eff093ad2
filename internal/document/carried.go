package document

import (
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/x/bsonx/bsoncore"

	"github.com/execstore/mongostore/internal/rawbson"
)

// Each event and spawn stores its propagated metadata in the string "carried". A timer is a plain number, so
// its metadata is stored in timers_carried, with the timer's name and time. Metadata with a different time is
// stale and ignored: the Python library harel and earlier releases do not update timers_carried.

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

// readTimerMetadata returns a timer's propagated metadata, or "" if it is missing or stored for another time.
func readTimerMetadata(metadataByTimer bson.RawValue, name string, at float64) string {
	metadata, found := rawbson.Field(metadataByTimer, name).DocumentOK()
	if storedAt, ok := ReadSeconds(metadata.Lookup("at")); !found || !ok || storedAt != at {
		return ""
	}
	return ReadCarried(metadata)
}

// timerMetadataArrayExpr is the timers' propagated metadata as {k, v} pairs; v.at is the timer's time.
var timerMetadataArrayExpr = cond(isDocument("$timers_carried"), op("$objectToArray", "$timers_carried"), bson.A{})

func dueTimerMetadataExpr(now float64) bson.D {
	due := filterExpr(timerMetadataArrayExpr, compare("$$this.v.at", "$lte", now))
	return cond(isDocument("$timers_carried"), op("$arrayToObject", due), removeField)
}

func (k Key) timerMetadataExpr() bson.D {
	path := "$timers_carried." + k.Names[0]
	return cond(compare(path+".at", "$eq", "$timers."+k.Names[0]), path+".carried", removeField)
}

// restoreTimerMetadata returns a $set field that copies the propagated metadata of timer k from its dead
// letters back to timers_carried, unless a new timer has been set under the same path.
func (k Key) restoreTimerMetadata(letters, pathInUse bson.D) bson.E {
	kept := filterExpr(letters, hasType("$$this.carried", "string"))
	restored := mapExpr(kept, bson.D{e("k", literal(k.Names[0])), e("v", bson.D{e("at", k.At), e("carried", "$$this.carried")})})
	unchanged := or(pathInUse, compare(kept, "$eq", bson.A{}))
	return e("timers_carried", cond(unchanged, "$timers_carried", op("$arrayToObject", concatArrays(timerMetadataArrayExpr, restored))))
}

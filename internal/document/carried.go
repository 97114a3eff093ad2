package document

import (
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/x/bsonx/bsoncore"

	"github.com/execstore/mongostore/internal/rawbson"
)

// Propagated metadata is stored as the string "carried" in each event and spawn. A timer is a plain number,
// so its metadata is stored in timers_carried, under the same name and with a copy of the timer's time. harel
// and earlier releases change timers without updating timers_carried, so metadata whose time does not match
// is ignored.

// appendCarried appends the commit's propagated metadata, if any.
func (c *Commit) appendCarried(dst []byte) []byte {
	if c.Carried == "" {
		return dst
	}
	return bsoncore.AppendStringElement(dst, "carried", c.Carried)
}

// appendTimerCarried appends the timers_carried element for timer t.
func (c *Commit) appendTimerCarried(dst []byte, key string, t Timer) []byte {
	return rawbson.AppendDocument(dst, key, func(dst []byte) []byte {
		return c.appendCarried(bsoncore.AppendDoubleElement(dst, "at", t.At))
	})
}

// ReadCarried returns the propagated metadata of an entry or a dead-lettered timer, or "" if there is none.
func ReadCarried(entry bson.Raw) string {
	text, _ := rawbson.OptionalString(entry.Lookup("carried"))
	return text
}

// readTimerCarried returns a timer's metadata from the timers_carried value, or "" if it is missing or stale.
func readTimerCarried(timersCarried bson.RawValue, name string, at float64) string {
	metadata, found := rawbson.Field(timersCarried, name).DocumentOK()
	if storedAt, ok := ReadSeconds(metadata.Lookup("at")); !found || !ok || storedAt != at {
		return ""
	}
	return ReadCarried(metadata)
}

// timersCarriedArray is an expression for timers_carried as {k, v} pairs; v.at is the timer's time.
var timersCarriedArray = cond(isDocument("$timers_carried"), op("$objectToArray", "$timers_carried"), bson.A{})

// dueTimersCarried returns a projection of timers_carried that is limited to due timers.
func dueTimersCarried(now float64) bson.D {
	due := filtered(timersCarriedArray, compare("$$this.v.at", "$lte", now))
	return cond(isDocument("$timers_carried"), op("$arrayToObject", due), remove)
}

// carriedExpr returns an expression for the propagated metadata of timer k.
func (k Key) carriedExpr() bson.D {
	path := "$timers_carried." + k.Names[0]
	return cond(compare(path+".at", "$eq", "$timers."+k.Names[0]), path+".carried", remove)
}

// restoreCarried returns a $set field that copies the metadata of timer k from its dead letters back to
// timers_carried, unless a new timer has been set under the same path.
func (k Key) restoreCarried(letters, pathInUse bson.D) bson.E {
	kept := filtered(letters, hasType("$$this.carried", "string"))
	restored := mapped(kept, bson.D{e("k", literal(k.Names[0])), e("v", bson.D{e("at", k.At), e("carried", "$$this.carried")})})
	unchanged := or(pathInUse, compare(kept, "$eq", bson.A{}))
	return e("timers_carried", cond(unchanged, "$timers_carried", op("$arrayToObject", concat(timersCarriedArray, restored))))
}

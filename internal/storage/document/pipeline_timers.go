package document

import (
	"strings"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/x/bsonx/bsoncore"

	"github.com/execstore/mongostore/internal/base/rawbson"
)

// The server resolves each path such as "timers.x" by searching the stored timers one by one, so a command with a path for each of many
// timers takes quadratic time. The expressions in this file use $mergeObjects instead, which takes linear time.

// maxTimerPaths is the number of timers up to which a commit names each timer by its path, which is cheaper for a few.
const maxTimerPaths = 200

func (c *Commit) changesManyTimers() bool { return len(c.Timers)+len(c.Acks.Timers) > maxTimerPaths }

// isTimerPath reports whether path leads to a timer or to its metadata.
func isTimerPath(path string) bool {
	return strings.HasPrefix(path, "timers.") || strings.HasPrefix(path, "timers_carried.")
}

// editedTimerFields returns the $set fields that apply the timer paths among a commit's operands of $set and $unset. Unlike an $unset
// stage, they also accept names that begin with "$", which the Python library harel can write.
func (c *Commit) editedTimerFields(set, unset bson.Raw) (fields bson.D) {
	removed := bson.RawValue{Type: bson.TypeObjectID, Value: c.CommitID[:]} // no stored timer has this value
	for _, field := range []string{"timers", "timers_carried"} {
		var sets, removes bool
		edits := buildDocument(func(dst []byte) []byte {
			for element := range rawbson.Elements(set) {
				if name, ok := strings.CutPrefix(element.Key(), field+"."); ok {
					sets = true
					dst = appendValue(dst, name, element.Value())
				}
			}
			for element := range rawbson.Elements(unset) {
				if name, ok := strings.CutPrefix(element.Key(), field+"."); ok {
					removes = true
					dst = appendValue(dst, name, removed)
				}
			}
			return dst
		})
		edited := op("$mergeObjects", bson.A{subdocumentOrNullExpr("$" + field), literal(edits)})
		if removes {
			edited = op("$arrayToObject", filterExpr(op("$objectToArray", edited), compare("$$this.v", "$ne", removed)))
		}
		switch {
		case sets:
			fields = append(fields, e(field, edited))
		case removes:
			fields = append(fields, e(field, cond(isSubdocumentExpr("$"+field), edited, "$"+field)))
		}
	}
	return fields
}

func subdocumentOrNullExpr(path string) bson.D { return cond(isSubdocumentExpr(path), path, nil) }

func appendValue(dst []byte, name string, v bson.RawValue) []byte {
	return append(bsoncore.AppendHeader(dst, bsoncore.Type(v.Type), name), v.Value...)
}

// ackedTimersAreUnchangedExpr tests whether each acked timer still has its fire time. $mergeObjects keeps the order of its first operand,
// so its result begins with the acked timers, each with its stored time or null.
func (c *Commit) ackedTimersAreUnchangedExpr() bson.D {
	var names bson.D
	var times bson.A
	isListed := make(map[string]bool, len(c.AckedTimers))
	for _, t := range c.AckedTimers {
		if !isListed[t.Field] {
			isListed[t.Field] = true
			names = append(names, e(t.Field, nil))
			times = append(times, t.At)
		}
	}
	merged := op("$mergeObjects", bson.A{literal(names), subdocumentOrNullExpr("$timers")})
	pairs := op("$zip", op("inputs", bson.A{mapExpr(op("$objectToArray", merged), "$$this.v"), literal(times)}))
	stored := op("$arrayElemAt", bson.A{"$$this", 0})
	acked := op("$arrayElemAt", bson.A{"$$this", 1})
	return op("$allElementsTrue", bson.A{mapExpr(pairs, and(
		compare(stored, "$gte", op("$subtract", bson.A{acked, TimeTolerance})),
		compare(stored, "$lte", op("$add", bson.A{acked, TimeTolerance})),
	))})
}

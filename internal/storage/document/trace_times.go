package document

import (
	"hash/crc32"
	"strconv"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/x/bsonx/bsoncore"

	"github.com/execstore/mongostore/internal/base/rawbson"
)

// The caller defines all fields of a trace step, so the time at which a step was stored is kept separately, in the subdocument
// trace_at. That subdocument is a ring buffer. Each step overwrites the slot <index mod ring size>, so a plain $set keeps the size
// bounded.
//
// A slot is an int64: 42 bits of Unix milliseconds, then a 22-bit tag made of the step's index and a checksum of its other fields.
// A step gets a slot's time only if the tag matches. Older steps have no slot. The Python library harel writes none either, and may repeat
// an index. Without the tag, such a step would be shown with the time of an older step.
//
// A commit outside a transaction drops trace_at if the field is damaged or the document is at the 16 MiB limit.

const (
	traceTimesField  = "trace_at"
	maxTraceTimes    = 256
	stepTagBits      = 22
	stepTagModulus   = 1 << stepTagBits
	maxStepTimeMilli = 1<<(64-stepTagBits) - 1 // in the year 2109
)

func (r *Rules) traceRingSize() int64 {
	if r.TraceMax <= 0 {
		return maxTraceTimes
	}
	return int64(min(r.TraceMax, maxTraceTimes))
}

// stepTagBase returns the tag that step would have at index 0. The result is a multiple of maxTraceTimes, so the low 8 bits of a
// tag come only from the index. Two steps in the ring therefore have different tags, whatever their checksums.
func stepTagBase(step bson.Raw) int64 {
	var checksum uint32
	for field := range rawbson.Elements(step) {
		if field.Key() != "index" {
			checksum = crc32.Update(checksum, crc32.IEEETable, field)
		}
	}
	return int64(checksum) * maxTraceTimes
}

func stepTag(step bson.Raw, index int64) int64 { return (stepTagBase(step) + index) % stepTagModulus }

// packStepTime returns a slot's value without the tag. A time that does not fit is stored as 0, which is unknown.
func packStepTime(now float64) int64 {
	millis := Time(now).UnixMilli()
	if millis < 0 || millis > maxStepTimeMilli {
		return 0
	}
	return millis << stepTagBits
}

func (c *Commit) storesTraceTime() bool { return c.Trace != nil && !c.DropsTraceTimes }

// appendTraceTime appends the slot of the commit's step, with prefix before its key.
func (r *Rules) appendTraceTime(dst []byte, prefix string, c *Commit) []byte {
	key := prefix + strconv.FormatInt(c.TraceIndex%r.traceRingSize(), 10)
	return bsoncore.AppendInt64Element(dst, key, packStepTime(c.Now)+stepTag(c.Trace, c.TraceIndex))
}

// addTraceTimeExpr returns an expression for trace_at with the slot of a step, whose index is an integer expression.
func (r *Rules) addTraceTimeExpr(step bson.Raw, index any, now float64) bson.D {
	tag := op("$mod", bson.A{op("$add", bson.A{stepTagBase(step), index}), stepTagModulus})
	slot := bson.D{e("k", op("$toString", op("$mod", bson.A{index, r.traceRingSize()}))), e("v", op("$add", bson.A{packStepTime(now), tag}))}
	stored := cond(isSubdocumentExpr("$"+traceTimesField), "$"+traceTimesField, nil)
	return op("$mergeObjects", bson.A{stored, op("$arrayToObject", bson.A{bson.A{slot}})})
}

// TraceTimes returns the time at which each of the steps of doc was stored, or zero where that is unknown.
func TraceTimes(doc bson.Raw, steps []bson.Raw) []time.Time {
	if len(steps) == 0 {
		return nil
	}
	const ambiguous = -1
	positionByTag := make(map[int64]int, len(steps))
	for i, step := range steps {
		index, ok := rawbson.WholeNumber(step.Lookup("index"))
		if !ok {
			continue
		}
		tag := stepTag(step, index)
		if _, taken := positionByTag[tag]; taken {
			i = ambiguous
		}
		positionByTag[tag] = i
	}
	times := make([]time.Time, len(steps))
	ring, _ := doc.Lookup(traceTimesField).DocumentOK()
	for slot := range rawbson.Elements(ring) {
		packed, _ := slot.Value().Int64OK()
		millis := int64(uint64(packed) >> stepTagBits)
		if i, found := positionByTag[packed&(stepTagModulus-1)]; found && i != ambiguous && millis != 0 {
			times[i] = time.UnixMilli(millis).UTC()
		}
	}
	return times
}

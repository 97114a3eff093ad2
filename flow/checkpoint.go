package flow

import (
	"fmt"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/x/bsonx/bsoncore"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/rawbson"
	"github.com/execstore/mongostore/internal/runformat"
)

// The kinds of checkpoints.
const (
	kindResult    = "result"
	kindError     = "error"
	kindSignal    = "signal"
	kindTimeout   = "timeout"
	kindCancelled = "cancelled"
)

// generationID identifies a generation of a run, and so a set of checkpoints. Start and each ContinueAsNew begin a generation.
type generationID struct {
	generation bson.ObjectID
	run        string
}

// key returns the _id of the named checkpoint, or a bound for a range query. The server compares the fields in this order.
func (g generationID) key(name any) bson.D {
	return bson.D{{Key: "gen", Value: g.generation}, {Key: "run", Value: g.run}, {Key: "name", Value: name}}
}

// filter selects the generation's checkpoints. The redundant condition on _id.run lets a router query only one shard.
func (g generationID) filter() bson.D {
	names := bson.D{{Key: "$gte", Value: g.key("")}, {Key: "$lt", Value: g.key(bson.MaxKey{})}}
	return bson.D{{Key: "_id", Value: names}, {Key: "_id.run", Value: g.run}}
}

func (g generationID) filterByName(name any) bson.D {
	return bson.D{{Key: "_id", Value: g.key(name)}, {Key: "_id.run", Value: g.run}}
}

// generationOf returns the generation to which a checkpoint's document belongs.
func generationOf(doc bson.Raw) (g generationID, ok bool) {
	generation, hasGeneration := doc.Lookup("_id", "gen").ObjectIDOK()
	id, hasRun := doc.Lookup("_id", "run").StringValueOK()
	return generationID{generation, id}, hasGeneration && hasRun
}

// checkpoint is the immutable outcome of one call. docs/storage-format.md#the-checkpoint describes its document.
type checkpoint struct {
	name, kind, message string
	data                payload
	signal              int64  // the number of the signal that the call consumed
	streamAttempt       int64  // the Item.Attempt of the items that belong to this outcome; 0 if there are none
	mapName             string // of the innermost Map to which the call belongs, or empty
	begunItems          int    // of that Map
	attempts, seq       int
	at                  time.Time
	duration            time.Duration
}

// startedChild returns the run ID of a child, if cp records its successful start.
func (cp *checkpoint) startedChild() (id string, ok bool) {
	call := runformat.ParseCall(cp.name)
	return call.Name, call.Kind == runformat.ChildStartKind && cp.kind == kindResult
}

func (cp *checkpoint) marshal(g generationID) bson.Raw {
	start, doc := bsoncore.AppendDocumentStart(make([]byte, 0, 192+len(g.run)+len(cp.name)+cp.data.Size()))
	doc = rawbson.AppendDocument(doc, "_id", func(id []byte) []byte {
		id = bsoncore.AppendObjectIDElement(id, "gen", g.generation)
		return bsoncore.AppendStringElement(bsoncore.AppendStringElement(id, "run", g.run), "name", cp.name)
	})
	doc = bsoncore.AppendStringElement(doc, "kind", cp.kind)
	doc = appendPayload(doc, cp.data)
	if cp.streamAttempt != 0 {
		doc = bsoncore.AppendInt64Element(doc, "stream_attempt", cp.streamAttempt)
	}
	if cp.mapName != "" {
		doc = bsoncore.AppendInt64Element(bsoncore.AppendStringElement(doc, "map", cp.mapName), "begun", int64(cp.begunItems))
	}
	if cp.message != "" {
		doc = bsoncore.AppendStringElement(doc, "error", cp.message)
	}
	if cp.signal != 0 {
		doc = bsoncore.AppendInt64Element(doc, "signal", cp.signal)
	}
	doc = bsoncore.AppendInt64Element(doc, "attempts", int64(cp.attempts))
	doc = bsoncore.AppendDateTimeElement(doc, "at", cp.at.UnixMilli())
	doc = bsoncore.AppendInt64Element(doc, "seq", int64(cp.seq))
	return rawbson.EndDocument(bsoncore.AppendInt64Element(doc, "duration", int64(cp.duration)), start)
}

// appendPayload appends the field "data", unless p is zero.
func appendPayload(doc []byte, p payload) []byte {
	switch {
	case p.JSON != "":
		return bsoncore.AppendStringElement(doc, "data", p.JSON)
	case p.Binary != nil:
		return bsoncore.AppendBinaryElement(doc, "data", bson.TypeBinaryGeneric, p.Binary)
	}
	return doc
}

func parsePayload(data bson.RawValue) (p payload) {
	p.JSON, _ = data.StringValueOK()
	_, p.Binary, _ = data.BinaryOK()
	return p
}

// parseCheckpoint returns ErrDamaged for an unknown kind, because a guess could repeat or skip an effect.
func parseCheckpoint(g generationID, doc bson.Raw) (*checkpoint, error) {
	text := func(path ...string) string { s, _ := doc.Lookup(path...).StringValueOK(); return s }
	number := func(field string) int64 { n, _ := rawbson.WholeNumber(doc.Lookup(field)); return n }
	cp := &checkpoint{
		name: text("_id", "name"), kind: text("kind"), message: text("error"), data: parsePayload(doc.Lookup("data")),
		signal: number("signal"), attempts: int(number("attempts")), seq: int(number("seq")), duration: time.Duration(number("duration")),
	}
	cp.streamAttempt, cp.mapName, cp.begunItems = number("stream_attempt"), text("map"), int(number("begun"))
	at, _ := doc.Lookup("at").TimeOK()
	cp.at = at.UTC()
	switch cp.kind {
	case kindResult, kindError, kindSignal, kindTimeout, kindCancelled:
		return cp, nil
	}
	return nil, &mongostore.DamagedError{ExecutionID: g.run, Field: "checkpoint " + cp.name, Reason: fmt.Sprintf("has the unknown kind %q", cp.kind)}
}

package runlog

import (
	"bytes"
	"encoding/json"
	"fmt"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/x/bsonx/bsoncore"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// The kinds of checkpoints.
const (
	KindResult    = "result"
	KindError     = "error"
	KindSignal    = "signal"
	KindTimeout   = "timeout"
	KindCancelled = "cancelled"
	KindAction    = "action"
	KindKeep      = "keep"
)

// GenerationID identifies a generation of a run, and so a set of checkpoints. A run begins a new generation when it starts, and with each
// ContinueAsNew, rerun or rewind.
type GenerationID struct {
	Generation bson.ObjectID
	Run        string
}

// key returns the _id of the named checkpoint, or a bound for a range query. The server compares two _ids field by field, so the order of
// the fields must match the order in stored documents.
func (g GenerationID) key(name any) bson.D {
	return bson.D{{Key: "gen", Value: g.Generation}, {Key: "run", Value: g.Run}, {Key: "name", Value: name}}
}

// filter selects the generation's checkpoints. The redundant condition on _id.run lets a router query only one shard.
func (g GenerationID) filter() bson.D {
	names := bson.D{{Key: "$gte", Value: g.key("")}, {Key: "$lt", Value: g.key(bson.MaxKey{})}}
	return bson.D{{Key: "_id", Value: names}, {Key: "_id.run", Value: g.Run}}
}

func (g GenerationID) filterByName(name any) bson.D {
	return bson.D{{Key: "_id", Value: g.key(name)}, {Key: "_id.run", Value: g.Run}}
}

func (g GenerationID) filterByKind(kind runformat.CallKind) bson.D {
	lower, upper := kind.Bounds()
	names := bson.D{{Key: "$gte", Value: g.key(lower)}, {Key: "$lt", Value: g.key(upper)}}
	return bson.D{{Key: "_id", Value: names}, {Key: "_id.run", Value: g.Run}}
}

// generationOf returns the run and the generation in the _id of a checkpoint or a chunk. ok is false if the _id lacks either.
func generationOf(doc bson.Raw) (g GenerationID, ok bool) {
	generation, hasGeneration := doc.Lookup("_id", "gen").ObjectIDOK()
	id, hasRun := doc.Lookup("_id", "run").StringValueOK()
	return GenerationID{generation, id}, hasGeneration && hasRun
}

// Checkpoint is the immutable outcome of one call. Marshal has the stored names, and docs/storage-format.md#the-checkpoint describes the
// main fields.
//
// The library's own values in Data are JSON even with a custom codec: "attached" for the start of an attached child, the winner's name for
// a Select, the limit for a Map, the version for Version, the kept steps for Keep, and Unix milliseconds for Now. Read holds the decoded
// payload, encoded again. Seq orders a generation's checkpoints, and a rewind selects them by it. A child's result has no MapName.
type Checkpoint struct {
	Name, Kind, Message string
	Data                runformat.Payload
	Read                runformat.Payload // the part of a signal's Data that the run has read; zero if it is not checked
	Signal              int64             // the sequence number of the signal that the call consumed
	StreamAttempt       int64             // the Item.Attempt of the items that belong to this outcome; 0 if there are none
	Attempts, Seq       int
	At                  time.Time
	SentAt              time.Time // when Signal was sent; zero in older checkpoints
	Duration            time.Duration
	Role                runformat.StepRole // empty unless the call is a step
	Action              string             // for KindAction, the registered name
	Ticket              runformat.Ticket   // for KindAction, the ticket that was passed to Action.Do
	KeptSteps           []string           // for KindKeep, the decoded Data
	Resolved, Recovered bool               // as in flow.Checkpoint
	EarlierKey          string             // the idempotency key of a step that a rewind has copied from an earlier generation
	runformat.Origin
}

// StartedChild returns the run ID of a child, if cp records its successful start.
func (cp *Checkpoint) StartedChild() (id string, ok bool) {
	call := runformat.ParseCall(cp.Name)
	return call.Name, call.Kind == runformat.ChildStartKind && cp.Kind == KindResult
}

// Marshal returns the checkpoint's document.
func (cp *Checkpoint) Marshal(g GenerationID) bson.Raw {
	start, doc := bsoncore.AppendDocumentStart(make([]byte, 0, 208+len(g.Run)+len(cp.Name)+cp.Data.Size()))
	doc = rawbson.AppendDocument(doc, "_id", func(id []byte) []byte {
		id = bsoncore.AppendObjectIDElement(id, "gen", g.Generation)
		return bsoncore.AppendStringElement(bsoncore.AppendStringElement(id, "run", g.Run), "name", cp.Name)
	})
	doc = bsoncore.AppendStringElement(doc, "kind", cp.Kind)
	doc = appendPayload(doc, "data", cp.Data)
	doc = cp.appendRead(doc)
	doc = appendTicket(doc, cp.Ticket)
	if cp.StreamAttempt != 0 {
		doc = bsoncore.AppendInt64Element(doc, "stream_attempt", cp.StreamAttempt)
	}
	if cp.MapName != "" {
		doc = bsoncore.AppendInt64Element(bsoncore.AppendStringElement(doc, "map", cp.MapName), "begun", int64(cp.BegunItems))
	}
	for _, field := range [...][2]string{
		{"role", string(cp.Role)}, {"action", cp.Action}, {"branch", cp.Branch}, {"error", cp.Message}, {"key", cp.EarlierKey},
		{"item", cp.Item},
	} {
		name := field[0]
		text := field[1]
		if text != "" {
			doc = bsoncore.AppendStringElement(doc, name, text)
		}
	}
	if cp.Resolved {
		doc = bsoncore.AppendBooleanElement(doc, "resolved", true)
	}
	if cp.Recovered {
		doc = bsoncore.AppendBooleanElement(doc, "recovered", true)
	}
	if cp.Signal != 0 {
		doc = bsoncore.AppendInt64Element(doc, "signal", cp.Signal)
	}
	if !cp.SentAt.IsZero() {
		doc = bsoncore.AppendDateTimeElement(doc, "sent_at", cp.SentAt.UnixMilli())
	}
	doc = bsoncore.AppendInt64Element(doc, "attempts", int64(cp.Attempts))
	doc = bsoncore.AppendDateTimeElement(doc, "at", cp.At.UnixMilli())
	doc = bsoncore.AppendInt64Element(doc, "seq", int64(cp.Seq))
	return rawbson.EndDocument(bsoncore.AppendInt64Element(doc, "duration", int64(cp.Duration)), start)
}

// appendRead appends the field "read". If the run has read the whole payload, the field holds true instead of a second copy of Data.
func (cp *Checkpoint) appendRead(doc []byte) []byte {
	if cp.Read.Size() > 0 && cp.Read.JSON == cp.Data.JSON && bytes.Equal(cp.Read.Binary, cp.Data.Binary) {
		return bsoncore.AppendBooleanElement(doc, "read", true)
	}
	return appendPayload(doc, "read", cp.Read)
}

func parseRead(read bson.RawValue, data runformat.Payload) runformat.Payload {
	if isWhole, _ := read.BooleanOK(); isWhole {
		return data
	}
	return parsePayload(read)
}

// appendPayload appends the field, unless p is zero.
func appendPayload(doc []byte, field string, p runformat.Payload) []byte {
	switch {
	case p.JSON != "":
		return bsoncore.AppendStringElement(doc, field, p.JSON)
	case p.Binary != nil:
		return bsoncore.AppendBinaryElement(doc, field, bson.TypeBinaryGeneric, p.Binary)
	}
	return doc
}

func parsePayload(data bson.RawValue) (p runformat.Payload) {
	p.JSON, _ = data.StringValueOK()
	_, p.Binary, _ = data.BinaryOK()
	return p
}

// parseCheckpoint decodes a checkpoint's document. It returns ErrDamaged for an unknown kind, because a replay that guessed the call's
// outcome could repeat or skip an effect.
func parseCheckpoint(g GenerationID, doc bson.Raw) (*Checkpoint, error) {
	text := func(path ...string) string { s, _ := doc.Lookup(path...).StringValueOK(); return s }
	number := func(field string) int64 { n, _ := rawbson.WholeNumber(doc.Lookup(field)); return n }
	cp := &Checkpoint{
		Name: text("_id", "name"), Kind: text("kind"), Message: text("error"), Data: parsePayload(doc.Lookup("data")),
		Signal: number("signal"), Attempts: int(number("attempts")), Seq: int(number("seq")), Duration: time.Duration(number("duration")),
	}
	cp.StreamAttempt = number("stream_attempt")
	cp.MapName = text("map")
	cp.BegunItems = int(number("begun"))
	at, _ := doc.Lookup("at").TimeOK()
	cp.At = at.UTC()
	cp.Role = runformat.StepRole(text("role"))
	cp.Branch = text("branch")
	cp.Item = text("item")
	sentAt, _ := doc.Lookup("sent_at").TimeOK()
	cp.SentAt = sentAt.UTC()
	cp.EarlierKey = text("key")
	cp.Read = parseRead(doc.Lookup("read"), cp.Data)
	cp.Resolved, _ = doc.Lookup("resolved").BooleanOK()
	cp.Recovered, _ = doc.Lookup("recovered").BooleanOK()
	var reason string
	switch cp.Kind {
	case KindResult, KindError, KindSignal, KindTimeout, KindCancelled:
		return cp, nil
	case KindAction:
		cp.Action = text("action")
		cp.Ticket = parseTicket(doc)
		if !cp.IsMisnamedRecord() {
			return cp, nil
		}
		reason = "is the record of an action, but has another kind of name"
	case KindKeep:
		if json.Unmarshal([]byte(cp.Data.JSON), &cp.KeptSteps) == nil {
			return cp, nil
		}
		reason = "has no list of steps"
	default:
		reason = fmt.Sprintf("has the unknown kind %q", cp.Kind)
	}
	return nil, &mongostore.DamagedError{ExecutionID: g.Run, Field: "checkpoint " + cp.Name, Reason: reason}
}

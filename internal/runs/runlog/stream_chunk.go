package runlog

import (
	"fmt"
	"math"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/x/bsonx/bsoncore"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// logID identifies a run's log by the generation that created it. The log's chunks are stored among the checkpoints, and the name of a
// chunk is the position of its first item. Numbers sort before strings, so no query for the checkpoints of a generation returns a chunk.
// Sharing the collection spares streams a privilege, an index and a shard key of their own.
type logID GenerationID

func (l logID) owner() GenerationID { return GenerationID(l) }

// between is a condition on _id for the chunks that begin at the positions from first to last.
func (l logID) between(first, last int64) bson.D {
	return bson.D{{Key: "$gte", Value: l.owner().key(first)}, {Key: "$lte", Value: l.owner().key(last)}}
}

func (l logID) filterBetween(first, last int64) bson.D {
	return bson.D{{Key: "_id", Value: l.between(first, last)}, {Key: "_id.run", Value: l.Run}}
}

func (l logID) filterAll() bson.D { return l.filterBetween(0, math.MaxInt64) }

// chunk is an immutable document with consecutive items of a log.
type chunk struct {
	log        logID
	first      int64
	nonce      bson.ObjectID // distinguishes the chunks that different writers try to insert at one position
	generation bson.ObjectID // the generation of the run that wrote the chunk
	reruns     int64         // the run's Stream.Reruns when the chunk was written
	at         time.Time
	items      []Item
}

// Item is an element of a log, as described at flow.Item.
type Item struct {
	Position int64 // derived from the chunk; not stored
	Step     string
	Attempt  int64
	Discard  bool
	Data     runformat.Payload
}

func (c *chunk) last() int64 { return c.first + int64(len(c.items)) - 1 }

func (c *chunk) add(item Item) {
	item.Position = c.last() + 1
	c.items = append(c.items, item)
}

func (c *chunk) marshal() bson.Raw {
	start, doc := bsoncore.AppendDocumentStart(nil)
	doc = rawbson.AppendDocument(doc, "_id", func(id []byte) []byte {
		id = bsoncore.AppendObjectIDElement(id, "gen", c.log.Generation)
		return bsoncore.AppendInt64Element(bsoncore.AppendStringElement(id, "run", c.log.Run), "name", c.first)
	})
	doc = bsoncore.AppendObjectIDElement(doc, "nonce", c.nonce)
	doc = bsoncore.AppendObjectIDElement(doc, "generation", c.generation)
	if c.reruns != 0 {
		doc = bsoncore.AppendInt64Element(doc, "reruns", c.reruns)
	}
	doc = bsoncore.AppendDateTimeElement(doc, "at", c.at.UnixMilli())
	doc = rawbson.AppendArray(doc, "items", func(items []byte) []byte {
		for i, item := range c.items {
			items = rawbson.AppendDocument(items, rawbson.ArrayKey(i), item.appendFields)
		}
		return items
	})
	return rawbson.EndDocument(doc, start)
}

func (i Item) appendFields(doc []byte) []byte {
	doc = bsoncore.AppendInt64Element(bsoncore.AppendStringElement(doc, "step", i.Step), "attempt", i.Attempt)
	if i.Discard {
		return bsoncore.AppendBooleanElement(doc, "discard", true)
	}
	return appendPayload(doc, "data", i.Data)
}

// chunkPosition returns the position of the first item in a chunk's document. ok is false if doc is not a chunk.
func chunkPosition(doc bson.Raw) (first int64, ok bool) {
	return rawbson.WholeNumber(doc.Lookup("_id", "name"))
}

// parseChunk decodes a chunk's document. It returns ErrDamaged if the document has no items, because the position of the next chunk cannot
// be computed without their number.
func parseChunk(log logID, doc bson.Raw) (*chunk, error) {
	c := &chunk{log: log}
	c.first, _ = chunkPosition(doc)
	c.nonce, _ = doc.Lookup("nonce").ObjectIDOK()
	c.generation, _ = doc.Lookup("generation").ObjectIDOK()
	c.reruns, _ = rawbson.WholeNumber(doc.Lookup("reruns"))
	for _, value := range rawbson.ArrayValues(doc.Lookup("items")) {
		item := Item{Step: rawbson.String(rawbson.Field(value, "step"))}
		item.Attempt, _ = rawbson.WholeNumber(rawbson.Field(value, "attempt"))
		item.Discard, _ = rawbson.Field(value, "discard").BooleanOK()
		item.Data = parsePayload(rawbson.Field(value, "data"))
		c.add(item)
	}
	if len(c.items) == 0 {
		return nil, &mongostore.DamagedError{ExecutionID: log.Run, Field: fmt.Sprint("stream chunk ", c.first), Reason: "has no items"}
	}
	return c, nil
}

// ChunksUpTo returns the filter for the chunks of a run's log that begin at or before a position.
func ChunksUpTo(id string, origin bson.ObjectID, last int64) bson.D {
	return logID{origin, id}.filterBetween(0, last)
}

// ItemsOf returns the items in a chunk's document. It returns none if the chunk is damaged, or precedes the stream's latest Rerun.
func ItemsOf(doc bson.Raw, stream runformat.Stream) []Item {
	if c, err := parseChunk(logID{}, doc); err == nil && c.reruns >= stream.Reruns {
		return c.items
	}
	return nil
}

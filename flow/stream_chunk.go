package flow

import (
	"fmt"
	"math"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/x/bsonx/bsoncore"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/rawbson"
)

// logID identifies a run's log. Its chunks are stored among the checkpoints, with their first position as the name. Numbers
// sort before strings, so no query for the checkpoints of a generation includes them.
type logID generationID

func (l logID) owner() generationID { return generationID(l) }

// between is a condition on _id for the chunks that begin at the positions from first to last.
func (l logID) between(first, last int64) bson.D {
	return bson.D{{Key: "$gte", Value: l.owner().key(first)}, {Key: "$lte", Value: l.owner().key(last)}}
}

func (l logID) filterBetween(first, last int64) bson.D {
	return bson.D{{Key: "_id", Value: l.between(first, last)}, {Key: "_id.run", Value: l.run}}
}

// filter selects all chunks.
func (l logID) filter() bson.D { return l.filterBetween(0, math.MaxInt64) }

// chunk is an immutable document with consecutive items of a log.
type chunk struct {
	log        logID
	first      int64
	nonce      bson.ObjectID // distinguishes the chunks that different writers try to insert at one position
	generation bson.ObjectID // of the writer
	reruns     int64         // the writer's Stream.Reruns
	at         time.Time
	items      []storedItem
}

// storedItem is an element of a log, as described at flow.Item.
type storedItem struct {
	position int64 // derived from the chunk; not stored
	step     string
	attempt  int64
	discard  bool
	data     payload
}

func (c *chunk) last() int64 { return c.first + int64(len(c.items)) - 1 }

func (c *chunk) add(item storedItem) {
	item.position = c.last() + 1
	c.items = append(c.items, item)
}

func (c *chunk) marshal() bson.Raw {
	start, doc := bsoncore.AppendDocumentStart(nil)
	doc = rawbson.AppendDocument(doc, "_id", func(id []byte) []byte {
		id = bsoncore.AppendObjectIDElement(id, "gen", c.log.generation)
		return bsoncore.AppendInt64Element(bsoncore.AppendStringElement(id, "run", c.log.run), "name", c.first)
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

func (i storedItem) appendFields(doc []byte) []byte {
	doc = bsoncore.AppendInt64Element(bsoncore.AppendStringElement(doc, "step", i.step), "attempt", i.attempt)
	if i.discard {
		return bsoncore.AppendBooleanElement(doc, "discard", true)
	}
	return appendPayload(doc, i.data)
}

// chunkPosition returns the first position of a chunk's document. ok is false for a checkpoint.
func chunkPosition(doc bson.Raw) (first int64, ok bool) {
	return rawbson.WholeNumber(doc.Lookup("_id", "name"))
}

// parseChunk returns ErrDamaged unless the document has items, because the positions that follow depend on their number.
func parseChunk(log logID, doc bson.Raw) (*chunk, error) {
	c := &chunk{log: log}
	c.first, _ = chunkPosition(doc)
	c.nonce, _ = doc.Lookup("nonce").ObjectIDOK()
	c.generation, _ = doc.Lookup("generation").ObjectIDOK()
	c.reruns, _ = rawbson.WholeNumber(doc.Lookup("reruns"))
	items, _ := doc.Lookup("items").ArrayOK()
	values, _ := items.Values()
	for _, value := range values {
		item := storedItem{step: rawbson.String(rawbson.Field(value, "step"))}
		item.attempt, _ = rawbson.WholeNumber(rawbson.Field(value, "attempt"))
		item.discard, _ = rawbson.Field(value, "discard").BooleanOK()
		item.data = parsePayload(rawbson.Field(value, "data"))
		c.add(item)
	}
	if len(c.items) == 0 {
		return nil, &mongostore.DamagedError{ExecutionID: log.run, Field: fmt.Sprint("stream chunk ", c.first), Reason: "has no items"}
	}
	return c, nil
}

func parseChunks(log logID, docs []bson.Raw) (chunks []*chunk, err error) {
	chunks = make([]*chunk, len(docs))
	for i, doc := range docs {
		if chunks[i], err = parseChunk(log, doc); err != nil {
			return nil, err
		}
	}
	return chunks, nil
}

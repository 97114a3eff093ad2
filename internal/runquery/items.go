package runquery

import (
	"context"
	"fmt"
	"math"
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/document"
	"github.com/execstore/mongostore/internal/mongox"
	"github.com/execstore/mongostore/internal/rawbson"
	"github.com/execstore/mongostore/internal/runformat"
)

// Item is an item of a run's stream, as in flow.Item.
type Item struct {
	Position, Attempt int64
	Step              string
	Discard           bool
	JSON              []byte // empty if Discard is set, or if a custom codec has encoded the value
}

const (
	chunksPerQuery = 50
	maxReadChunks  = 1000
	maxItemsBytes  = 1 << 20
)

// LatestItems returns up to limit items from the end of a run's stream, oldest first. It returns fewer once it has read about 1 MiB
// or 1,000 chunks, or at a damaged chunk. Unlike flow.Engine.Describe, it reads no checkpoints. The format is that of
// flow/stream_chunk.go.
func (q *Queue) LatestItems(ctx context.Context, id, status string, stream runformat.Stream, limit int) (items []Item, _ error) {
	last := int64(math.MaxInt64)
	if status == runformat.Done || status == runformat.Cancelled { // later chunks come from a former lease holder
		last = stream.End
	}
	for chunks, size, more := 0, 0, !stream.Origin.IsZero(); more && len(items) < limit && chunks < maxReadChunks && size < maxItemsBytes; {
		docs, err := q.findChunks(ctx, id, stream.Origin, last)
		if err != nil {
			return nil, fmt.Errorf("flow: read a stream: %w", err)
		}
		more = len(docs) == chunksPerQuery
		for _, doc := range docs {
			found := decodeChunk(doc)
			if reruns, _ := rawbson.WholeNumber(doc.Lookup("reruns")); reruns < stream.Reruns || len(found) == 0 || size >= maxItemsBytes {
				more = false
				break
			}
			last, chunks, size = found[0].Position-1, chunks+1, size+len(doc)
			slices.Reverse(found)
			items = append(items, found...)
		}
	}
	items = items[:min(len(items), limit)]
	slices.Reverse(items)
	return items, nil
}

// findChunks returns the latest chunks that begin at or before a position, latest first.
func (q *Queue) findChunks(ctx context.Context, id string, origin bson.ObjectID, last int64) ([]bson.Raw, error) {
	ctx, cancel := q.support.WithOpTimeout(mongox.WithoutSession(ctx))
	defer cancel()
	key := func(position int64) bson.D {
		return bson.D{{Key: "gen", Value: origin}, {Key: "run", Value: id}, {Key: "name", Value: position}}
	}
	filter := bson.D{{Key: "_id", Value: bson.D{{Key: "$gte", Value: key(0)}, {Key: "$lte", Value: key(last)}}}, {Key: "_id.run", Value: id}}
	opts := options.Find().SetHint(document.OnlyID).SetSort(rawbson.Op("_id", -1)).SetLimit(chunksPerQuery)
	cursor, err := q.support.Checkpoints().Find(ctx, filter, opts)
	if err != nil {
		return nil, err
	}
	return rawbson.ReadAll(ctx, cursor)
}

func decodeChunk(doc bson.Raw) (items []Item) {
	first, _ := rawbson.WholeNumber(doc.Lookup("_id", "name"))
	array, _ := doc.Lookup("items").ArrayOK()
	values, _ := array.Values()
	for i, value := range values {
		item := Item{Position: first + int64(i), Step: rawbson.String(rawbson.Field(value, "step"))}
		item.Attempt, _ = rawbson.WholeNumber(rawbson.Field(value, "attempt"))
		item.Discard, _ = rawbson.Field(value, "discard").BooleanOK()
		item.JSON = []byte(rawbson.String(rawbson.Field(value, "data")))
		items = append(items, item)
	}
	return items
}

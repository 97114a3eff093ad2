package runquery

import (
	"context"
	"fmt"
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/runs/runlog"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

const (
	chunksPerQuery = 50
	maxReadChunks  = 1000
	maxItemsBytes  = 1 << 20
)

// LatestItems returns up to limit items from the end of a run's stream, oldest first. The items are stored in documents called chunks.
// LatestItems stops early after about 1 MiB or 1,000 chunks, or at a damaged chunk. Unlike flow.Engine.Describe, it reads no checkpoints.
func (q *Queue) LatestItems(ctx context.Context, id, status string, stream runformat.Stream, limit int) (items []runlog.Item, _ error) {
	last := stream.MaxPosition(status)
	chunks := 0
	size := 0
	for more := stream.Exists(); more && len(items) < limit && chunks < maxReadChunks && size < maxItemsBytes; {
		docs, err := q.findLatestChunks(ctx, id, stream.Origin, last)
		if err != nil {
			return nil, fmt.Errorf("flow: read a stream: %w", err)
		}
		more = len(docs) == chunksPerQuery
		for _, doc := range docs {
			found := runlog.ItemsOf(doc, stream)
			if len(found) == 0 || size >= maxItemsBytes {
				more = false
				break
			}
			last = found[0].Position - 1
			chunks++
			size += len(doc)
			slices.Reverse(found)
			items = append(items, found...)
		}
	}
	items = items[:min(len(items), limit)]
	slices.Reverse(items)
	return items, nil
}

// findLatestChunks returns up to chunksPerQuery chunks of a run's stream that begin at or before the position last, latest first.
func (q *Queue) findLatestChunks(ctx context.Context, id string, origin bson.ObjectID, last int64) ([]bson.Raw, error) {
	ctx, cancel := q.storeInternals.WithOpTimeout(mongox.WithoutSession(ctx))
	defer cancel()
	opts := options.Find().SetHint(document.OnlyID).SetSort(rawbson.Op("_id", -1)).SetLimit(chunksPerQuery)
	return rawbson.FindAll(ctx, q.storeInternals.Checkpoints().Collection, runlog.ChunksUpTo(id, origin, last), opts)
}

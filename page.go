package mongostore

import (
	"context"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/document"
	"github.com/execstore/mongostore/internal/rawbson"
)

// findPage reads the first results of a query with a limit: as many as fit into one reply of 16 MiB. That
// bounds the memory and the time of a scan, however large the documents are. If more is true, the page is
// not empty and the query may have further results.
func (s *Store) findPage(ctx context.Context, q document.Query) (page []bson.Raw, more bool, err error) {
	ctx, cancel := s.bounded(ctx)
	defer cancel()
	opts := options.Find().SetProjection(q.Fields).SetSort(q.Sort).SetLimit(int64(q.Limit)).SetBatchSize(rawbson.OneBatch)
	cursor, err := s.executions.Find(ctx, q.Filter, opts)
	if err != nil {
		return nil, false, err
	}
	page, truncated, err := rawbson.FirstBatch(ctx, cursor)
	return page, truncated || len(page) == q.Limit, err
}

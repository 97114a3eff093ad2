// Package runquery holds the queries on the runs of a queue, and the rules for retrying, resuming and repairing a run. Package flow, the
// web monitor and the mongostore CLI share it so that they agree. Unless stated otherwise, a query reads a bounded number of documents,
// outside any transaction in ctx.
package runquery

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/indexes"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// Queue reads the runs of one queue. It is safe for concurrent use.
type Queue struct {
	store          *admin.Executions
	storeInternals admin.FlowSupport
}

// Open returns the Queue for a store, without network I/O. store must be the result of flow.Engine.Store.
func Open(store *mongostore.Store) *Queue {
	return &Queue{admin.ForStore(store), admin.FlowSupportOf(store)}
}

// CreateIndexes builds the indexes that the queries on runs need. It returns the same errors as mongostore.Store.Setup.
func (q *Queue) CreateIndexes(ctx context.Context) error {
	runs := q.storeInternals.Executions()
	return q.storeInternals.WrapSetupError(runs, indexes.Create(ctx, q.storeInternals.WithOpTimeout, runs.Collection, indexes.Runs))
}

// IsEmpty reports whether the queue has no runs. It returns false if the query fails. On an empty queue, CreateIndexes finishes at once. On
// any other, an index build waits for every voting member of the replica set, and so hangs while one member is down.
func (q *Queue) IsEmpty(ctx context.Context) bool {
	ctx, cancel := q.storeInternals.WithOpTimeout(ctx)
	defer cancel()
	n, err := q.storeInternals.Executions().EstimatedDocumentCount(ctx)
	return err == nil && n == 0
}

// LacksIndexes reports whether any of indexes.RunLists is missing or still being built. It tries a query with each index, so the database
// user needs only the privilege "find".
func (q *Queue) LacksIndexes(ctx context.Context) (bool, error) {
	for _, index := range indexes.RunLists {
		filter := rawbson.Op(index.Keys[0].Key, "")
		partial := index.PartialFilter()
		if partial != nil { // without this condition, the server may scan the whole index
			filter = rawbson.Op("$and", bson.A{filter, partial})
		}
		switch _, err := q.findRuns(ctx, document.Query{Filter: filter, Fields: document.OnlyID, Hint: index.Keys, Limit: 1}); {
		case errors.Is(err, errIndexMissing):
			return true, nil
		case err != nil:
			return false, err
		}
	}
	return false, nil
}

var errIndexMissing = errors.New("the index does not exist")

// findRuns queries the collection of runs. If the hinted index is missing, it returns errIndexMissing instead of scanning all runs.
func (q *Queue) findRuns(ctx context.Context, query document.Query) ([]bson.Raw, error) {
	ctx, cancel := q.storeInternals.WithOpTimeout(mongox.WithoutSession(ctx))
	defer cancel()
	opts := options.Find().SetProjection(query.Fields).SetSort(query.Sort).SetHint(query.Hint).SetBatchSize(rawbson.MaxBatchSize)
	if query.Limit > 0 {
		opts.SetLimit(int64(query.Limit))
	}
	if query.Skip > 0 {
		opts.SetSkip(int64(query.Skip))
	}
	cursor, err := q.storeInternals.Executions().Find(ctx, query.Filter, opts)
	if query.Hint != nil && mongox.HasCode(err, mongox.CodeBadValue) {
		return nil, errIndexMissing
	}
	return q.readAll(ctx, cursor, err)
}

// findRunsEvenWithoutIndex is like findRuns, but repeats the query without the hint if the hinted index is missing. That happens if runs
// are stored before the first call of Setup.
func (q *Queue) findRunsEvenWithoutIndex(ctx context.Context, query document.Query) ([]bson.Raw, error) {
	docs, err := q.findRuns(ctx, query)
	if errors.Is(err, errIndexMissing) {
		query.Hint = nil
		return q.findRuns(ctx, query)
	}
	return docs, err
}

func (q *Queue) aggregateRuns(ctx context.Context, stages ...bson.D) ([]bson.Raw, error) {
	ctx, cancel := q.storeInternals.WithOpTimeout(mongox.WithoutSession(ctx))
	defer cancel()
	cursor, err := q.storeInternals.Executions().Aggregate(ctx, stages, options.Aggregate().SetBatchSize(rawbson.MaxBatchSize))
	return q.readAll(ctx, cursor, err)
}

func (q *Queue) readAll(ctx context.Context, cursor *mongo.Cursor, err error) (docs []bson.Raw, _ error) {
	if err == nil {
		docs, err = rawbson.ReadAll(ctx, cursor)
	}
	if err != nil {
		return nil, fmt.Errorf("flow: read %s: %w", q.storeInternals.Executions().Name(), err)
	}
	return docs, nil
}

// countRuns returns the number of runs that match filter, but stops counting at limit.
func (q *Queue) countRuns(ctx context.Context, filter bson.D, limit int) (int, error) {
	docs, err := q.aggregateRuns(ctx, rawbson.Op("$match", filter), rawbson.Op("$limit", limit), rawbson.Op("$count", "n"))
	if len(docs) == 0 {
		return 0, err
	}
	n, _ := rawbson.WholeNumber(docs[0].Lookup("n"))
	return int(n), nil
}

// distinctDefinitionIDs returns the sorted workflow names of all runs, including schedules. It reads one index key for each name.
func (q *Queue) distinctDefinitionIDs(ctx context.Context) (names []string, err error) {
	// The names are sorted in Go. With a $sort stage, each shard would send one index key per run instead of one per name.
	docs, err := q.aggregateRuns(ctx, rawbson.Op("$group", rawbson.Op("_id", "$definition_id")))
	for _, doc := range docs {
		if name := rawbson.String(doc.Lookup("_id")); name != "" {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	return names, err
}

// Workflows returns the sorted names of the workflows that have a stored run.
func (q *Queue) Workflows(ctx context.Context) ([]string, error) {
	names, err := q.distinctDefinitionIDs(ctx)
	if err != nil {
		return nil, err
	}
	schedules, err := q.findSchedules(ctx, names)
	for _, s := range schedules {
		names = slices.DeleteFunc(names, func(name string) bool { return name == s.ID })
	}
	return names, err
}

// Count counts the runs of a workflow that have one of the statuses, up to limit. It reads only index keys.
func (q *Queue) Count(ctx context.Context, workflow string, statuses []string, limit int) (int, error) {
	return q.countRuns(ctx, bson.D{{Key: "definition_id", Value: workflow}, {Key: "status", Value: rawbson.Op("$in", statuses)}}, limit)
}

// Statuses lists every status of a run. Do not modify the slice.
var Statuses = []string{runformat.Running, runformat.Waiting, runformat.Retrying, runformat.Done, runformat.Failed, runformat.Cancelled}

func decodeTime(v bson.RawValue) time.Time {
	if seconds, ok := document.ReadSeconds(v); ok {
		return document.Time(seconds)
	}
	return time.Time{}
}

package rawbson

import (
	"context"
	"iter"
	"math"
	"slices"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
)

// MaxBatchSize is a batch size that makes the server return all results, up to 16 MiB, in its first reply.
// With the default size, the server leaves a cursor open after 101 documents. That cursor leaks if the call
// is cancelled before the reply arrives.
const MaxBatchSize = math.MaxInt32

// ReadAll returns a cursor's documents without decoding them, and closes the cursor. It is cheaper than the
// driver's Cursor.All, which allocates a decoder with a 4 KiB buffer for each document.
func ReadAll(ctx context.Context, cur *mongo.Cursor) ([]bson.Raw, error) {
	defer closeCursor(ctx, cur)
	docs := make([]bson.Raw, 0, cur.RemainingBatchLength())
	for cur.Next(ctx) {
		docs = append(docs, slices.Clone(cur.Current))
	}
	return docs, cur.Err()
}

// timeoutFunc limits the duration of one command.
type timeoutFunc = func(context.Context) (context.Context, context.CancelFunc)

// ReadAllWithTimeouts is like ReadAll, but gives each getMore command its own timeout.
func ReadAllWithTimeouts(ctx context.Context, cur *mongo.Cursor, withTimeout timeoutFunc) ([]bson.Raw, error) {
	all := make([]bson.Raw, 0, cur.RemainingBatchLength())
	for docs, err := range Batches(ctx, cur, withTimeout) {
		if err != nil {
			return all, err
		}
		all = append(all, docs...)
	}
	return all, nil
}

// Batches yields the documents of each reply of the server, and closes the cursor. Each getMore command has its own timeout.
func Batches(ctx context.Context, cur *mongo.Cursor, withTimeout timeoutFunc) iter.Seq2[[]bson.Raw, error] {
	next := func() bool {
		if cur.RemainingBatchLength() > 0 || cur.ID() == 0 { // no command is needed
			return cur.Next(ctx)
		}
		ctx, cancel := withTimeout(ctx)
		defer cancel()
		return cur.Next(ctx)
	}
	return func(yield func([]bson.Raw, error) bool) {
		defer closeCursor(ctx, cur)
		var docs []bson.Raw
		for next() {
			docs = append(docs, slices.Clone(cur.Current))
			if cur.RemainingBatchLength() > 0 {
				continue
			}
			if !yield(docs, nil) {
				return
			}
			docs = nil
		}
		if cur.Err() != nil {
			yield(nil, cur.Err())
		}
	}
}

// FirstBatch returns the first non-empty batch of a cursor, and closes the cursor. truncated is true if the
// server may have had more documents.
func FirstBatch(ctx context.Context, cur *mongo.Cursor) (docs []bson.Raw, truncated bool, err error) {
	defer closeCursor(ctx, cur)
	for cur.Next(ctx) {
		docs = append(docs, slices.Clone(cur.Current))
		if cur.RemainingBatchLength() == 0 {
			return docs, cur.ID() != 0, nil
		}
	}
	return nil, false, cur.Err()
}

// closeCursor closes a cursor even if ctx is done. It waits at most a second, in case the server is
// unresponsive.
func closeCursor(ctx context.Context, cur *mongo.Cursor) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), time.Second)
	defer cancel()
	// Ignore Close's error: the caller already has its documents, or returns the earlier iteration error.
	_ = cur.Close(ctx)
}

// FindAll sends a query, and returns its documents as ReadAll does.
func FindAll(ctx context.Context, coll *mongo.Collection, filter any, opts ...options.Lister[options.FindOptions]) ([]bson.Raw, error) {
	cursor, err := coll.Find(ctx, filter, opts...)
	if err != nil {
		return nil, err
	}
	return ReadAll(ctx, cursor)
}

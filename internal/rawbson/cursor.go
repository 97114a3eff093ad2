package rawbson

import (
	"context"
	"math"
	"slices"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
)

// Package rawdocs reads cursors without decoding what they hold.

// OneBatch is the batch size by which the first reply has all that was found, up to 16 MiB. Else the
// server opens a cursor after 101 documents, and keeps it if the call is cancelled before that reply.
const OneBatch = math.MaxInt32

// ReadAll gives the documents of a cursor and closes it. The driver's own All makes a decoder
// with a buffer of 4 KiB for each document.
func ReadAll(ctx context.Context, cur *mongo.Cursor) ([]bson.Raw, error) {
	defer closeCursor(ctx, cur)
	docs := make([]bson.Raw, 0, cur.RemainingBatchLength())
	for cur.Next(ctx) {
		docs = append(docs, slices.Clone(cur.Current))
	}
	return docs, cur.Err()
}

// FirstBatch returns the documents of a cursor's first batch that has any, and closes the cursor.
// truncated reports that the server may have had more.
func FirstBatch(ctx context.Context, cur *mongo.Cursor) (docs []bson.Raw, truncated bool, err error) {
	defer closeCursor(ctx, cur)
	for cur.Next(ctx) {
		if docs = append(docs, slices.Clone(cur.Current)); cur.RemainingBatchLength() == 0 {
			return docs, cur.ID() != 0, nil
		}
	}
	return nil, false, cur.Err()
}

// closeCursor closes a cursor also after ctx has ended, and waits a second for that: the server may be silent.
func closeCursor(ctx context.Context, cur *mongo.Cursor) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), time.Second)
	defer cancel()
	_ = cur.Close(ctx) // it has ended, or its error is told
}

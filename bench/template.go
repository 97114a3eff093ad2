package main

import (
	"bytes"
	"context"
	"encoding/binary"
	"math"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/bench/internal/harness"
	"github.com/execstore/mongostore/bench/internal/sample"
)

// template is a document that the library wrote. Collections are filled with copies of it, so fixtures
// always have the library's format.
type template struct {
	document bson.Raw
	id       string
}

// newTemplate creates an execution and removes its document from the collection.
func newTemplate(ctx context.Context, db *mongo.Database, store library, shape sample.Shape) (template, error) {
	id := sample.NewID()
	if err := store.Create(ctx, id, shape); err != nil {
		return template{}, err
	}
	document, err := executionsOf(db).FindOneAndDelete(ctx, bson.M{"_id": id}).Raw()
	return template{document, id}, err
}

// withID returns a copy of the document with another ID of the same length.
func (m template) withID(id string) bson.Raw {
	return bytes.ReplaceAll(m.document, []byte(m.id), []byte(id))
}

// withEarlierDueTime returns a copy with a new ID that became due the given number of milliseconds earlier.
func (m template) withEarlierDueTime(milliseconds int) bson.Raw {
	due := m.document.Lookup("due_at")
	earlier := binary.LittleEndian.AppendUint64(nil, math.Float64bits(due.Double()-float64(milliseconds)/1000))
	return bytes.ReplaceAll(m.withID(sample.NewID()), due.Value, earlier)
}

var unordered = options.InsertMany().SetOrdered(false)

// insertAll inserts n documents in large batches.
func insertAll(ctx context.Context, coll *mongo.Collection, n int, document func(k int) any) error {
	const (
		batchSize = 2000
		callers   = 2
	)
	return harness.RunConcurrently(ctx, callers, (n+batchSize-1)/batchSize, func(ctx context.Context, _, batch int) error {
		var documents []any
		for k := batch * batchSize; k < min((batch+1)*batchSize, n); k++ {
			documents = append(documents, document(k))
		}
		_, err := coll.InsertMany(ctx, documents, unordered)
		return err
	})
}

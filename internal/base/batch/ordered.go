package batch

import (
	"context"
	"errors"
	"slices"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/base/mongox"
)

// OrderedInserts is a Sender whose request is a series of documents. The server inserts a document only after it has inserted
// the earlier ones of that series. After an error, any prefix of the series may be stored. It must be harmless if a series
// reaches the server twice.
type OrderedInserts struct{ Coll *mongox.DurableCollection }

// SendOne implements Sender.
func (s OrderedInserts) SendOne(ctx context.Context, series []bson.Raw) (struct{}, error) {
	return struct{}{}, s.Coll.InsertOrdered(ctx, series)
}

// SendBatch implements Sender.
func (s OrderedInserts) SendBatch(ctx context.Context, requests [][]bson.Raw, _ time.Duration) []Result[struct{}] {
	return splitOrderedReply(requests, s.Coll.InsertOrdered(ctx, slices.Concat(requests...)))
}

// Probe implements Sender.
func (s OrderedInserts) Probe(ctx context.Context, series []bson.Raw) error {
	if err := s.Coll.InsertOrdered(ctx, series); !mongo.IsDuplicateKeyError(err) {
		return err
	}
	return nil
}

// splitOrderedReply turns the error of an ordered insert into one Result per series. The server stops at the first
// document that it rejects, so the series after that one must be sent again.
func splitOrderedReply(requests [][]bson.Raw, err error) []Result[struct{}] {
	var failed mongo.BulkWriteException
	if mongox.IsOutcomeUnknown(err) || !errors.As(err, &failed) || len(failed.WriteErrors) == 0 {
		return slices.Repeat([]Result[struct{}]{{Err: mongox.WithoutRejectedWrites(err), SendAlone: mongox.IsNotSent(err)}}, len(requests))
	}
	results := make([]Result[struct{}], len(requests))
	rejected := failed.WriteErrors[0].Index
	first := 0
	for i, series := range requests {
		switch {
		case rejected < first:
			results[i].SendAlone = true
		case rejected < first+len(series):
			results[i].Err = err
		}
		first += len(series)
	}
	return results
}

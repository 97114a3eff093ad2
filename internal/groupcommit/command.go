package groupcommit

import (
	"context"
	"errors"
	"slices"

	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
	"go.mongodb.org/mongo-driver/v2/x/bsonx/bsoncore"

	"github.com/execstore/mongostore/internal/mongox"
	"github.com/execstore/mongostore/internal/rawbson"
)

// Result is the outcome of one update in a batch.
type Result struct {
	Matched  bool
	Rejected bool  // the caller must resend the update unbatched to get the server's error
	Err      error // set if the outcome of the batch is unknown
}

// sendBatch sends the updates as one bulk write, passes each caller its result, and releases s.
func (g *Group) sendBatch(batch []*queuedUpdate, s inFlightSlot) {
	models := make([]mongo.WriteModel, len(batch))
	for i, req := range batch {
		models[i] = req.writeModel()
	}
	ctx, cancel := g.WithTimeout(context.WithoutCancel(batch[0].ctx))
	defer cancel()
	res, err := g.Coll.BulkWrite(ctx, models, options.BulkWrite().SetOrdered(false))
	for i, got := range splitBulkResult(len(batch), res, err) {
		batch[i].resultCh <- got
	}
	g.releaseSlot(s)
	g.mu.Lock()
	defer g.mu.Unlock()
	g.markUpdatesDone(len(batch))
}

// writeModel returns the update as an upsert whose insert always fails, because it sets an _id that differs
// from the filter's. A bulk write reports only how many updates matched, so the insert errors are needed to
// identify the updates that matched no document.
func (req *queuedUpdate) writeModel() mongo.WriteModel {
	start, update := bsoncore.AppendDocumentStart(make([]byte, 0, len(req.update)+32))
	update = append(update, req.update[4:len(req.update)-1]...)
	update = rawbson.AppendDocument(update, "$setOnInsert", func(dst []byte) []byte {
		return bsoncore.AppendStringElement(dst, "_id", "")
	})
	return mongo.NewUpdateOneModel().SetFilter(req.filter).SetUpdate(rawbson.EndDocument(update, start)).SetUpsert(true)
}

// splitBulkResult derives the result of each of n updates from a bulk write's reply. An update matched no
// document if its insert failed, or if a server that only emulates MongoDB performed the insert.
func splitBulkResult(n int, res *mongo.BulkWriteResult, err error) []Result {
	results := slices.Repeat([]Result{{Matched: true}}, n)
	var failed mongo.BulkWriteException
	switch {
	case err == nil:
	case mongox.IsOutcomeUnknown(err):
		return slices.Repeat([]Result{{Err: err}}, n)
	case !errors.As(err, &failed):
		return slices.Repeat([]Result{{Rejected: true}}, n)
	}
	if res != nil {
		for i := range res.UpsertedIDs {
			results[i] = Result{Rejected: true}
		}
	}
	for _, e := range failed.WriteErrors {
		results[e.Index] = Result{Rejected: e.Code != mongox.CodeImmutableField}
	}
	return results
}

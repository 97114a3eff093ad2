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
	Rejected bool  // the server rejected the update; resend it alone to get the exact error
	Err      error // set if the outcome of the batch is unknown
}

// sendBatch sends the updates as one bulk write and passes each caller its result.
func (g *Group) sendBatch(batch []*queuedUpdate, slot inFlightSlot) {
	models := make([]mongo.WriteModel, len(batch))
	for i, req := range batch {
		models[i] = req.toBulkWriteModel()
	}
	ctx, cancel := g.WithTimeout(context.WithoutCancel(batch[0].ctx))
	defer cancel()
	res, err := g.Coll.BulkWrite(ctx, models, options.BulkWrite().SetOrdered(false))
	for i, got := range splitBulkResult(len(batch), res, err) {
		batch[i].resultCh <- got
	}
	g.releaseSlot(slot)
	g.mu.Lock()
	defer g.mu.Unlock()
	g.markUpdatesDone(len(batch))
}

// toBulkWriteModel converts the update for a bulk write. A bulk write does not say which updates matched a
// document, but it does say which failed. The update is therefore made to fail if nothing matches: it becomes
// an upsert whose insert illegally changes _id.
func (req *queuedUpdate) toBulkWriteModel() mongo.WriteModel {
	start, update := bsoncore.AppendDocumentStart(make([]byte, 0, len(req.update)+32))
	update = append(update, req.update[4:len(req.update)-1]...)
	update = rawbson.AppendDocument(update, "$setOnInsert", func(dst []byte) []byte {
		return bsoncore.AppendStringElement(dst, "_id", "")
	})
	return mongo.NewUpdateOneModel().SetFilter(req.filter).SetUpdate(rawbson.EndDocument(update, start)).SetUpsert(true)
}

// splitBulkResult turns the reply to a bulk write into one Result per update.
func splitBulkResult(updateCount int, res *mongo.BulkWriteResult, err error) []Result {
	results := slices.Repeat([]Result{{Matched: true}}, updateCount)
	var failed mongo.BulkWriteException
	switch {
	case err == nil:
	case mongox.IsOutcomeUnknown(err):
		return slices.Repeat([]Result{{Err: err}}, updateCount)
	case !errors.As(err, &failed):
		return slices.Repeat([]Result{{Rejected: true}}, updateCount)
	}
	if res != nil {
		// MongoDB rejects the inserts that toBulkWriteModel provokes, but an emulator may perform them.
		for i := range res.UpsertedIDs {
			results[i] = Result{Rejected: true}
		}
	}
	for _, e := range failed.WriteErrors {
		// ImmutableField only means "no match": toBulkWriteModel provokes it with an upsert that changes _id.
		results[e.Index] = Result{Rejected: e.Code != mongox.CodeImmutableField}
	}
	return results
}

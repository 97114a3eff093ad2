package batch

import (
	"context"
	"errors"
	"slices"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
	"go.mongodb.org/mongo-driver/v2/x/bsonx/bsoncore"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/rawbson"
)

// Update is a conditional update of one document. Filter must select by _id, and Change must consist of
// update operators other than $setOnInsert.
type Update struct{ Filter, Change bson.Raw }

// ErrRejected means that the server rejected a whole batch of updates, so each must be sent alone. An update may
// have been applied nonetheless, because the rejected command can be the driver's retry of an applied one.
var ErrRejected = errors.New("the server rejected the command that concurrent calls share")

// Updates is a Sender whose value says whether an update matched its document.
type Updates struct{ Coll *mongox.DurableCollection }

// Updates name the _id index as their hint. Without a hint, the server plans each update, and may try an index on any other
// field of the filter.
var (
	idIndex     any = rawbson.MustMarshal(rawbson.Op("_id", 1))
	hintIDIndex     = options.UpdateOne().SetHint(idIndex)
)

// SendOne implements Sender.
func (s Updates) SendOne(ctx context.Context, u Update) (matched bool, err error) {
	res, err := s.Coll.UpdateOne(ctx, u.Filter, u.Change, hintIDIndex)
	return err == nil && res.MatchedCount == 1, err
}

// SendBatch implements Sender. An update that the server rejects must be sent alone, to get the exact error.
func (s Updates) SendBatch(ctx context.Context, updates []Update, _ time.Duration) []Result[bool] {
	models := make([]mongo.WriteModel, len(updates))
	for i, u := range updates {
		models[i] = u.toBulkWriteModel()
	}
	res, err := s.Coll.BulkWrite(ctx, models, options.BulkWrite().SetOrdered(false))
	return splitUpdateReply(len(updates), res, err)
}

// Probe implements Sender. An update that changes nothing does not wait for a lock.
func (s Updates) Probe(ctx context.Context, u Update) error {
	_, err := s.Coll.UpdateOne(ctx, u.Filter, rawbson.NoChange())
	return err
}

// toBulkWriteModel converts the update for a bulk write. A bulk write does not say which updates matched a
// document, but it does say which failed. The update is therefore made to fail if nothing matches: it becomes
// an upsert whose insert illegally changes _id.
//
// The server keeps a record of each retryable write, which costs CPU. An updateMany would be cheaper, but is not retryable,
// so more lost replies would end in an unknown outcome. If an execution is deleted or gets eight more commits after a lost
// reply, only the server's record still proves that the commit was applied.
func (u Update) toBulkWriteModel() mongo.WriteModel {
	start, update := bsoncore.AppendDocumentStart(make([]byte, 0, len(u.Change)+32))
	update = append(update, u.Change[4:len(u.Change)-1]...)
	update = rawbson.AppendDocument(update, "$setOnInsert", func(dst []byte) []byte {
		return bsoncore.AppendStringElement(dst, "_id", "")
	})
	return mongo.NewUpdateOneModel().SetFilter(u.Filter).SetUpdate(rawbson.EndDocument(update, start)).SetUpsert(true).SetHint(idIndex)
}

// splitUpdateReply turns the reply to a bulk write into one Result per update.
func splitUpdateReply(count int, res *mongo.BulkWriteResult, err error) []Result[bool] {
	results := slices.Repeat([]Result[bool]{{Value: true}}, count)
	var failed mongo.BulkWriteException
	switch {
	case err == nil:
	case mongox.IsOutcomeUnknown(err):
		return slices.Repeat([]Result[bool]{{Err: mongox.WithoutRejectedWrites(err)}}, count)
	case mongox.IsNotSent(err):
		return slices.Repeat([]Result[bool]{{SendAlone: true, Err: err}}, count)
	// The rejected command may be the driver's retry of an applied one; see ErrRejected. Unauthorized is an exception. A batch
	// consists of upserts, so if the user may not insert, the server has rejected the first try too, and the updates can be
	// sent alone.
	case mongox.IsCommandError(err) && !mongox.HasCode(err, mongox.CodeUnauthorized):
		return slices.Repeat([]Result[bool]{{Err: ErrRejected}}, count)
	case !errors.As(err, &failed):
		return slices.Repeat([]Result[bool]{{SendAlone: true}}, count)
	}
	if res != nil {
		// MongoDB rejects the inserts that toBulkWriteModel provokes, but an emulator may perform them.
		for i := range res.UpsertedIDs {
			results[i] = Result[bool]{SendAlone: true}
		}
	}
	for _, e := range failed.WriteErrors {
		// ImmutableField only means "no match": toBulkWriteModel provokes it with an upsert that changes _id.
		results[e.Index] = Result[bool]{SendAlone: e.Code != mongox.CodeImmutableField}
	}
	return results
}

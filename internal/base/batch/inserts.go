package batch

import (
	"context"
	"errors"
	"slices"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/rawbson"
)

// Inserts is a Sender whose value says whether a document was inserted. A duplicate key is reported as the
// driver's error by SendOne, and as false without an error in a batch.
type Inserts struct {
	Coll *mongox.DurableCollection
	// MayRepeat means that it is harmless if an insert reaches the server twice. If it is false, a caller must not resend an
	// insert while its batch is in flight. The resent document could be stored and then deleted, and the delayed batch would
	// recreate it.
	MayRepeat bool
}

// SendOne implements Sender.
func (s Inserts) SendOne(ctx context.Context, doc bson.Raw) (inserted bool, err error) {
	_, err = s.Coll.InsertOne(ctx, doc)
	return err == nil, err
}

// SendBatch implements Sender. Unless MayRepeat is set, it interrupts a command that a transaction blocks. If the
// server does not allow such interruptions, it sends nothing and marks every request SendAlone.
func (s Inserts) SendBatch(ctx context.Context, docs []bson.Raw, overdueAfter time.Duration) []Result[bool] {
	switch {
	case s.MayRepeat:
		return splitInsertReply(len(docs), s.Coll.InsertUnordered(ctx, docs))
	case !s.Coll.CanInterrupt(ctx):
		return slices.Repeat([]Result[bool]{{SendAlone: true}}, len(docs))
	}
	return splitInsertReply(len(docs), s.Coll.InsertUnlessLocked(ctx, docs, 4*overdueAfter))
}

// Probe implements Sender.
func (s Inserts) Probe(ctx context.Context, doc bson.Raw) (err error) {
	if !s.MayRepeat {
		_, err = s.Coll.UpdateOne(ctx, bson.D{{Key: "_id", Value: doc.Lookup("_id")}}, rawbson.NoChange())
	} else if _, err = s.SendOne(ctx, doc); mongo.IsDuplicateKeyError(err) {
		return nil
	}
	return err
}

// splitInsertReply turns the error of an unordered insert into one Result per document. A document gets a
// *mongox.BlockedError if the server has processed it, but the result was lost.
func splitInsertReply(count int, err error) []Result[bool] {
	var failed mongo.BulkWriteException
	var blocked *mongox.BlockedError
	switch {
	case errors.As(err, &blocked):
		return append(slices.Repeat([]Result[bool]{{Err: err}}, blocked.Index), slices.Repeat([]Result[bool]{{SendAlone: true}}, count-blocked.Index)...)
	case mongox.IsNotSent(err):
		return slices.Repeat([]Result[bool]{{SendAlone: true, Err: err}}, count)
	// Even if the server rejected the whole command, do not send the documents again. The command may have been the driver's
	// retry of an insert that was applied.
	case mongox.IsOutcomeUnknown(err), err != nil && !errors.As(err, &failed):
		return slices.Repeat([]Result[bool]{{Err: mongox.WithoutRejectedWrites(err)}}, count)
	}
	results := slices.Repeat([]Result[bool]{{Value: true}}, count)
	for _, e := range failed.WriteErrors {
		results[e.Index] = Result[bool]{SendAlone: !mongo.IsDuplicateKeyError(e.WriteError)}
	}
	return results
}

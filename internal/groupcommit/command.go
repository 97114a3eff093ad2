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

// Answer is what became of one update of a shared command.
type Answer struct {
	Matched bool
	Refused bool  // for a reason that only an update alone is told
	Err     error // of a command that may have been carried out
}

// fly sends one command for all of a batch.
func (g *Group) fly(batch []*member, p place) {
	models := make([]mongo.WriteModel, len(batch))
	for i, m := range batch {
		models[i] = m.model()
	}
	ctx, cancel := g.Bounded(context.WithoutCancel(batch[0].ctx))
	defer cancel()
	res, err := g.Coll.BulkWrite(ctx, models, options.BulkWrite().SetOrdered(false))
	for i, got := range answers(len(batch), res, err) {
		batch[i].answer <- got
	}
	g.landed(p)
	g.mu.Lock()
	defer g.mu.Unlock()
	g.shared(len(batch))
}

// model is an upsert that cannot insert: its _id would be another than that of the filter. The
// server only tells how many of a command's updates matched; which ones did not, it tells by the
// error of their insert.
func (m *member) model() mongo.WriteModel {
	start, update := bsoncore.AppendDocumentStart(make([]byte, 0, len(m.update)+32))
	update = append(update, m.update[4:len(m.update)-1]...)
	update = rawbson.AppendDocument(update, "$setOnInsert", func(dst []byte) []byte {
		return bsoncore.AppendStringElement(dst, "_id", "")
	})
	return mongo.NewUpdateOneModel().SetFilter(m.filter).SetUpdate(rawbson.End(update, start)).SetUpsert(true)
}

// answers tells the n updates of a command apart. An update whose insert was refused, or was made
// by a server that is no MongoDB, has met no document.
func answers(n int, res *mongo.BulkWriteResult, err error) []Answer {
	got := slices.Repeat([]Answer{{Matched: true}}, n)
	var failed mongo.BulkWriteException
	switch {
	case err == nil:
	case mongox.IsOutcomeUnknown(err):
		return slices.Repeat([]Answer{{Err: err}}, n)
	case !errors.As(err, &failed):
		return slices.Repeat([]Answer{{Refused: true}}, n)
	}
	if res != nil {
		for i := range res.UpsertedIDs {
			got[i] = Answer{Refused: true}
		}
	}
	for _, e := range failed.WriteErrors {
		got[e.Index] = Answer{Refused: e.Code != mongox.CodeImmutableField}
	}
	return got
}

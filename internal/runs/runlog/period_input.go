package runlog

import (
	"context"
	"fmt"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// The input of a kept period is a field of one of the period's checkpoints. Release 6 ignores the field, and keeps or deletes it together
// with the period. That release cannot both ignore and delete a separate document: it reads every checkpoint that it would delete, and its
// scan deletes the chunks of any generation that began no stream.
//
// If no checkpoint can take the field, it goes into a document whose name is MaxKey. Release 6 neither reads nor deletes that one.
const periodInputField = "period_input"

// filterAll selects the generation's checkpoints, and the document that holds only its input.
func (g GenerationID) filterAll() bson.D {
	names := bson.D{{Key: "$gte", Value: g.key("")}, {Key: "$lte", Value: g.key(bson.MaxKey{})}}
	return bson.D{{Key: "_id", Value: names}, {Key: "_id.run", Value: g.Run}}
}

// KeepInput durably stores the input of a generation, outside any transaction in ctx. It may be repeated, and does no harm if the
// generation then continues. input must not be packed.
func (s *Store) KeepInput(ctx context.Context, g GenerationID, input runformat.Payload, hasCheckpoints bool) (err error) {
	ctx = mongox.WithoutSession(ctx)
	field := bson.E{Key: periodInputField, Value: input.JSON}
	if input.JSON == "" {
		field.Value = input.Binary
	}
	if hasCheckpoints {
		err = s.addToFirstCheckpoint(ctx, g, field)
	}
	if !hasCheckpoints || mongox.HasCode(err, mongox.CodeObjectTooLarge, mongox.CodeUpdateTooLarge) {
		err = s.insertAfterCheckpoints(ctx, g, field)
	}
	if err != nil {
		return fmt.Errorf("flow: keep the input of a period of run %q: %w", g.Run, err)
	}
	return nil
}

// addToFirstCheckpoint stores nothing if the checkpoints have been deleted, so a stalled process cannot bring back an erased input.
func (s *Store) addToFirstCheckpoint(ctx context.Context, g GenerationID, field bson.E) error {
	return mongox.Retry(ctx, func(ctx context.Context) error {
		ctx, cancel := s.support.WithOpTimeout(ctx)
		defer cancel()
		_, err := s.Coll.UpdateOne(ctx, g.filter(), rawbson.Op("$set", bson.D{field}), options.UpdateOne().SetHint(document.OnlyID))
		return err
	})
}

func (s *Store) insertAfterCheckpoints(ctx context.Context, g GenerationID, field bson.E) error {
	doc, err := bson.Marshal(bson.D{{Key: "_id", Value: g.key(bson.MaxKey{})}, field})
	if err == nil {
		_, err = s.insertDocument(ctx, g, bson.MaxKey{}, doc)
	}
	return err
}

// ReadPeriod returns the checkpoints of an ended generation, oldest first, and its input. The input is zero if it was not kept.
func (s *Store) ReadPeriod(ctx context.Context, g GenerationID) (_ []*Checkpoint, input runformat.Payload, _ error) {
	docs, err := s.findAll(ctx, g.filterAll(), nil)
	var checkpoints []bson.Raw
	for _, doc := range docs {
		if value := doc.Lookup(periodInputField); !value.IsZero() {
			input = parsePayload(value)
		}
		if doc.Lookup("_id", "name").Type != bson.TypeMaxKey {
			checkpoints = append(checkpoints, doc)
		}
	}
	all, err := parseCheckpoints(g, checkpoints, err)
	sortOldestFirst(all)
	return all, input, err
}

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

// periodInputField holds the input of an ended period that the run keeps; see flow.Options.KeepPeriods. The field is added to one of the
// period's checkpoints, so it is kept or deleted together with the period.
//
// If the period has no checkpoint, or the first one is too large, the field goes into a separate document whose name is MaxKey.
const periodInputField = "period_input"

// filterAll selects the generation's checkpoints, and the separate document for its input if there is one; see periodInputField.
func (g GenerationID) filterAll() bson.D {
	names := bson.D{{Key: "$gte", Value: g.key("")}, {Key: "$lte", Value: g.key(bson.MaxKey{})}}
	return bson.D{{Key: "_id", Value: names}, {Key: "_id.run", Value: g.Run}}
}

// KeepInput durably stores the input of a generation that is about to end. It writes outside any transaction in ctx. It is safe to call it
// twice, or for a generation that then does not end. The caller must unpack input first, as unpackPayload in package flow does.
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

// addToFirstCheckpoint sets the field in the generation's first checkpoint. It stores nothing if the checkpoints have been deleted.
// Otherwise a stalled process could store the input again after Erase has removed it.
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

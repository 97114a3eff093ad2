package mongostore

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"reflect"
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/codec"
	"github.com/execstore/mongostore/internal/document"
	"github.com/execstore/mongostore/internal/mongox"
	"github.com/execstore/mongostore/internal/rawbson"
)

// AppendTrace adds one step to the timeline of an execution, outside of a commit,
// and keeps the newest Config.TraceMax. The step is any value that encodes as a
// BSON document; an index field that it has is kept, else it gets the next one. An
// execution that was not committed yet keeps its steps for the first commit, and is
// not found by Load until then; Purge deletes them if none has come since the newest.
// One round trip. A lost reply is not repeated: the step may be there or not.
// Returns ErrInvalid if id or step is not valid, Config.Clock gives a time outside the
// years 1 to 9999, or ctx has an open transaction.
// Returns ErrUnknownOutcome if the reply was lost.
// Returns ErrTooLarge if the document would pass 16 MiB.
// Returns ErrDamaged if the stored trace is not an array; it stays as it is.
func (s *Store) AppendTrace(ctx context.Context, id string, step any) error {
	ctx, err := refuseTransaction(ctx)
	if err != nil {
		return err
	}
	if err := validText("id", id); err != nil {
		return err
	}
	if codec.IsNil(step) {
		return invalid("step", "is nil")
	}
	doc, err := encodeDocument("step", step)
	if err != nil {
		return err
	}
	if given, err := doc.LookupErr("index"); err == nil && !isGivenIndex(given) {
		return invalid("step.index", "is not a whole number from 0 to 2^53-1")
	}
	now, err := s.soundNow()
	if err != nil {
		return err
	}
	if err := ctx.Err(); err != nil {
		return wrapErr("append trace to", id, err)
	}
	if len(doc) > maxDocument {
		return tooLarge("append trace to", id, len(doc))
	}
	ctx, cancel := s.bounded(ctx)
	defer cancel()
	res, err := s.appendTrace(ctx, id, doc, now)
	if mongo.IsDuplicateKeyError(err) { // somebody made the document at the same moment
		res, err = s.appendTrace(ctx, id, doc, now)
	}
	switch {
	case mongox.NeverMet(err): // the step stands there, and more than the server's own words cannot be said
	case isOpen(err) || err != nil && s.mayHaveAppended(ctx, id, doc):
		return &unknownError{id: id, final: true, cause: err}
	case err == nil && res.ModifiedCount+res.UpsertedCount == 0:
		return &DamagedError{ExecutionID: id, Field: "trace", Reason: "is not an array"}
	}
	return wrapErr("append trace to", id, err)
}

// mayHaveAppended reports whether a step like this one stands in the timeline, though the
// server refused to append it: after a lost reply the driver sends it again, and tells what
// became of the last try.
func (s *Store) mayHaveAppended(ctx context.Context, id string, step bson.Raw) bool {
	var steps []bson.Raw
	if err := s.ReadTrace(ctx, id, &steps); err != nil {
		return false
	}
	return slices.ContainsFunc(steps, func(have bson.Raw) bool {
		return bytes.Equal(rawbson.AppendFieldsBut(nil, have, "index"), rawbson.AppendFieldsBut(nil, step, "index"))
	})
}

func (s *Store) appendTrace(ctx context.Context, id string, step bson.Raw, now float64) (*mongo.UpdateResult, error) {
	return s.executions.UpdateOne(ctx, document.ByID(id), s.rules.AppendStep(step, now), options.UpdateOne().SetUpsert(true))
}

// isGivenIndex reports whether a step may have v as its index. A number must leave room for those
// that follow it; what is no number is kept and counts for nothing.
func isGivenIndex(v bson.RawValue) bool {
	switch v.Type {
	case bson.TypeInt32, bson.TypeInt64, bson.TypeDouble:
		n, ok := rawbson.WholeNumber(v)
		return ok && n >= 0 && n < 1<<53
	}
	return true
}

// ReadTrace reads the kept steps, oldest first, into steps, a pointer to a slice
// of any type that a BSON document decodes into (by bson tags, else json tags), as
// the driver's Cursor.All does. An unknown execution has none. One round trip.
// Returns ErrInvalid if steps is not a pointer to a slice or id is not valid.
// Returns ErrDamaged if the trace is no array or a step cannot be decoded.
func (s *Store) ReadTrace(ctx context.Context, id string, steps any) error {
	target := reflect.ValueOf(steps)
	if target.Kind() != reflect.Pointer || target.IsNil() || target.Elem().Kind() != reflect.Slice {
		return invalid("steps", fmt.Sprintf("is a %T, not a pointer to a slice", steps))
	}
	doc, err := s.read(outside(ctx), "read trace of", id, document.TraceOnly)
	if errors.Is(err, ErrNotFound) {
		doc, err = rawbson.Empty, nil
	}
	if err != nil {
		return err
	}
	return decodeSteps(id, doc, target.Elem())
}

func decodeSteps(id string, doc bson.Raw, target reflect.Value) error {
	r := document.Read(id, doc)
	stored := r.Documents("trace")
	if err := damageOf(r); err != nil {
		return err
	}
	slice := reflect.MakeSlice(target.Type(), len(stored), len(stored))
	for i, step := range stored {
		into := slice.Index(i).Addr().Interface()
		if raw, ok := into.(*bson.Raw); ok {
			*raw = bytes.Clone(step)
			continue
		}
		if err := codec.DecodeDocument(step, into); err != nil {
			return undecodable(id, fmt.Sprintf("trace.%d", i), into, step.Validate() == nil, err)
		}
	}
	target.Set(slice)
	return nil
}

package mongostore

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"reflect"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/codec"
	"github.com/execstore/mongostore/internal/document"
)

// Load reads the execution into exe, which is zeroed first, once a document was
// found: unexported fields too, so that nothing of what exe held before is left, but
// locks stay as they are. The Header is filled from the document's own fields. One round trip;
// joins a session in ctx. While a replica set changes its primary it may show an
// earlier version, which a Commit then conflicts with; with the default WriteConcern
// never one that is rolled back. A standalone may show a commit some milliseconds before
// its journal has it, and lose it if it is killed then.
// exe keeps the JSON text of its snapshot in memory, so that the next Commit can leave in it
// what exe's type does not have.
// Returns ErrNotFound if there is no execution with the id; exe is then untouched.
// Returns ErrDamaged if the document cannot be read.
// Returns ErrInvalid if exe cannot be an Execution or id is not valid.
func (s *Store) Load(ctx context.Context, id string, exe Execution) error {
	h, err := headerOf(exe)
	if err != nil {
		return err
	}
	doc, err := s.read(ctx, "load", id, document.LoadFields)
	if err != nil {
		return err
	}
	return s.fill(exe, h, id, doc)
}

// LoadForEvent is Load, and tells in the same trip whether the event has been
// handled: seen is true while its id is among the newest Config.ProcessedMax. The
// ids themselves stay on the server. Who is told true may forget the event: it is then as
// durable as an acknowledged commit, for which a second trip waits. That one is an update of
// nothing: who may only read gets the server's refusal, and can ask IsProcessed. Joins a
// session in ctx; there is no second trip then.
// Returns ErrNotFound if there is no execution with the id; exe is then untouched.
// Returns ErrDamaged if the document cannot be read.
// Returns ErrInvalid if exe cannot be an Execution or an id is not valid.
func (s *Store) LoadForEvent(ctx context.Context, id, eventID string, exe Execution) (seen bool, err error) {
	if err := validText("eventID", eventID); err != nil {
		return false, err
	}
	h, err := headerOf(exe)
	if err != nil {
		return false, err
	}
	fields, inSession := document.LoadFieldsFor(eventID), mongo.SessionFromContext(ctx) != nil
	for {
		doc, err := s.read(ctx, "load", id, fields)
		if err != nil {
			return false, err
		}
		if seen = document.HasHandled(doc); seen && !inSession {
			still, err := s.touch(outside(ctx), document.Handled(id, eventID), id)
			if err != nil {
				return false, wrapErr("wait for processed events of", id, err)
			}
			if !still {
				continue // a server that was killed meanwhile has lost it
			}
		}
		if err := s.fill(exe, h, id, doc); err != nil {
			return false, err
		}
		return seen, nil
	}
}

// IsProcessed reports whether the execution has handled the event, as far as it
// remembers (Config.ProcessedMax). An unknown id is false. One round trip; joins a
// session in ctx.
// Returns ErrInvalid if an id is not valid.
func (s *Store) IsProcessed(ctx context.Context, id, eventID string) (bool, error) {
	if err := cmp.Or(validText("id", id), validText("eventID", eventID)); err != nil {
		return false, err
	}
	found, err := s.isThere(ctx, document.Handled(id, eventID))
	return found, wrapErr("read processed events of", id, err)
}

// read gives some fields of the document of an execution, for an operation that errors name.
func (s *Store) read(ctx context.Context, op, id string, fields any) (bson.Raw, error) {
	if err := validText("id", id); err != nil {
		return nil, err
	}
	doc, err := s.findOne(ctx, document.ByID(id), fields)
	if errors.Is(err, mongo.ErrNoDocuments) {
		return nil, &opError{op: op, id: id, sentinel: ErrNotFound}
	}
	return doc, wrapErr(op, id, err)
}

// fill decodes the snapshot into exe and its Header from the document.
func (s *Store) fill(exe Execution, h *Header, id string, doc bson.Raw) error {
	r := document.Read(id, doc)
	if r.IsStub() {
		return &opError{op: "load", id: id, sentinel: ErrNotFound}
	}
	version := r.Version()
	data, text := r.Snapshot()
	if err := damageOf(r); err != nil {
		return err
	}
	target := reflect.ValueOf(exe).Elem()
	codec.Clear(target)
	if err := s.decode(data, text, exe); err != nil {
		codec.Clear(target) // half an execution must not be committed
		return undecodable(id, "data", exe, text && json.Valid(data), err)
	}
	k := known{Known: r.Known(version), id: id}
	if p := k.Stored; k.Current {
		h.DefinitionID, h.ParentID, h.Status, h.Outcome, h.ActivePath = p.DefinitionID, p.ParentID, p.Status, p.Outcome, p.ActivePath
	}
	if s.textCodec {
		k.kept = &keptText{data}
	}
	h.ID, h.Version, h.known = id, version, k
	if h.DefinitionID == "" {
		h.DefinitionID = r.Text("definition_id")
	}
	if r.Damage != nil {
		codec.Clear(target)
	}
	return damageOf(r)
}

package mongostore

import (
	"context"
	"encoding/json"
	"errors"
	"reflect"
	"slices"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/base/batch"
	"github.com/execstore/mongostore/internal/base/codec"
	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/storage/document"
)

// Reads fill a pointer instead of taking a type parameter, because that is the MongoDB driver's own style.

// Load reads execution id into exe in one round trip, joining any session in ctx. If the document exists, Load first
// resets all of exe, including unexported fields but not locks. exe remembers the loaded JSON, so that the next Commit
// can keep JSON fields that its Go type lacks.
//
// Load sees every commit that was acknowledged before it began, except during a failover. It may then return an
// outdated version, and committing that value fails with a conflict. See docs/store/commits.md#loads.
//
// Returns ErrNotFound, leaving exe unchanged, if the execution does not exist.
// Returns ErrDamaged if the document cannot be read.
// Returns ErrInvalid if exe is not a valid Execution or id is invalid.
func (s *Store) Load(ctx context.Context, id string, exe Execution) error {
	h, err := headerOf(exe)
	if err != nil {
		return err
	}
	doc, err := s.readExecution(ctx, loadRequest{id: id})
	if err != nil {
		return err
	}
	return s.decodeExecution(exe, h, id, doc)
}

// LoadForEvent is like Load, and also reports whether the execution has already processed the event.
//
// If seen is true, the caller may discard the event. To make that safe, LoadForEvent first waits until the
// stored event ID is as durable as an acknowledged commit. The wait is a no-op update, which takes a second
// round trip and needs write privileges; a read-only user can call IsProcessed instead. If ctx has a session,
// LoadForEvent joins the session and does not wait.
//
// Returns ErrNotFound, leaving exe unchanged, if the execution does not exist.
// Returns ErrDamaged if the document cannot be read.
// Returns ErrInvalid if exe is not a valid Execution or an ID is invalid.
func (s *Store) LoadForEvent(ctx context.Context, id, eventID string, exe Execution) (seen bool, err error) {
	if err := validateRequiredText("eventID", eventID); err != nil {
		return false, err
	}
	h, err := headerOf(exe)
	if err != nil {
		return false, err
	}
	doc, seen, err := s.readForEvent(ctx, id, eventID)
	if err == nil {
		err = s.decodeExecution(exe, h, id, doc)
	}
	if err != nil {
		return false, err
	}
	if !seen {
		h.cache.unprocessedEventID = eventID
	}
	return seen, nil
}

// readForEvent reads an execution, and reports whether it has durably processed the event.
func (s *Store) readForEvent(ctx context.Context, id, eventID string) (doc bson.Raw, seen bool, err error) {
	for {
		doc, err = s.readExecution(ctx, loadRequest{id, eventID})
		switch {
		case err != nil:
			return nil, false, err
		case !document.HasProcessed(doc, eventID):
			seen, err = s.hasMovedID(ctx, document.Read(id, doc), eventID, eventID)
			return doc, seen, err
		case mongo.SessionFromContext(ctx) != nil:
			return doc, true, nil
		}
		seen, err = mongox.RetryCall(ctx, s.cfg.OpTimeout, func(ctx context.Context) (bool, error) {
			return s.awaitDocumentDurable(ctx, document.HandledFilter(id, eventID), id)
		})
		if seen || err != nil { // otherwise the ID has just moved, or a server crash has rolled back its commit, so load again
			return doc, seen, wrapDriverError("confirm processed event of", id, err)
		}
	}
}

func (s *Store) readExecution(ctx context.Context, request loadRequest) (bson.Raw, error) {
	if err := validateRequiredText("id", request.id); err != nil {
		return nil, err
	}
	doc, err := mongox.RetryCall(ctx, s.cfg.OpTimeout, func(ctx context.Context) (bson.Raw, error) { return s.readForLoad(ctx, request) })
	if doc == nil && err == nil {
		return nil, &opError{op: "load", executionID: request.id, sentinel: ErrNotFound}
	}
	return doc, wrapDriverError("load", request.id, err)
}

func (s *Store) readExecutionFields(ctx context.Context, from reader, op, id string, fields any) (bson.Raw, error) {
	if err := validateRequiredText("id", id); err != nil {
		return nil, err
	}
	doc, err := s.findOne(ctx, from, document.ByID(id), fields)
	if errors.Is(err, mongo.ErrNoDocuments) {
		return nil, &opError{op: op, executionID: id, sentinel: ErrNotFound}
	}
	return doc, wrapDriverError(op, id, err)
}

func (s *Store) decodeExecution(exe Execution, h *Header, id string, doc bson.Raw) error {
	r := document.Read(id, doc)
	if r.IsStub() {
		return &opError{op: "load", executionID: id, sentinel: ErrNotFound}
	}
	version := r.Version()
	data, text := r.Snapshot()
	if err := errorIfDocumentDamaged(r); err != nil {
		return err
	}
	target := reflect.ValueOf(exe).Elem()
	codec.ZeroExceptLocks(target)
	if err := s.decodeSnapshot(data, text, exe); err != nil {
		codec.ZeroExceptLocks(target) // a partly decoded execution must not be committed
		return newDecodeError(id, "data", exe, text && json.Valid(data), err)
	}
	k := documentCache{KnownState: r.KnownState(version), executionID: id}
	p := k.Stored
	if k.StoredIsCurrent {
		h.DefinitionID = p.DefinitionID
		h.ParentID = p.ParentID
		h.Status = p.Status
		h.Outcome = p.Outcome
		h.ActivePath = p.ActivePath
	}
	if len(s.relays.all()) > 0 {
		now := s.now()
		s.busyExecutions.record(id, document.IsBusy(doc, now), now)
	}
	if s.usesJSON {
		k.storedSnapshotJSON = &snapshotText{data}
	}
	h.ID = id
	h.Version = version
	h.cache = k
	if h.DefinitionID == "" {
		h.DefinitionID = r.Text("definition_id")
	}
	if r.Damage != nil {
		codec.ZeroExceptLocks(target)
	}
	return errorIfDocumentDamaged(r)
}

// loadRequest asks for the fields of an execution that Load reads. If eventID is set, the result also shows
// whether the execution has processed that event; see document.HasProcessed.
type loadRequest struct{ id, eventID string }

// maxBatchedLoadIDBytes limits the IDs of a load that is batched, so that a batch fits in one command.
const maxBatchedLoadIDBytes = 4 << 10

// readForLoad reads one execution, usually in a command shared with concurrent calls. The document is nil if
// the execution does not exist.
func (s *Store) readForLoad(ctx context.Context, request loadRequest) (bson.Raw, error) {
	ctx, cancel := s.withOpTimeout(ctx)
	defer cancel()
	if mongo.SessionFromContext(ctx) != nil || len(request.id)+len(request.eventID) > maxBatchedLoadIDBytes {
		return loadSender{s}.SendOne(ctx, request)
	}
	return s.loadBatcher.Do(ctx, request)
}

// loadSender implements batch.Sender for loads.
type loadSender struct{ store *Store }

func (l loadSender) SendOne(ctx context.Context, request loadRequest) (bson.Raw, error) {
	doc, err := l.store.tryFindOne(ctx, l.store.durableReader, document.ByID(request.id), document.LoadFields(request.eventID))
	if errors.Is(err, mongo.ErrNoDocuments) {
		return nil, nil
	}
	return doc, err
}

func (l loadSender) Probe(ctx context.Context, request loadRequest) error {
	_, err := l.SendOne(ctx, request)
	return err
}

// SendBatch reads only the server's first reply, which holds up to 16 MiB. A request that this reply does not
// answer is sent alone.
func (l loadSender) SendBatch(ctx context.Context, requests []loadRequest, _ time.Duration) []batch.Result[bson.Raw] {
	docByID, truncated, err := l.findAll(ctx, requests)
	results := slices.Repeat([]batch.Result[bson.Raw]{{SendAlone: true, Err: err}}, len(requests))
	if err != nil {
		return results
	}
	taken := make(map[string]bool, len(requests))
	for i, request := range requests {
		doc := docByID[request.id]
		if doc == nil && truncated {
			continue
		}
		if taken[request.id] {
			doc = slices.Clone(doc) // a Codec may keep or modify the bytes that it decodes
		}
		results[i] = batch.Result[bson.Raw]{Value: doc}
		taken[request.id] = true
	}
	return results
}

func (l loadSender) findAll(ctx context.Context, requests []loadRequest) (docByID map[string]bson.Raw, truncated bool, err error) {
	eventIDsByExecution := make(map[string][]string, len(requests))
	for _, request := range requests {
		eventIDs := eventIDsByExecution[request.id]
		if request.eventID != "" {
			eventIDs = append(eventIDs, request.eventID)
		}
		eventIDsByExecution[request.id] = eventIDs
	}
	coll, err := l.store.durableReader(ctx)
	if err != nil {
		return nil, false, err
	}
	q := document.LoadQuery(eventIDsByExecution)
	cursor, err := coll.Find(ctx, q.Filter, options.Find().SetProjection(q.Fields).SetHint(q.Hint).SetBatchSize(rawbson.MaxBatchSize))
	if err != nil {
		return nil, false, err
	}
	docs, truncated, err := rawbson.FirstBatch(ctx, cursor)
	docByID = make(map[string]bson.Raw, len(docs))
	for _, doc := range docs {
		docByID[rawbson.String(doc.Lookup("_id"))] = doc
	}
	return docByID, truncated, err
}

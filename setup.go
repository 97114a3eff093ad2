package mongostore

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/document"
	"github.com/execstore/mongostore/internal/indexes"
	"github.com/execstore/mongostore/internal/rawbson"
)

// Setup makes the collections and their indexes, and the collection bell, by which processes
// wake each other. It is idempotent, safe from many processes at once, and leaves indexes of
// others alone; those of earlier releases it replaces where it has to, the new one first. An
// index with the same keys and options under another name serves as well. Without Setup
// everything works, slower, as long as the collection has no collation: with one, a call may
// find, or delete, the execution whose id only looks the same.
//
// On a collection that has many documents already the indexes take their time, minutes
// for millions. Config.OpTimeout does not end them; a deadline of ctx or a Timeout of
// the client does, and then the server throws away what it has built.
// A replica set builds them on every member that votes and holds data: while one of those
// is down, only the end of ctx ends the wait.
//
// It leaves what processes must agree on in the collection of the counters, and warns in the
// log if the last one that did so had something else: see Config.
// Returns ErrInvalid, naming collection, index and difference, if an index has the
// name of one that is needed, or its keys and filter, and is another; or if a collection
// has a collation that does not compare ids byte by byte.
func (s *Store) Setup(ctx context.Context) error {
	ctx, err := refuseTransaction(ctx)
	if err != nil {
		return err
	}
	for _, coll := range []*mongo.Collection{s.executions.Collection, s.counters.Collection} {
		if err := s.createCollection(ctx, coll); err != nil {
			return setupErr(coll, err)
		}
	}
	if err := indexes.Create(ctx, s.bounded, s.executions.Collection, s.indexes()); err != nil {
		return setupErr(s.executions.Collection, err)
	}
	s.leaveSettings(ctx)
	s.makeBell(ctx)
	return nil
}

// setupErr makes a mismatch of the store's kind of error.
func setupErr(coll *mongo.Collection, err error) error {
	var m *indexes.Mismatch
	if errors.As(err, &m) {
		return &ValidationError{Field: m.Name, Reason: m.Reason, cause: m.Unwrap()}
	}
	return wrapErr("set up", coll.Name(), err)
}

func (s *Store) createCollection(ctx context.Context, coll *mongo.Collection) error {
	ctx, cancel := s.bounded(ctx)
	defer cancel()
	return indexes.CreateCollection(ctx, coll)
}

// makeBell goes without where it may not make the collection: then relays poll.
func (s *Store) makeBell(ctx context.Context) {
	ctx, cancel := s.bounded(ctx)
	defer cancel()
	if err := s.bell.Make(ctx); err != nil {
		s.cfg.Logger.Info("mongostore: the collection by which processes wake each other cannot be made, relays will poll", "error", err)
	}
}

// Processes that share a database must agree on some of Config, and cannot see each other.
// So Setup leaves what it was given beside the counters, and whoever finds something else
// there says so. Nothing depends on it: who may not read or write it works all the same.

// settingsID is the document in the collection of the counters.
const settingsID = "settings"

// settings are what processes must agree on, as stored.
func (s *Store) settings() bson.D {
	kinds := bson.A{}
	for _, kind := range []document.Kind{document.Outbox, document.Spawns, document.Timers} {
		if s.rules.Relayed.Has(kind) {
			kinds = append(kinds, kind.Field())
		}
	}
	codec := "binary"
	if s.textCodec {
		codec = "json"
	}
	statuses := slices.Clone(s.cfg.FinishedStatuses)
	slices.Sort(statuses)
	var concern bson.D
	if wc := s.cfg.WriteConcern; wc.W != nil {
		concern = append(concern, bson.E{Key: "w", Value: wc.W})
	}
	if wc := s.cfg.WriteConcern; wc.Journal != nil {
		concern = append(concern, bson.E{Key: "j", Value: *wc.Journal})
	}
	return bson.D{
		{Key: "relay_kinds", Value: kinds},
		{Key: "finished_statuses", Value: slices.Compact(statuses)},
		{Key: "codec", Value: codec},
		{Key: "processed_max", Value: int64(max(s.cfg.ProcessedMax, -1))},
		{Key: "trace_max", Value: int64(max(s.cfg.TraceMax, -1))},
		{Key: "seq_blocks", Value: s.cfg.SeqBlock > 1},
		{Key: "write_concern", Value: concern},
	}
}

// leaveSettings stores the settings, and compares them with those that stood there. The last few that were
// stored stay beside them, for cmd/mongostore: it sees whether processes take turns with different ones.
func (s *Store) leaveSettings(ctx context.Context) {
	ctx, cancel := s.bounded(ctx)
	defer cancel()
	own := s.settings()
	last := bson.D{{Key: "$each", Value: bson.A{append(own[:len(own):len(own)], bson.E{Key: "at", Value: s.now()})}}, {Key: "$slice", Value: -10}}
	update := bson.D{{Key: "$set", Value: own}, {Key: "$push", Value: rawbson.Op("set_up", last)}}
	before, err := s.counters.FindOneAndUpdate(ctx, document.ByID(settingsID), update, options.FindOneAndUpdate().SetUpsert(true)).Raw()
	if err == nil { // else there were none, or they are not to be had
		s.compareSettings(before)
	}
}

// lookAtSettings compares the settings with those that Setup left.
func (s *Store) lookAtSettings(ctx context.Context) {
	ctx, cancel := s.bounded(ctx)
	defer cancel()
	if stored, err := s.counters.FindOne(ctx, document.ByID(settingsID)).Raw(); err == nil {
		s.compareSettings(stored)
	}
}

// compareSettings warns of what differs. What another release does not store does not.
func (s *Store) compareSettings(stored bson.Raw) {
	own := rawbson.Must(s.settings())
	var differs []string
	for e := range rawbson.Elements(own) {
		there := stored.Lookup(e.Key())
		if !rawbson.Missing(there) && !there.Equal(e.Value()) {
			differs = append(differs, fmt.Sprintf("%s is %s here and was %s", e.Key(), e.Value(), there))
		}
	}
	if len(differs) > 0 {
		s.cfg.Logger.Warn("mongostore: another process was set up with a Config that differs where all must agree: "+
			"timers and events may wait for ever, until Adopt is called by one that is right", "collection", s.executions.Name(), "differs", strings.Join(differs, "; "))
	}
}

// adoptBatch is the most documents that Adopt reads and writes at a time.
const adoptBatch = 200

// Adopt gives the documents that harel wrote, or wrote last, the fields of the
// store: those that List filters by, from the snapshot, and the times by which
// timers, a relay and Purge find them. It repairs these fields where they are damaged, and
// tells Config.OnDamaged of every document that cannot be read. Labels, which no snapshot
// tells, stay as they are. It returns how many documents it changed. It walks the whole collection in batches, is safe while
// writers run, and may be called again at any time: once after the last harel writer
// has stopped, from time to time while there is one.
// Returns ErrInvalid if ctx has an open transaction.
func (s *Store) Adopt(ctx context.Context) (int64, error) {
	ctx, err := refuseTransaction(ctx)
	if err != nil {
		return 0, err
	}
	if _, err := s.soundNow(); err != nil { // it becomes times of documents
		return 0, err
	}
	var changed int64
	for after := ""; ; {
		docs, _, err := s.findPage(ctx, document.Adoptees(after, adoptBatch))
		if err != nil {
			return changed, wrapErr("adopt", "", err)
		}
		if len(docs) == 0 {
			return changed, nil
		}
		n, err := s.adopt(ctx, docs)
		changed += n
		if err != nil {
			return changed, wrapErr("adopt", "", err)
		}
		after, _ = docs[len(docs)-1].Lookup("_id").StringValueOK()
	}
}

// adopt writes what is missing or untrue, one update for each document.
func (s *Store) adopt(ctx context.Context, docs []bson.Raw) (changed int64, err error) {
	writes := make([]mongo.WriteModel, 0, len(docs))
	for _, doc := range docs {
		s.reportUnreadable(doc)
		filter, update := s.rules.Adopt(doc, s.now())
		writes = append(writes, mongo.NewUpdateOneModel().SetFilter(filter).SetUpdate(update))
	}
	ctx, cancel := s.bounded(ctx)
	defer cancel()
	res, err := s.executions.BulkWrite(ctx, writes, options.BulkWrite().SetOrdered(false))
	if res != nil {
		changed = res.ModifiedCount
	}
	return changed, err
}

// reportUnreadable tells of a document that a sweep or a listing goes past.
func (s *Store) reportUnreadable(doc bson.Raw) {
	r := document.ReadFound(doc)
	if r.IsStub() && doc.Lookup("outbox").Type == 0 {
		return
	}
	r.Version()
	for _, entry := range r.Documents("outbox") {
		s.readOutboxEntry(r, entry)
	}
	for _, entry := range r.Documents("spawns") {
		readSpawnEntry(r, entry)
	}
	r.Armed()
	if doc.Lookup("data").Type != 0 {
		if data, text := r.Snapshot(); text {
			if _, err := document.RowOf(data); err != nil {
				r.Damaged("data", "is not JSON of an execution")
			}
		}
	}
	s.reportDamage(damageOf(r))
}

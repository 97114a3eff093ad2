package mongostore

import (
	"context"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/document"
)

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

package runlog

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/base/batch"
	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/storage/document"
)

// Store reads and writes the checkpoints and the logs of a queue. It batches concurrent reads and inserts into shared database commands.
type Store struct {
	Coll         *mongox.DurableCollection
	runs         *mongostore.Store
	support      admin.FlowSupport
	usesMajority bool
	inserts      *batch.Group[bson.Raw, bool]
	series       *batch.Group[[]bson.Raw, struct{}]
	reads        *batch.Group[GenerationID, []bson.Raw]
	storedCount  atomic.Int64
	isReadOnly   atomic.Bool // the database user lacks the privilege to write; see countJournaled
}

// NewStore returns the Store for a queue. runs is the store of that queue's runs.
func NewStore(runs *mongostore.Store, support admin.FlowSupport) *Store {
	s := &Store{Coll: support.Checkpoints(), runs: runs, support: support, usesMajority: support.Config().WriteConcern.W == "majority"}
	cfg := batch.Config{WithTimeout: support.WithOpTimeout, PrefersLargeBatches: true}
	s.series = batch.New(batch.OrderedInserts{Coll: s.Coll}, cfg)
	cfg.IsSharded = func() bool { return s.Coll.KnownRouting().IsSharded() }
	s.inserts = batch.New(batch.Inserts{Coll: s.Coll, MayRepeat: true}, cfg)
	cfg.ReadOnly = true
	s.reads = batch.New(checkpointReader{s}, cfg)
	return s
}

// MaxBatchedCheckpointBytes is the size above which a checkpoint is inserted on its own, so that it does not delay the others in a batch.
const MaxBatchedCheckpointBytes = 64 << 10

// insertRetryPeriod is how long a failed insert is retried. It is long enough for a failover to finish.
const insertRetryPeriod = 30 * time.Second

func insertRetryDelay(try int) time.Duration {
	return time.Duration(min(try, 10)) * 50 * time.Millisecond
}

// Insert stores cp durably, unless the generation already has a checkpoint with that name. It returns cp itself if cp is the stored
// checkpoint, and otherwise the one that another process stored first.
func (s *Store) Insert(ctx context.Context, g GenerationID, cp *Checkpoint) (*Checkpoint, error) {
	doc := cp.Marshal(g)
	stored, err := s.insertDocument(ctx, g, cp.Name, doc)
	switch {
	case err != nil:
		return nil, fmt.Errorf("flow: store checkpoint %q of run %q: %w", cp.Name, g.Run, err)
	case bytes.Equal(stored, doc):
		return cp, nil
	}
	return parseCheckpoint(g, stored)
}

// insertDocument inserts doc, and returns the document that is stored under the name, which another process may have inserted first. It
// retries for insertRetryPeriod, unless the server rejects the write.
//
// If the insert fails for good, the step runs again. To avoid that, the period restarts in two cases. In the first, doc was never sent
// while other inserts succeeded, so it was only queued behind them. In the second, the server is overloaded, and repeating the step would
// add to its load.
func (s *Store) insertDocument(ctx context.Context, g GenerationID, name any, doc bson.Raw) (bson.Raw, error) {
	began := time.Now()
	insert := documentInsert{doc: doc, filter: g.filterByName(name), mayBatch: len(doc) <= MaxBatchedCheckpointBytes}
	var backoff mongox.Backoff
	for try := 0; ; try++ {
		storedBefore := s.storedCount.Load()
		stored, err := s.tryInsert(ctx, &insert)
		if err == nil {
			s.storedCount.Add(1)
			return stored, nil
		}
		if mongox.IsNotSent(err) && s.storedCount.Load() != storedBefore || mongox.IsOverloaded(err) {
			began = time.Now()
		}
		isServerSlow := mongox.IsNotSent(err) || mongo.IsTimeout(err) || mongox.IsOverloaded(err)
		insert.mayBatch = insert.mayBatch && isServerSlow // any other error may stem from another document of the batch
		isRejected := !mongox.IsOutcomeUnknown(err) && !mongox.IsNotSent(err)
		if isRejected || time.Since(began) > insertRetryPeriod || !backoff.Wait(ctx, err, insertRetryDelay(try)) {
			return nil, err
		}
	}
}

// documentInsert is the state of insertDocument between its tries.
type documentInsert struct {
	doc         bson.Raw
	filter      bson.D // matches the document with doc's name
	mayBatch    bool
	isNameTaken bool // a reply has shown that a document has the name, so only that document is still unknown
}

// tryInsert tries once to insert the document, and returns the one that is stored under its name. If the name is taken, tryInsert reads the
// existing document with an update that changes nothing. Unlike a find, that update waits until the document is durable.
func (s *Store) tryInsert(ctx context.Context, insert *documentInsert) (bson.Raw, error) {
	opCtx, cancel := s.support.WithOpTimeout(ctx)
	defer cancel()
	send := batch.Inserts{Coll: s.Coll}.SendOne
	if insert.mayBatch {
		send = s.inserts.Do
	}
	if !insert.isNameTaken {
		if inserted, err := send(opCtx, insert.doc); inserted || err != nil && !mongo.IsDuplicateKeyError(err) {
			return insert.doc, err
		}
	}
	stored, err := s.Coll.FindOneAndUpdate(opCtx, insert.filter, rawbson.NoChange())
	insert.isNameTaken = !errors.Is(err, mongo.ErrNoDocuments) // a failover or a deletion can remove the existing document
	return stored, err
}

// ReplacedError means that another process stored its checkpoint for a call first, but this process has already continued with its own.
type ReplacedError struct{ Own, Stored *Checkpoint }

func (e *ReplacedError) Error() string {
	return fmt.Sprintf("another process has stored its own outcome of %q, and the workflow has continued with this one", e.Own.Name)
}

// InsertInOrder stores a series of checkpoints durably, each only after those before it. If another process has already stored a checkpoint
// with one of the names, InsertInOrder stops there and returns a *ReplacedError.
func (s *Store) InsertInOrder(ctx context.Context, g GenerationID, series []*Checkpoint) error {
	if len(series) > 1 && s.tryInsertInOrder(ctx, g, series) == nil { // a single one can share a command even on a sharded cluster
		s.storedCount.Add(1)
		return nil
	}
	// The failed command may have stored the first few checkpoints, or may still do so. Inserting each one again is safe, because Insert
	// succeeds if the same checkpoint is already stored.
	for _, cp := range series {
		if stored, err := s.Insert(ctx, g, cp); err != nil {
			return err
		} else if stored != cp {
			return fmt.Errorf("flow: store the checkpoints of run %q: %w", g.Run, &ReplacedError{Own: cp, Stored: stored})
		}
	}
	return nil
}

// tryInsertInOrder inserts the series with one command, which may also hold the series of other runs. On a sharded cluster, each run gets
// its own command. For a shared one, the router would visit the runs' shards one after the other, and would continue after a write concern
// error. A command for one run has neither problem, because all checkpoints of a run are on one shard.
func (s *Store) tryInsertInOrder(ctx context.Context, g GenerationID, series []*Checkpoint) error {
	docs := make([]bson.Raw, len(series))
	size := 0
	for i, cp := range series {
		docs[i] = cp.Marshal(g)
		size += len(docs[i])
	}
	ctx, cancel := s.support.WithOpTimeout(ctx)
	defer cancel()
	if size > MaxBatchedCheckpointBytes || s.Coll.KnownRouting().IsSharded() {
		return s.Coll.InsertOrdered(ctx, docs)
	}
	_, err := s.series.Do(ctx, docs)
	return err
}

// documentSet is a group of documents that are deleted together. A GenerationID stands for a generation's checkpoints and its kept input,
// and a logID for the chunks of a log.
type documentSet interface {
	owner() GenerationID
	filterAll() bson.D
}

func (g GenerationID) owner() GenerationID { return g }

func (s *Store) deleteMatching(ctx context.Context, filters ...bson.D) error {
	deletes := make([]mongo.WriteModel, len(filters))
	for i, filter := range filters {
		deletes[i] = mongo.NewDeleteManyModel().SetFilter(filter).SetHint(document.OnlyID)
	}
	ctx, cancel := s.support.WithOpTimeout(ctx)
	defer cancel()
	unordered := options.BulkWrite().SetOrdered(false)
	_, err := s.Coll.BulkWrite(ctx, deletes, unordered)
	// The driver never retries a deleteMany, and a caller's retry would repeat its earlier writes too.
	if mongo.IsNetworkError(err) && ctx.Err() == nil {
		_, err = s.Coll.BulkWrite(ctx, deletes, unordered)
	}
	if err != nil {
		return fmt.Errorf("flow: delete checkpoints: %w", err)
	}
	return nil
}

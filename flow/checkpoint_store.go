package flow

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/batch"
	"github.com/execstore/mongostore/internal/document"
	"github.com/execstore/mongostore/internal/mongox"
	"github.com/execstore/mongostore/internal/rawbson"
	"github.com/execstore/mongostore/internal/wait"
)

// checkpointStore reads and writes the checkpoints of a queue. Concurrent calls share commands.
type checkpointStore struct {
	coll          *mongox.DurableCollection
	withOpTimeout func(context.Context) (context.Context, context.CancelFunc)
	usesMajority  bool
	inserts       *batch.Group[bson.Raw, bool]
	reads         *batch.Group[generationID, []bson.Raw]
}

func newCheckpointStore(runs support) *checkpointStore {
	s := &checkpointStore{coll: runs.Checkpoints(), withOpTimeout: runs.WithOpTimeout, usesMajority: runs.Config().WriteConcern.W == "majority"}
	isSharded := func() bool { return s.coll.KnownRouting().IsSharded() }
	s.inserts = batch.New(batch.Inserts{Coll: s.coll}, batch.Config{
		PrefersLargeBatches: true, WithTimeout: s.withOpTimeout, IsSharded: isSharded, KeepWaiting: func(context.Context) bool { return !isSharded() },
	})
	s.reads = batch.New(checkpointReader{s}, batch.Config{WithTimeout: s.withOpTimeout, IsSharded: isSharded, ReadOnly: true, PrefersLargeBatches: true})
	return s
}

// maxBatchedCheckpointBytes keeps a large insert from delaying a batch.
const maxBatchedCheckpointBytes = 64 << 10

// insert stores cp durably, unless its name is taken: the first insert wins. It returns cp itself if cp has won,
// and the stored checkpoint otherwise. It retries until ctx ends, unless the server rejects the write.
func (s *checkpointStore) insert(ctx context.Context, g generationID, cp *checkpoint) (*checkpoint, error) {
	doc := cp.marshal(g)
	for try := 0; ; try++ {
		stored, err := s.tryInsert(ctx, g, cp.name, doc, try == 0 && len(doc) <= maxBatchedCheckpointBytes)
		switch {
		case err == nil && bytes.Equal(stored, doc):
			return cp, nil
		case err == nil:
			return parseCheckpoint(g, stored)
		case !mongox.IsOutcomeUnknown(err) && !mongox.IsNotSent(err), !wait.For(ctx, time.Duration(min(try, 10))*50*time.Millisecond):
			return nil, fmt.Errorf("flow: store checkpoint %q of run %q: %w", cp.name, g.run, err)
		}
	}
}

// tryInsert returns the document that is stored under the name. After a duplicate key, it reads that document with
// an update that changes nothing, which waits until the document is durable.
func (s *checkpointStore) tryInsert(ctx context.Context, g generationID, name string, doc bson.Raw, mayBatch bool) (bson.Raw, error) {
	opCtx, cancel := s.withOpTimeout(ctx)
	defer cancel()
	send := batch.Inserts{Coll: s.coll}.SendOne
	if mayBatch {
		send = s.inserts.Do
	}
	if inserted, err := send(opCtx, doc); inserted || err != nil && !mongo.IsDuplicateKeyError(err) {
		return doc, err
	}
	return s.coll.FindOneAndUpdate(opCtx, g.filterByName(name), noChange)
}

var noChange = rawbson.Op("$unset", rawbson.Op("no_such_field", ""))

// awaitJournaled waits until the checkpoints that read returned are durable. A standalone server shows another
// process's insert before journaling it, and a replay must not act on a result that a server crash can still lose.
func (s *checkpointStore) awaitJournaled(ctx context.Context, g generationID, read []*checkpoint) error {
	if len(read) == 0 {
		return nil
	}
	ctx, cancel := s.withOpTimeout(ctx)
	defer cancel()
	if needed, err := s.coll.MayReadUnjournaled(ctx); !needed {
		return err
	}
	res, err := s.coll.UpdateOne(ctx, g.filterByName(read[len(read)-1].name), noChange)
	if err == nil && res.MatchedCount == 0 {
		err = fmt.Errorf("flow: a checkpoint of run %q has disappeared", g.run)
	}
	return err
}

// read returns the checkpoints of a generation, oldest first.
func (s *checkpointStore) read(ctx context.Context, g generationID) ([]*checkpoint, error) {
	ctx, cancel := s.withOpTimeout(ctx)
	defer cancel()
	docs, err := s.reads.Do(ctx, g)
	if err != nil {
		return nil, fmt.Errorf("flow: read checkpoints of run %q: %w", g.run, err)
	}
	all := make([]*checkpoint, len(docs))
	for i, doc := range docs {
		if all[i], err = parseCheckpoint(g, doc); err != nil {
			return nil, err
		}
	}
	slices.SortStableFunc(all, func(a, b *checkpoint) int { return cmp.Or(a.at.Compare(b.at), cmp.Compare(a.seq, b.seq)) })
	return all, nil
}

// find reads as Store.Load does. Behind a router, a weaker read could miss a checkpoint on a shard that has just
// failed over, and a parent would wait forever for a child that has already notified it.
func (s *checkpointStore) find(ctx context.Context, filter bson.D) (*mongo.Cursor, error) {
	routing, err := s.coll.Routing(ctx)
	if err != nil {
		return nil, err
	}
	coll := s.coll.Collection
	if s.usesMajority {
		coll = routing.WholeTransactionReader(coll)
	}
	return coll.Find(ctx, filter, options.Find().SetHint(document.OnlyID).SetBatchSize(rawbson.MaxBatchSize))
}

// checkpointReader implements batch.Sender for reads of whole generations.
type checkpointReader struct{ store *checkpointStore }

func (r checkpointReader) SendOne(ctx context.Context, g generationID) ([]bson.Raw, error) {
	cursor, err := r.store.find(ctx, g.filter())
	if err != nil {
		return nil, err
	}
	return rawbson.ReadAll(ctx, cursor)
}

// SendBatch reads only the server's first reply. If that is incomplete, or after an error, each request goes alone.
func (r checkpointReader) SendBatch(ctx context.Context, requests []generationID, _ time.Duration) []batch.Result[[]bson.Raw] {
	filters := make(bson.A, len(requests))
	for i, g := range requests {
		filters[i] = g.filter()
	}
	var docs []bson.Raw
	var truncated bool
	cursor, err := r.store.find(ctx, rawbson.Op("$or", filters))
	if err == nil {
		docs, truncated, err = rawbson.FirstBatch(ctx, cursor)
	}
	byGeneration := map[generationID][]bson.Raw{}
	for _, doc := range docs {
		g, _ := generationOf(doc)
		byGeneration[g] = append(byGeneration[g], doc)
	}
	results := make([]batch.Result[[]bson.Raw], len(requests))
	for i, g := range requests {
		results[i] = batch.Result[[]bson.Raw]{Value: byGeneration[g], SendAlone: err != nil || truncated}
	}
	return results
}

// delete removes the checkpoints of generations that no run has any more.
func (s *checkpointStore) delete(ctx context.Context, generations ...generationID) error {
	if len(generations) == 0 {
		return nil
	}
	deletes := make([]mongo.WriteModel, len(generations))
	for i, g := range generations {
		deletes[i] = mongo.NewDeleteManyModel().SetFilter(g.filter()).SetHint(document.OnlyID)
	}
	ctx, cancel := s.withOpTimeout(ctx)
	defer cancel()
	if _, err := s.coll.BulkWrite(ctx, deletes, options.BulkWrite().SetOrdered(false)); err != nil {
		return fmt.Errorf("flow: delete checkpoints: %w", err)
	}
	return nil
}

package runlog

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/base/batch"
	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// readCollection returns the checkpoints that the collection has for a generation, oldest first.
func (s *Store) readCollection(ctx context.Context, g GenerationID) ([]*Checkpoint, error) {
	docs, err := s.reads.Do(ctx, g)
	all, err := parseCheckpoints(g, docs, err)
	sortOldestFirst(all)
	return all, err
}

func sortOldestFirst(all []*Checkpoint) {
	slices.SortStableFunc(all, func(a, b *Checkpoint) int { return cmp.Or(a.At.Compare(b.At), cmp.Compare(a.Seq, b.Seq)) })
}

// ReadStartedChildren returns the IDs of the children that a generation has started. It skips damaged checkpoints.
func (s *Store) ReadStartedChildren(ctx context.Context, g GenerationID) (ids []string, _ error) {
	docs, err := s.findAll(ctx, append(g.filterByKind(runformat.ChildStartKind), bson.E{Key: "kind", Value: KindResult}), document.OnlyID)
	for _, doc := range docs {
		ids = append(ids, runformat.ParseCall(rawbson.String(doc.Lookup("_id", "name"))).Name)
	}
	return ids, err
}

func parseCheckpoints(g GenerationID, docs []bson.Raw, err error) ([]*Checkpoint, error) {
	if err != nil {
		return nil, fmt.Errorf("flow: read checkpoints of run %q: %w", g.Run, err)
	}
	all := make([]*Checkpoint, len(docs))
	for i, doc := range docs {
		if all[i], err = parseCheckpoint(g, doc); err != nil {
			return nil, err
		}
	}
	return all, nil
}

// ReadHistory returns all checkpoints of an unfinished run. cached may be nil. If cached agrees with the server, ReadHistory fetches only
// the checkpoints that cached lacks, and adds them to it.
//
// The cache does not make the cost of an activation constant. The server still computes a checksum over all checkpoints, and the replay
// still visits each one. Each activation also fetches the run's snapshot, which holds the input and the unread signals.
// The server still examines every checkpoint, because an engine that executed the run earlier may have stored one late.
func (s *Store) ReadHistory(ctx context.Context, g GenerationID, cached *History) (h *History, err error) {
	var missing []*Checkpoint
	var agrees bool
	if cached != nil {
		missing, agrees, err = s.readBeyond(ctx, g, cached.summary())
	}
	h = cached
	if !agrees && err == nil {
		h = &History{ID: g}
		missing, err = s.readCollection(ctx, g)
	}
	if err != nil {
		return nil, err
	}
	return h, s.addWhenDurable(ctx, h, missing)
}

// readBeyond returns the checkpoints that known does not cover. agrees reports whether the server's other checkpoints match the count and
// the checksum in known. If they do not, the caller must read the whole history. For example, a former lease holder can insert a checkpoint
// with a seq below known.lastSeq, and readBeyond does not return that checkpoint.
func (s *Store) readBeyond(ctx context.Context, g GenerationID, known historySummary) (beyond []*Checkpoint, agrees bool, err error) {
	op := rawbson.Op
	gaps := slices.AppendSeq([]int{}, maps.Keys(known.gaps))
	isBeyond := op("$or", bson.A{op("$gt", bson.A{"$seq", known.lastSeq}), op("$gte", bson.A{op("$indexOfArray", bson.A{gaps, "$seq"}), 0})})
	group := bson.D{
		{Key: "_id", Value: op("$cond", bson.A{isBeyond, "$$ROOT", nil})},
		{Key: "count", Value: op("$sum", 1)}, {Key: "at", Value: op("$sum", op("$toLong", "$at"))},
	}
	groups, err := s.query(ctx, func(ctx context.Context, coll *mongo.Collection) (*mongo.Cursor, error) {
		opts := options.Aggregate().SetHint(document.OnlyID).SetBatchSize(rawbson.MaxBatchSize)
		return coll.Aggregate(ctx, bson.A{op("$match", g.filter()), op("$group", group)}, opts)
	})
	var docs []bson.Raw
	var count, sumOfAt int64
	for _, group := range groups {
		if doc, ok := group.Lookup("_id").DocumentOK(); ok {
			docs = append(docs, doc)
			continue
		}
		count, _ = rawbson.WholeNumber(group.Lookup("count"))
		sumOfAt, _ = rawbson.WholeNumber(group.Lookup("at"))
	}
	beyond, err = parseCheckpoints(g, docs, err)
	return beyond, count == known.count && sumOfAt == known.sumOfAt, err
}

const maxNamesPerQuery = 1000

// ReadNamed reads the named checkpoints and adds them to h. It reports whether any of them exists.
func (s *Store) ReadNamed(ctx context.Context, h *History, names []string) (foundAny bool, err error) {
	for names := range slices.Chunk(names, maxNamesPerQuery) {
		keys := make(bson.A, len(names))
		for i, name := range names {
			keys[i] = h.ID.key(name)
		}
		docs, err := s.findAll(ctx, bson.D{{Key: "_id", Value: rawbson.Op("$in", keys)}, {Key: "_id.run", Value: h.ID.Run}}, nil)
		found, err := parseCheckpoints(h.ID, docs, err)
		if err == nil {
			err = s.addWhenDurable(ctx, h, found)
		}
		if err != nil {
			return foundAny, err
		}
		foundAny = foundAny || len(found) > 0
	}
	return foundAny, nil
}

// ReadConsumedSignals returns the sequence numbers of the signals that waits have consumed. It leaves out the numbers below first.
func (s *Store) ReadConsumedSignals(ctx context.Context, g GenerationID, first int64) (map[int64]bool, error) {
	filter := append(g.filterByKind(runformat.SignalKind), bson.E{Key: "signal", Value: rawbson.Op("$gte", first)})
	docs, err := s.findAll(ctx, filter, rawbson.Op("signal", 1))
	if err != nil {
		return nil, fmt.Errorf("flow: read checkpoints of run %q: %w", g.Run, err)
	}
	consumed := map[int64]bool{}
	for _, doc := range docs {
		number, _ := rawbson.WholeNumber(doc.Lookup("signal"))
		consumed[number] = true
	}
	return consumed, nil
}

// addWhenDurable adds checkpoints that a query has returned to h, once they are durable. A standalone server returns another process's
// insert before it is in the journal. If a replay acted on such a result and the server then crashed, the step would run again and could
// return a different result.
func (s *Store) addWhenDurable(ctx context.Context, h *History, read []*Checkpoint) error {
	if len(read) == 0 {
		return nil
	}
	if err := s.awaitJournaled(ctx, h.ID, read[len(read)-1].Name); err != nil {
		return err
	}
	for _, cp := range read {
		h.Add(cp)
	}
	return nil
}

func (s *Store) awaitJournaled(ctx context.Context, g GenerationID, name string) error {
	ctx, cancel := s.support.WithOpTimeout(ctx)
	defer cancel()
	if needed, err := s.Coll.MayReadUnjournaled(ctx); !needed {
		return err
	}
	res, err := s.Coll.UpdateOne(ctx, g.filterByName(name), rawbson.NoChange())
	if err == nil && res.MatchedCount == 0 {
		err = fmt.Errorf("flow: a checkpoint of run %q has disappeared", g.Run)
	}
	return err
}

// openFunc sends the first command of a query.
type openFunc func(context.Context, *mongo.Collection) (*mongo.Cursor, error)

// open starts a query with the read concern of mongostore.Store.Load. On a sharded cluster, a weaker read concern could miss a checkpoint
// on a shard that has just failed over. If that checkpoint held a child's result, the parent would wait forever, because the child has
// already notified it.
func (s *Store) open(ctx context.Context, send openFunc) (*mongo.Cursor, error) {
	ctx, cancel := s.support.WithOpTimeout(ctx)
	defer cancel()
	routing, err := s.Coll.Routing(ctx)
	if err != nil {
		return nil, err
	}
	coll := s.Coll.Collection
	if s.usesMajority {
		coll = routing.WholeTransactionReader(coll)
	}
	return send(ctx, coll)
}

// query returns all results of a query. Config.OpTimeout limits each command instead of the whole query, because a long history can need
// any number of getMore commands.
func (s *Store) query(ctx context.Context, send openFunc) ([]bson.Raw, error) {
	return mongox.RetryValue(ctx, func(ctx context.Context) ([]bson.Raw, error) {
		cursor, err := s.open(ctx, send)
		if err != nil {
			return nil, err
		}
		return rawbson.ReadAllWithTimeouts(ctx, cursor, s.support.WithOpTimeout)
	})
}

// findAll returns all documents that match a filter on _id. A nil projection selects whole documents.
func (s *Store) findAll(ctx context.Context, filter, projection bson.D) ([]bson.Raw, error) {
	return s.query(ctx, findByID(filter, projection, options.Find()))
}

func findByID(filter, projection bson.D, opts *options.FindOptionsBuilder) openFunc {
	opts.SetHint(document.OnlyID).SetBatchSize(rawbson.MaxBatchSize)
	if projection != nil {
		opts.SetProjection(projection)
	}
	return func(ctx context.Context, coll *mongo.Collection) (*mongo.Cursor, error) {
		return coll.Find(ctx, filter, opts)
	}
}

// checkpointReader implements batch.Sender for reads of whole generations.
type checkpointReader struct{ store *Store }

func (r checkpointReader) SendOne(ctx context.Context, g GenerationID) ([]bson.Raw, error) {
	return r.store.findAll(ctx, g.filter(), nil)
}

func (r checkpointReader) Probe(ctx context.Context, g GenerationID) error {
	_, err := r.store.findAll(ctx, g.filter(), document.OnlyID)
	return err
}

// SendBatch reads the checkpoints of several generations with one query. It reads only the cursor's first batch. If the query fails or has
// more results, SendBatch sets SendAlone, so that each generation is read again with its own query.
func (r checkpointReader) SendBatch(ctx context.Context, requests []GenerationID, _ time.Duration) []batch.Result[[]bson.Raw] {
	filters := make(bson.A, len(requests))
	for i, g := range requests {
		filters[i] = g.filter()
	}
	var docs []bson.Raw
	var truncated bool
	cursor, err := r.store.open(ctx, findByID(rawbson.Op("$or", filters), nil, options.Find()))
	if err == nil {
		docs, truncated, err = rawbson.FirstBatch(ctx, cursor)
	}
	byGeneration := map[GenerationID][]bson.Raw{}
	for _, doc := range docs {
		g, _ := generationOf(doc)
		byGeneration[g] = append(byGeneration[g], doc)
	}
	results := make([]batch.Result[[]bson.Raw], len(requests))
	for i, g := range requests {
		results[i] = batch.Result[[]bson.Raw]{Value: byGeneration[g], Err: err, SendAlone: err != nil || truncated}
	}
	return results
}

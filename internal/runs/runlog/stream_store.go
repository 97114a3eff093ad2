package runlog

import (
	"context"
	"fmt"
	"math"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/base/wait"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// chunksPerPage limits one read of a log. The server also limits a reply to 16 MiB.
const chunksPerPage = 200

var withoutValues = rawbson.Op("items.data", 0)

// findPage queries for at most limit chunks, and returns the cursor's first batch and whether more chunks may follow. order is 1 for
// ascending positions and -1 for descending ones. projection may be nil.
func (s *Store) findPage(ctx context.Context, filter, projection bson.D, order, limit int) ([]bson.Raw, bool, error) {
	var docs []bson.Raw
	var more bool
	cursor, err := s.open(ctx, findByID(filter, projection, options.Find().SetSort(rawbson.Op("_id", order)).SetLimit(int64(limit))))
	if err == nil {
		docs, more, err = rawbson.FirstBatch(ctx, cursor)
	}
	if err != nil {
		return nil, false, fmt.Errorf("flow: read a stream: %w", err)
	}
	return docs, more || len(docs) == limit, nil
}

// findChunks is like findPage, but parses the documents.
func (s *Store) findChunks(ctx context.Context, log logID, filter, projection bson.D, order, limit int) ([]*chunk, bool, error) {
	docs, more, err := s.findPage(ctx, filter, projection, order, limit)
	if err != nil {
		return nil, false, err
	}
	chunks := make([]*chunk, len(docs))
	for i, doc := range docs {
		if chunks[i], err = parseChunk(log, doc); err != nil {
			return nil, false, err
		}
	}
	return chunks, more, nil
}

// readChunks returns a page of the chunks that begin after a position.
func (s *Store) readChunks(ctx context.Context, log logID, after int64, projection bson.D) (_ []*chunk, more bool, _ error) {
	return s.findChunks(ctx, log, log.filterBetween(after+1, math.MaxInt64), projection, 1, chunksPerPage)
}

// forEachChunk calls fn for each chunk that begins after a position, until fn returns false.
func (s *Store) forEachChunk(ctx context.Context, log logID, after int64, projection bson.D, fn func(*chunk) bool) error {
	for {
		chunks, more, err := s.readChunks(ctx, log, after, projection)
		for _, c := range chunks {
			after = c.last()
			if !fn(c) {
				return nil
			}
		}
		if err != nil || !more {
			return err
		}
	}
}

// findChunk returns the first and the last position of the last chunk that begins at or before position, or zeros if there is none.
func (s *Store) findChunk(ctx context.Context, log logID, position int64) (first, last int64, err error) {
	chunks, _, err := s.findChunks(ctx, log, log.filterBetween(0, position), withoutValues, -1, 1)
	if len(chunks) == 0 {
		return 0, 0, err
	}
	return chunks[0].first, chunks[0].last(), nil
}

// insertChunk stores c durably, and reports false if another chunk already has its position.
//
// A writer inserts only at the end of the log. If another writer has taken that position, the writer reads the new end and tries again. The
// log therefore has no gaps, and no chunk can appear at a position that a reader has already passed.
func (s *Store) insertChunk(ctx context.Context, c *chunk) (isStored bool, err error) {
	stored, err := s.insertDocument(ctx, c.log.owner(), c.first, c.marshal())
	if err != nil {
		return false, fmt.Errorf("flow: store items of run %q: %w", c.log.Run, err)
	}
	nonce, _ := stored.Lookup("nonce").ObjectIDOK()
	return nonce == c.nonce, nil
}

// journalDelay is twice the interval at which a server flushes its journal by default.
const journalDelay = 200 * time.Millisecond

// awaitDurable waits until a server crash can no longer lose the given chunks or the chunks before them. The chunks come from a query, and
// only a standalone server returns an insert before it is in the journal. Without the wait, a reader could receive items that a crash then
// removes.
//
// An update that changes nothing makes the server flush the journal. If the database user lacks the privilege to write, awaitDurable waits
// for journalDelay instead.
func (s *Store) awaitDurable(ctx context.Context, chunks ...*chunk) error {
	if len(chunks) == 0 {
		return nil
	}
	ctx, cancel := s.support.WithOpTimeout(ctx)
	defer cancel()
	if needed, err := s.Coll.MayReadUnjournaled(ctx); !needed {
		return err
	}
	var keys, nonces bson.A
	for _, c := range chunks {
		keys = append(keys, c.log.owner().key(c.first))
		nonces = append(nonces, c.nonce)
	}
	found, err := s.countJournaled(ctx, bson.D{{Key: "_id", Value: rawbson.Op("$in", keys)}, {Key: "nonce", Value: rawbson.Op("$in", nonces)}})
	if err == nil && found < len(chunks) {
		err = fmt.Errorf("flow: items of run %q have disappeared", chunks[0].log.Run)
	}
	return err
}

func (s *Store) countJournaled(ctx context.Context, filter bson.D) (int, error) {
	if !s.isReadOnly.Load() {
		update := mongo.NewUpdateManyModel().SetFilter(filter).SetUpdate(rawbson.NoChange())
		switch res, err := s.Coll.UpdateUnordered(ctx, []mongo.WriteModel{update}); {
		case err == nil:
			return int(res.MatchedCount), nil
		case !mongox.HasCode(err, mongox.CodeUnauthorized):
			return 0, err
		}
		s.isReadOnly.Store(true)
	}
	if !wait.For(ctx, journalDelay) {
		return 0, ctx.Err()
	}
	docs, err := s.findAll(ctx, filter, document.OnlyID)
	return len(docs), err
}

// trimLog deletes a page of the chunks that were written before cutoff. It always keeps the log's last chunk, because that chunk records
// where the log ends, and positions must never be reused.
func (s *Store) trimLog(ctx context.Context, log logID, cutoff time.Time) (more bool, err error) {
	docs, more, err := s.findPage(ctx, log.filterAll(), rawbson.Op("at", 1), 1, chunksPerPage)
	expired := 0
	for ; expired < len(docs)-1; expired++ {
		if at, _ := docs[expired].Lookup("at").TimeOK(); !at.Before(cutoff) {
			more = false
			break
		}
	}
	if expired == 0 {
		return false, err
	}
	last, _ := chunkPosition(docs[expired-1])
	return more, s.deleteMatching(ctx, log.filterBetween(0, last))
}

// ContinueLog returns the Stream for a rerun of a finished run. The new run appends to the old run's log, so that positions keep
// increasing. ContinueLog reads outside any transaction in ctx.
func (s *Store) ContinueLog(ctx context.Context, id string, old runformat.Stream) (runformat.Stream, error) {
	if !old.Exists() {
		return runformat.Stream{}, nil
	}
	last, err := mongox.RetryValue(mongox.WithoutSession(ctx), func(ctx context.Context) (int64, error) {
		_, last, err := s.findChunk(ctx, logID{old.Origin, id}, math.MaxInt64)
		return last, err
	})
	last = max(last, old.End)
	return runformat.Stream{Origin: old.Origin, Reruns: old.Reruns + 1, Start: last, End: last, TrimmedAt: old.TrimmedAt}, err
}

// LatestItems returns the last items of a run, oldest first. It sends no command if the run has no log.
func (s *Store) LatestItems(ctx context.Context, id, status string, stream runformat.Stream, limit int) (items []Item, _ error) {
	log := logID{stream.Origin, id}
	filter := log.filterBetween(0, stream.MaxPosition(status))
	for more := stream.Exists(); more && len(items) < limit; {
		chunks, hasMore, err := s.findChunks(ctx, log, filter, nil, -1, limit/4)
		if err != nil {
			return nil, err
		}
		for _, c := range chunks {
			if c.reruns < stream.Reruns {
				hasMore = false
				break
			}
			items = append(c.items, items...)
			filter = log.filterBetween(0, c.first-1)
		}
		more = hasMore
	}
	return items[max(len(items)-limit, 0):], nil
}

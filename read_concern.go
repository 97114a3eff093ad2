package mongostore

import (
	"bytes"
	"context"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
	"go.mongodb.org/mongo-driver/v2/mongo/readconcern"
)

// After a failover, the new primary answers a majority read from the last majority commit point that it knows of, so the read can
// miss acknowledged writes. Such a read must not be used to find out whether a write was applied. For example, a relay could miss
// its own lease, conclude that the lease was lost, and not repeat a failed completion. The handler would then be called again.

// reader returns a handle of the executions collection with a certain read concern. In a session, or with a write concern
// weaker than majority, every reader returns the plain handle.
type reader func(context.Context) (*mongo.Collection, error)

func (s *Store) hasFixedReadConcern(ctx context.Context) bool {
	return s.cfg.WriteConcern.W != "majority" || mongo.SessionFromContext(ctx) != nil
}

// durableReader is the reader of Load. It returns no data that a failover can undo, but may be stale during a failover.
//
// On a sharded cluster its reads are linearizable, because shards commit their parts of a transaction at different times.
// Without that, a handler could receive an event and then load an execution that lacks a write of the same transaction.
func (s *Store) durableReader(ctx context.Context) (*mongo.Collection, error) {
	return s.durableReaderOf(ctx, s.executions.Collection)
}

func (s *Store) durableReaderOf(ctx context.Context, coll *mongo.Collection) (*mongo.Collection, error) {
	if s.hasFixedReadConcern(ctx) {
		return coll, nil
	}
	routing, err := s.executions.Routing(ctx)
	if err != nil {
		return nil, err
	}
	return routing.WholeTransactionReader(coll), nil
}

// latestReader returns no data older than this client's acknowledged writes and reads, but may return writes that are
// not yet durable. It uses local read concern, which is safe because the driver never switches back to a former
// primary. A router may switch back, so behind a router the reads are linearizable.
func (s *Store) latestReader(ctx context.Context) (*mongo.Collection, error) {
	return s.latestReaderOf(ctx, s.executions.Collection)
}

func (s *Store) latestReaderOf(ctx context.Context, coll *mongo.Collection) (*mongo.Collection, error) {
	coll, err := s.durableReaderOf(ctx, coll)
	if err != nil || s.hasFixedReadConcern(ctx) || s.isSharded() {
		return coll, err
	}
	return coll.Clone(options.Collection().SetReadConcern(readconcern.Local())), nil
}

// currentReader returns data that is neither stale nor undone by a later failover. Each read costs a majority write.
func (s *Store) currentReader(ctx context.Context) (*mongo.Collection, error) {
	return s.currentReaderOf(ctx, s.executions.Collection)
}

func (s *Store) currentReaderOf(ctx context.Context, coll *mongo.Collection) (*mongo.Collection, error) {
	if s.hasFixedReadConcern(ctx) {
		return coll, nil
	}
	isStandalone, err := s.executions.MayReadUnjournaled(ctx)
	if err != nil || isStandalone { // a standalone has no failovers, and rejects linearizable reads
		return coll, err
	}
	// The read waits for a write of its own, but does not make the primary journal that. It would wait up to 100 ms for the periodic flush.
	if s.executions.MajorityNeedsPrimary() {
		s.notifier.FlushJournalSoon()
	}
	return coll.Clone(options.Collection().SetReadConcern(readconcern.Linearizable())), nil
}

// findAfterUnmatchedWrite reads an execution after a write to it has matched no document. It returns nil if the
// execution does not exist. A local read alone is not enough: the caller could get a conflict with a version 5 that is
// not replicated yet, and then load version 4.
func (s *Store) findAfterUnmatchedWrite(ctx context.Context, id string, fields any) (bson.Raw, error) {
	durable, err := s.findByID(ctx, s.durableReader, id, fields)
	if err != nil {
		return nil, err
	}
	return s.confirmNotStale(ctx, id, fields, durable)
}

// confirmNotStale checks the document durable, which was read with durableReader. It returns that document if a local
// read agrees with it, and otherwise reads the document again with currentReader.
func (s *Store) confirmNotStale(ctx context.Context, id string, fields any, durable bson.Raw) (bson.Raw, error) {
	if s.hasFixedReadConcern(ctx) || s.isSharded() || s.isStandalone(ctx) { // all readers show the same data
		return durable, nil
	}
	latest, err := s.findByID(ctx, s.latestReader, id, fields)
	if err != nil || bytes.Equal(durable, latest) {
		return latest, err
	}
	return s.findByID(ctx, s.currentReader, id, fields)
}

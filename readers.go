package mongostore

import (
	"bytes"
	"context"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
	"go.mongodb.org/mongo-driver/v2/mongo/readconcern"
)

// A new primary answers a majority read from the last commit point that it heard of, so the read can miss acknowledged
// writes. If such a read decided what a write has done, a relay could take its lease for lost, and never repeat a failed
// completion. The handler would then be called again.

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
	if s.hasFixedReadConcern(ctx) {
		return s.executions.Collection, nil
	}
	routing, err := s.executions.Routing(ctx)
	if err != nil {
		return nil, err
	}
	return routing.WholeTransactionReader(s.executions.Collection), nil
}

// latestReader returns no data older than this client's acknowledged writes and reads, but may return writes that are not
// yet durable. Its reads are local, which is safe because the driver never returns to a former primary. A router may do
// so, and there the reads are linearizable.
func (s *Store) latestReader(ctx context.Context) (*mongo.Collection, error) {
	coll, err := s.durableReader(ctx)
	if err != nil || s.hasFixedReadConcern(ctx) || s.isSharded() {
		return coll, err
	}
	return coll.Clone(options.Collection().SetReadConcern(readconcern.Local())), nil
}

// currentReader returns data that is neither stale nor undone by a later failover. Each read costs a majority write.
func (s *Store) currentReader(ctx context.Context) (*mongo.Collection, error) {
	if s.hasFixedReadConcern(ctx) {
		return s.executions.Collection, nil
	}
	isStandalone, err := s.executions.MayReadUnjournaled(ctx)
	if err != nil || isStandalone { // a standalone has no failovers, and rejects linearizable reads
		return s.executions.Collection, err
	}
	return s.executions.Clone(options.Collection().SetReadConcern(readconcern.Linearizable())), nil
}

// findAfterUnmatchedWrite reads the execution that an acknowledged write has not matched, or returns nil. A local read alone would
// not do: a caller could get a conflict with an unreplicated version 5, and then load version 4.
func (s *Store) findAfterUnmatchedWrite(ctx context.Context, id string, fields any) (bson.Raw, error) {
	durable, err := s.findByID(ctx, s.durableReader, id, fields)
	if err != nil {
		return nil, err
	}
	return s.confirmNotStale(ctx, id, fields, durable)
}

// confirmNotStale returns the result of durableReader if a local read agrees with it, and otherwise that of a current read.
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

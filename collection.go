package mongostore

import (
	"context"
	"errors"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
	"go.mongodb.org/mongo-driver/v2/mongo/readconcern"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/base/sharding"
	"github.com/execstore/mongostore/internal/storage/document"
)

// This file has the finds and updates on the executions collection that many methods share.

// findExecutionDocs returns all results of q, usually in one round trip.
func (s *Store) findExecutionDocs(ctx context.Context, q document.Query) ([]bson.Raw, error) {
	ctx, cancel := s.withOpTimeout(ctx)
	defer cancel()
	opts := options.Find().SetProjection(q.Fields).SetSort(q.Sort).SetBatchSize(rawbson.MaxBatchSize)
	if q.Limit > 0 {
		opts.SetLimit(int64(q.Limit))
	}
	if q.Skip > 0 {
		opts.SetSkip(int64(q.Skip))
	}
	coll := s.executions.Collection
	if q.IsLocal {
		coll = coll.Clone(options.Collection().SetReadConcern(readconcern.Local()))
	}
	cursor, err := coll.Find(ctx, q.Filter, opts, options.Find().SetHint(q.Hint))
	if q.Hint != nil && mongox.HasCode(err, mongox.CodeBadValue) { // the hinted index is missing, as before Setup
		cursor, err = coll.Find(ctx, q.Filter, opts)
	}
	if err != nil {
		return nil, err
	}
	s.executions.Pool().LearnSize(cursor)
	return rawbson.ReadAll(ctx, cursor)
}

// pollExecutionDocs is like findExecutionDocs, but does not wait for an unavailable shard. If partial is true, docs
// lacks that shard's documents.
func (s *Store) pollExecutionDocs(ctx context.Context, q document.Query) (docs []bson.Raw, partial bool, err error) {
	ctx, cancel := s.withOpTimeout(ctx)
	defer cancel()
	routing, err := s.executions.Routing(ctx)
	if err != nil {
		return nil, false, err
	}
	concern := readConcern(s.cfg)
	if q.IsLocal {
		concern = readconcern.Local()
	}
	return routing.Poll(ctx, sharding.Poll{
		Coll: s.executions.Collection, ReadConcern: concern.Level, MinTimeout: s.claims.minPollTimeout,
		Filter: q.Filter, Fields: q.Fields, Sort: q.Sort, Hint: q.Hint, Skip: q.Skip, Limit: q.Limit,
		ReadAll: func(ctx context.Context) ([]bson.Raw, error) { return s.findExecutionDocs(ctx, q) },
	})
}

// findByIDs returns all results of a query that selects by ID.
func (s *Store) findByIDs(ctx context.Context, from reader, q document.Query) ([]bson.Raw, error) {
	ctx, cancel := s.withOpTimeout(ctx)
	defer cancel()
	coll, err := from(ctx)
	if err != nil {
		return nil, err
	}
	return rawbson.FindAll(ctx, coll, q.Filter, options.Find().SetProjection(q.Fields).SetHint(q.Hint).SetBatchSize(rawbson.MaxBatchSize))
}

// findOne reads the given fields of one document. It returns mongo.ErrNoDocuments if none matches.
func (s *Store) findOne(ctx context.Context, from reader, filter, fields any) (bson.Raw, error) {
	find := func(ctx context.Context) (bson.Raw, error) { return s.tryFindOne(ctx, from, filter, fields) }
	return mongox.RetryCall(ctx, s.cfg.OpTimeout, find)
}

// findByID is like findOne, but returns nil if the document does not exist.
func (s *Store) findByID(ctx context.Context, from reader, id string, fields any) (bson.Raw, error) {
	doc, err := s.findOne(ctx, from, document.ByID(id), fields)
	if errors.Is(err, mongo.ErrNoDocuments) {
		return nil, nil
	}
	return doc, err
}

func (s *Store) tryFindOne(ctx context.Context, from reader, filter, fields any) (bson.Raw, error) {
	ctx, cancel := s.withOpTimeout(ctx)
	defer cancel()
	coll, err := from(ctx)
	if err != nil {
		return nil, err
	}
	return findOneWithRetry(ctx, coll, filter, options.FindOne().SetProjection(fields))
}

// findOneWithRetry retries a failed read once outside a transaction, even if the client has retryable reads disabled.
func findOneWithRetry(ctx context.Context, coll *mongo.Collection, filter any, opts *options.FindOneOptionsBuilder) (bson.Raw, error) {
	doc, err := coll.FindOne(ctx, filter, opts).Raw()
	isAnswered := err == nil || errors.Is(err, mongo.ErrNoDocuments)
	if isAnswered || mongox.IsNotSent(err) || mongox.IsOverloaded(err) || mongo.SessionFromContext(ctx) != nil {
		return doc, err
	}
	return coll.FindOne(ctx, filter, opts).Raw()
}

func (s *Store) executionExists(ctx context.Context, from reader, filter bson.D) (bool, error) {
	_, err := s.findOne(ctx, from, filter, document.OnlyID)
	if errors.Is(err, mongo.ErrNoDocuments) {
		return false, nil
	}
	return err == nil, err
}

// updateWithRetry runs an update, and retries it once after an error that leaves the outcome unknown. The
// update must be idempotent.
func (s *Store) updateWithRetry(ctx context.Context, filter bson.D, update any) (matched int64, err error) {
	matched, _, err = s.updateAndResendOnce(ctx, filter, update)
	return matched, err
}

// updateAndResendOnce is like updateWithRetry, and also reports whether it has sent the update more than once.
func (s *Store) updateAndResendOnce(ctx context.Context, filter bson.D, update any) (matched int64, resent bool, err error) {
	var res *mongo.UpdateResult
	send := func(ctx context.Context) error {
		resent = resent || writeMayHaveApplied(err) // an earlier try that was never sent does not count
		ctx, cancel := s.withOpTimeout(ctx)
		defer cancel()
		res, err = s.executions.UpdateOne(ctx, filter, update)
		return err
	}
	for mongox.Retry(ctx, send) != nil {
		if resent || !writeMayHaveApplied(err) || ctx.Err() != nil || !new(mongox.Backoff).Wait(ctx, err, 0) {
			return 0, resent, err
		}
	}
	return res.MatchedCount, resent, nil
}

// updateExecutions updates n executions in one command. The function build returns the filter and the update for the
// executions in the index range [from, to). It is called once for all n executions, or, behind a router, once for each.
func (s *Store) updateExecutions(ctx context.Context, n int, build func(from, to int) (bson.D, any)) (*mongo.BulkWriteResult, error) {
	ctx, cancel := s.withOpTimeout(ctx)
	defer cancel()
	routing, err := s.executions.Routing(ctx)
	if err != nil {
		return nil, err
	}
	return s.executions.UpdateUnordered(ctx, routing.Updates(n, document.OnlyID, build))
}

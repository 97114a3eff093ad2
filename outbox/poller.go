package outbox

import (
	"context"
	"sync/atomic"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/base/sharding"
)

// poller runs the queries with which one operation, such as a claim, polls for deliveries, and records whether their
// results were incomplete. It is safe for concurrent use.
type poller struct {
	store        *Store
	waitsForAll  bool        // fail instead of skipping a shard that does not answer
	skippedShard atomic.Bool // a query skipped a shard that did not answer
	omittedWork  atomic.Bool // a due delivery was left out, because a shard has not finished committing a transaction

	dueReadAt bson.Timestamp // behind a router, the cluster time of the latest findDue
}

func (s *Store) newPoller(waitsForAll bool) *poller {
	return &poller{store: s, waitsForAll: waitsForAll}
}

func (p *poller) findDeliveries(ctx context.Context, q sharding.Poll) ([]bson.Raw, error) {
	q.Coll = p.store.deliveries
	docs, _, err := p.find(ctx, p.store.routing(), q)
	return docs, err
}

// findDue is findDeliveries for the query from which a claim selects its deliveries. Its calls must not overlap.
func (p *poller) findDue(ctx context.Context, q sharding.Poll) (docs []bson.Raw, err error) {
	if !p.store.routing().IsSharded() {
		return p.findDeliveries(ctx, q)
	}
	ctx, cancel := p.store.withOpTimeout(ctx) // inside a session, a distant deadline would replace the timeout
	defer cancel()
	p.dueReadAt, err = sharding.ClusterTimeOf(ctx, p.store.client, func(ctx context.Context) (err error) {
		docs, err = p.findDeliveries(ctx, q)
		return err
	})
	return docs, err
}

func (p *poller) find(ctx context.Context, routing sharding.Routing, q sharding.Poll) (docs []bson.Raw, partial bool, err error) {
	q.ReadConcern = "local"
	q.MinTimeout = p.store.minPollTimeout
	q.ReadAll = func(ctx context.Context) ([]bson.Raw, error) {
		return p.store.find(ctx, q.Coll, q.Filter, findOptions(q))
	}
	if p.waitsForAll {
		routing = sharding.Direct
	}
	ctx, cancel := p.store.withOpTimeout(ctx)
	defer cancel()
	docs, partial, err = routing.Poll(ctx, q)
	if partial {
		p.skippedShard.Store(true)
	}
	return docs, partial, err
}

func findOptions(q sharding.Poll) *options.FindOptionsBuilder {
	opts := options.Find().SetSort(q.Sort).SetProjection(q.Fields)
	if q.Skip > 0 {
		opts.SetSkip(int64(q.Skip))
	}
	if q.Limit > 0 {
		opts.SetLimit(int64(q.Limit))
	}
	return opts
}

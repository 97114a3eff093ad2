package outbox

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/runner"
	"github.com/execstore/mongostore/internal/sharding"
)

// Shards commit their parts of a transaction at different times. So before a claim trusts that an event or an
// earlier delivery does not exist, it makes a read that waits for late commits. Such a read also waits for a shard
// that is down, so the methods in this file keep it from delaying the other deliveries.

const (
	lateShardTimeout     = 2 * time.Second  // how long the rest of a claim waits for a delivery whose data is late
	blockedKeyQueueDelay = 20 * time.Second // how long claims skip a queue that could not be read in time
	outagePageSize       = 200              // due deliveries that a claim reads at least while a shard is silent
	outagePostponement   = 5 * time.Second  // delay for a delivery whose event is unavailable, if many are in the way
)

// unavailableError reports that only a part of a read succeeded. A claim gives back the leases that depend on the rest.
type unavailableError struct{ cause error }

func (e *unavailableError) Error() string { return e.cause.Error() }
func (e *unavailableError) Unwrap() error { return e.cause }

// duePageSize reads ahead during an outage, because every poll then takes its whole timeout.
func (q *routerQueries) duePageSize(size int) int {
	if q.routing().IsDegraded() || q.eventRouting.IsDegraded() {
		return max(size, outagePageSize)
	}
	return size
}

// omitUnavailable sends no command while all shards answer. If postpone is set, it delays the deliveries whose
// events are unavailable, so that no number of them can hide the others from a claim.
func (q *routerQueries) omitUnavailable(ctx context.Context, p *poller, due []storedDelivery, postpone bool) ([]storedDelivery, error) {
	due = slices.DeleteFunc(due, func(d storedDelivery) bool { return q.blockedKeyQueues.contains(d.keyQueueName) })
	if len(due) == 0 || !p.skippedShard.Load() && !q.eventRouting.IsDegraded() {
		return due, nil
	}
	docs, partial, err := p.find(ctx, q.eventRouting, sharding.Poll{
		Coll: q.events, Filter: kv("_id", inOperatorCondition(mapSlice(due, eventIDOf))), Fields: kv("_id", 1),
	})
	if err != nil || !partial {
		return due, err
	}
	stored, now := indexDocsByID(docs), q.now()
	var unavailable []deliveryRef
	due = slices.DeleteFunc(due, func(d storedDelivery) bool {
		if stored[d.eventID] == nil {
			unavailable = append(unavailable, d.ref)
		}
		return stored[d.eventID] == nil
	})
	if postpone && len(unavailable) >= outagePageSize/2 {
		_, err = q.updateDeliveries(ctx, q.updateEach(unavailable, kv("status", statusPending, "due_at", kv("$lte", now)),
			kv("$set", kv("due_at", now.Add(outagePostponement))))...)
	}
	return due, err
}

func (q *routerQueries) readLeasedEvents(ctx context.Context, p *poller, ids []string) (map[string]bson.Raw, error) {
	docs, partial, err := p.find(ctx, q.eventRouting, sharding.Poll{Coll: q.events, Filter: kv("_id", inOperatorCondition(ids))})
	found := indexDocsByID(docs)
	if partial {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, lateShardTimeout)
		defer cancel()
	}
	if err == nil {
		err = q.confirmMissingEvents(ctx, ids, found)
	}
	if err != nil {
		return found, &unavailableError{err}
	}
	return found, nil
}

func (q *routerQueries) confirmMissingEvents(ctx context.Context, ids []string, found map[string]bson.Raw) error {
	docs, err := q.findByIDs(ctx, q.routing().WholeTransactionReader(q.events), itemsNotInSet(ids, found))
	maps.Copy(found, indexDocsByID(docs))
	return err
}

// readLeasedKeyQueues waits for late commits. Publishers of a key are serialized only by its counter, which may be
// on another shard, so a delivery can appear before its predecessor does.
func (q *routerQueries) readLeasedKeyQueues(ctx context.Context, names []string, unkeyed bson.D) (map[string]*keyQueueSnapshot, error) {
	names, snapshots := newKeyQueueSnapshots(names)
	if unkeyed != nil {
		docs, err := q.find(ctx, q.deliveries, unkeyed, options.Find().SetHint(q.routing().IDHint()))
		if err != nil {
			return nil, err
		}
		snapshots[""] = &keyQueueSnapshot{pendingOrLeased: mapSlice(docs, decodeDelivery)}
	}
	coll := q.routing().WholeTransactionReader(q.deliveries)
	short, cancel := context.WithTimeout(ctx, lateShardTimeout)
	defer cancel()
	if err := q.fillLeasedKeyQueues(short, coll, names, snapshots); !mongo.IsTimeout(err) || ctx.Err() != nil {
		return snapshots, err
	}
	return snapshots, q.fillKeyQueuesOneByOne(ctx, coll, names, snapshots)
}

// fillKeyQueuesOneByOne isolates the queues that cannot be read. A transaction whose coordinator is down stays
// undecided, and blocks reads even on a healthy shard. The time limit starts when one queue has been read, because
// until then the server may just be slow.
func (q *routerQueries) fillKeyQueuesOneByOne(ctx context.Context, coll *mongo.Collection, names []string, snapshots map[string]*keyQueueSnapshot) error {
	reading, cancel := q.withOpTimeout(ctx)
	defer cancel()
	startTimeLimit := sync.OnceFunc(func() { time.AfterFunc(lateShardTimeout, cancel) })
	errs := make([]error, len(names))
	runner.RunConcurrently(len(names), func(i int) {
		started := reading.Err() == nil
		own := map[string]*keyQueueSnapshot{names[i]: snapshots[names[i]]}
		switch errs[i] = q.fillLeasedKeyQueues(reading, coll, names[i:i+1], own); {
		case errs[i] == nil:
			startTimeLimit()
		case started && ctx.Err() == nil:
			q.blockedKeyQueues.add(names[i], blockedKeyQueueDelay)
		}
		snapshots[names[i]].unavailable = errs[i] != nil
	})
	if err := cmp.Or(errs...); err != nil {
		return &unavailableError{err}
	}
	return nil
}

// expiringSet is a set of names that each leave it after a while. It is safe for concurrent use.
type expiringSet struct {
	mu    sync.Mutex
	until map[string]time.Time
}

func (s *expiringSet) add(name string, d time.Duration) {
	s.mu.Lock()
	defer s.mu.Unlock()
	now := time.Now()
	if maps.DeleteFunc(s.until, func(_ string, until time.Time) bool { return until.Before(now) }); s.until == nil {
		s.until = map[string]time.Time{}
	}
	s.until[name] = now.Add(d)
}

func (s *expiringSet) contains(name string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return time.Now().Before(s.until[name])
}

package outbox

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/mongox"
	"github.com/execstore/mongostore/internal/rawbson"
	"github.com/execstore/mongostore/internal/sharding"
	"github.com/execstore/mongostore/internal/wait"
)

// Shards commit their parts of a transaction at different times. So before a claim trusts that an event or an
// earlier delivery does not exist, it makes a read that waits for late commits. A transaction whose coordinator is
// down stays undecided, and blocks such a read even on a healthy shard. The methods in this file keep it from
// delaying the other deliveries.

const (
	lateCommitWait           = 250 * time.Millisecond // a claim waits twice this long for a late commit
	exhaustiveLateCommitWait = 2 * time.Second        // replaces lateCommitWait if there is no other work
	blockedDeliveryDelay     = 5 * time.Second        // how long claims skip a delivery after that wait
)

var errUndecidedTransaction = errors.New("a delivery waits for a transaction that a shard has not finished committing")

// awaitLateCommit runs read, which waits for late commits, and returns errUndecidedTransaction if it is blocked.
// control is the same query without that wait. It tells a blocked read from a slow one: the time limit starts
// when control has returned, and grows with the time that it took.
func awaitLateCommit(ctx context.Context, p *poller, read, control func(context.Context) error) error {
	patience := lateCommitWait
	if p.waitsForAll {
		patience = exhaustiveLateCommitWait
	}
	ctx, cancel := context.WithCancelCause(ctx)
	var watchdog sync.WaitGroup
	watchdog.Go(func() {
		if !wait.For(ctx, patience) {
			return
		}
		if began := time.Now(); control(ctx) == nil && wait.For(ctx, patience+time.Since(began)) {
			cancel(errUndecidedTransaction)
		}
	})
	err := read(ctx)
	cancel(nil)
	watchdog.Wait()
	if cause := context.Cause(ctx); err != nil && errors.Is(cause, errUndecidedTransaction) {
		return cause
	}
	return err
}

// skipIfBlocked makes claims skip d for a while if err says that a transaction blocks it.
func (q *routerQueries) skipIfBlocked(p *poller, d storedDelivery, err error) {
	if errors.Is(err, errUndecidedTransaction) {
		q.blockedDeliveries.add(d.id, blockedDeliveryDelay)
		p.omittedWork.Store(true)
		q.rateLimitedLog.Warn("outbox: a delivery waits for a transaction that a shard has not finished committing", "delivery", d.id)
	}
}

// omitBlocked removes the deliveries that were blocked recently, unless p must find all due work.
func (q *routerQueries) omitBlocked(p *poller, due []storedDelivery) []storedDelivery {
	if p.waitsForAll {
		return due
	}
	kept := slices.DeleteFunc(due, func(d storedDelivery) bool { return q.blockedDeliveries.contains(d.id) })
	if len(kept) < len(due) {
		p.omittedWork.Store(true)
	}
	return kept
}

// awaitLateEvents adds to found the events of the leased deliveries that a local read has missed.
func (q *routerQueries) awaitLateEvents(ctx context.Context, p *poller, leased []storedDelivery, found map[string]bson.Raw) error {
	late := slices.DeleteFunc(slices.Clone(leased), func(d storedDelivery) bool { return found[d.eventID] != nil })
	if len(late) == 0 {
		return nil
	}
	ids := mapSlice(late, eventIDOf)
	err := awaitLateCommit(ctx, p, func(ctx context.Context) error { return q.confirmMissingEvents(ctx, ids, found) },
		func(ctx context.Context) error {
			_, err := q.findByIDs(ctx, q.events, ids)
			return err
		})
	for _, d := range late {
		q.skipIfBlocked(p, d, err)
	}
	return err
}

func (q *routerQueries) confirmMissingEvents(ctx context.Context, ids []string, found map[string]bson.Raw) error {
	docs, err := q.findByIDs(ctx, q.routing().WholeTransactionReader(q.events), itemsNotInSet(ids, found))
	maps.Copy(found, indexDocsByID(docs))
	return err
}

// readLeasedKeyQueues waits for late commits first, and then reads the queues without waiting. A read that waits
// also does so for an index entry next to its range, and in a nearly empty index that is true of every queue.
func (q *routerQueries) readLeasedKeyQueues(ctx context.Context, p *poller, keyed []storedDelivery, unkeyed bson.D) (map[string]*keyQueueSnapshot, error) {
	names, snapshots := newKeyQueueSnapshots(mapSlice(keyed, keyQueueNameOf))
	if unkeyed != nil {
		docs, err := q.find(ctx, q.deliveries, unkeyed, options.Find().SetHint(q.routing().IDHint()))
		if err != nil {
			return nil, err
		}
		snapshots[""] = &keyQueueSnapshot{pendingOrLeased: mapSlice(docs, decodeDelivery)}
	}
	checking, cancel := q.withOpTimeout(ctx)
	defer cancel()
	errs := make([]error, len(keyed))
	wait.RunConcurrently(len(keyed), func(i int) {
		v := snapshots[keyed[i].keyQueueName] // a claim leases one delivery per queue
		v.previousIsUnfinished, errs[i] = q.isPreviousUnfinished(checking, p, keyed[i])
		v.unavailable = errs[i] != nil
		q.skipIfBlocked(p, keyed[i], errs[i])
	})
	names = slices.DeleteFunc(names, func(name string) bool { return snapshots[name].unavailable })
	if err := q.fillLeasedKeyQueues(ctx, names, snapshots); err != nil {
		return nil, err
	}
	if err := cmp.Or(errs...); err != nil {
		return snapshots, &unavailableError{err}
	}
	return snapshots, nil
}

// isPreviousUnfinished reads the delivery before d in its queue, whatever its status. Publishers of a key are
// serialized only by its counter, which may be on another shard, so d can appear before its predecessor does. The
// read waits for any late commit between the two. The previous delivery makes the same check for those before it.
func (q *routerQueries) isPreviousUnfinished(ctx context.Context, p *poller, d storedDelivery) (bool, error) {
	if d.sequence <= 1 {
		return false, nil
	}
	var previous bson.Raw
	err := awaitLateCommit(ctx, p, func(ctx context.Context) error {
		return sharding.AwaitingLateCommits(ctx, q.client, func(ctx context.Context) (err error) {
			previous, err = q.findPrevious(ctx, d)
			return err
		})
	}, func(ctx context.Context) error {
		_, err := q.findPrevious(ctx, d)
		return err
	})
	return rawbson.String(previous.Lookup("active_lane")) == d.keyQueueName || rawbson.String(previous.Lookup("waiting_lane")) == d.keyQueueName, err
}

// findPrevious returns nil if d's handler has no earlier delivery of the key. The hint keeps the planner from trying
// indexes in which it would wait for other keys.
func (q *routerQueries) findPrevious(ctx context.Context, d storedDelivery) (bson.Raw, error) {
	ofHandler := kv("$gte", d.handlerID+":", "$lt", d.handlerID+";") // unlike the field handler, _id is in the index
	filter := kv("key", d.orderingKey, "sequence", kv("$lt", d.sequence), "_id", ofHandler)
	opts := options.FindOne().SetSort(kv("key", -1, "sequence", -1)).SetProjection(kv("active_lane", 1, "waiting_lane", 1))
	doc, err := q.deliveries.FindOne(ctx, filter, opts, options.FindOne().SetHint(kv("key", 1, "sequence", 1, "_id", 1))).Raw()
	if mongox.HasCode(err, mongox.CodeBadValue, mongox.CodeIndexNotFound) { // a missing index only makes claims slow
		doc, err = q.deliveries.FindOne(ctx, filter, opts).Raw()
	}
	if errors.Is(err, mongo.ErrNoDocuments) {
		return nil, nil
	}
	return doc, err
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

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

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/base/sharding"
	"github.com/execstore/mongostore/internal/base/wait"
)

// Shards commit their parts of a transaction at different times. A "late commit" is a part that one shard has yet to
// commit, while another shard's part is already visible. Before a claim concludes that an event or an earlier delivery
// does not exist, it therefore makes a read that waits for late commits.
//
// If the transaction's coordinator is down, the transaction stays undecided, and blocks that read even on a healthy
// shard. The methods in this file keep such a transaction from delaying other deliveries.

const (
	lateCommitWait           = 250 * time.Millisecond // a claim waits about twice this long for a late commit; see awaitLateCommit
	exhaustiveLateCommitWait = 2 * time.Second        // replaces lateCommitWait if there is no other work
	lateCommitSkipPeriod     = 5 * time.Second        // how long claims skip a delivery after that wait has timed out
)

var errUndecidedTransaction = errors.New("a delivery waits for a transaction that a shard has not finished committing")

// awaitLateCommit calls the function read, which runs a query that waits for late commits. If an undecided transaction
// blocks that query, awaitLateCommit cancels it and returns errUndecidedTransaction.
//
// A fixed timeout would mistake a slow server for such a transaction. So if the query has not returned after the
// timeout, awaitLateCommit calls the function control, which runs the same query without waiting for late commits. Once
// that has succeeded, the first query gets the timeout again, plus the time that the second one took.
func awaitLateCommit(ctx context.Context, p *poller, read, control func(context.Context) error) error {
	timeout := lateCommitWait
	if p.waitsForAll {
		timeout = exhaustiveLateCommitWait
	}
	ctx, cancel := context.WithCancelCause(ctx)
	var watchdog sync.WaitGroup
	watchdog.Go(func() {
		if !wait.For(ctx, timeout) {
			return
		}
		if began := time.Now(); control(ctx) == nil && wait.For(ctx, timeout+time.Since(began)) {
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

// skipIfAwaitingCommit makes claims skip d for a while if err is errUndecidedTransaction.
func (q *routerQueries) skipIfAwaitingCommit(p *poller, d storedDelivery, err error) {
	if errors.Is(err, errUndecidedTransaction) {
		q.awaitingCommit.add(d.id, lateCommitSkipPeriod)
		p.omittedWork.Store(true)
		q.rateLimitedLog.Warn("outbox: a delivery waits for a transaction that a shard has not finished committing", "delivery", d.id)
	}
}

// omitAwaitingCommit removes the deliveries that skipIfAwaitingCommit has recently recorded, unless p must find all due work.
func (q *routerQueries) omitAwaitingCommit(p *poller, due []storedDelivery) []storedDelivery {
	if p.waitsForAll {
		return due
	}
	kept := slices.DeleteFunc(due, func(d storedDelivery) bool { return q.awaitingCommit.contains(d.id) })
	if len(kept) < len(due) {
		p.omittedWork.Store(true)
	}
	return kept
}

// awaitLateEvents reads the events of the leased deliveries that a local read has missed, and adds them to the map found.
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
		q.skipIfAwaitingCommit(p, d, err)
	}
	return err
}

func (q *routerQueries) confirmMissingEvents(ctx context.Context, ids []string, found map[string]bson.Raw) error {
	docs, err := q.findByIDs(ctx, q.routing().WholeTransactionReader(q.events), itemsNotInSet(ids, found))
	maps.Copy(found, indexDocsByID(docs))
	return err
}

// readLeasedKeyQueues works in two steps. It first waits for any late commit of each delivery's predecessor. It then reads
// the queues with queries that do not wait.
//
// The queries of the second step must not wait, because a waiting read is also blocked by an uncommitted index entry
// next to the range that it scans. The indexes on the queue names are nearly empty, so one undecided transaction would
// block the reads of all queues.
func (q *routerQueries) readLeasedKeyQueues(ctx context.Context, p *poller, keyed []storedDelivery, unkeyed bson.D) (map[string]*keyQueueSnapshot, error) {
	_, snapshots := newKeyQueueSnapshots(mapSlice(keyed, keyQueueNameOf))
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
		v.hasUnfinishedPredecessor, errs[i] = q.isPreviousUnfinished(checking, p, keyed[i])
		v.unavailable = errs[i] != nil
		q.skipIfAwaitingCommit(p, keyed[i], errs[i])
	})
	available := slices.DeleteFunc(slices.Clone(keyed), func(d storedDelivery) bool { return snapshots[d.keyQueueName].unavailable })
	if err := q.fillLeasedKeyQueues(ctx, available, snapshots); err != nil {
		return nil, err
	}
	if err := cmp.Or(errs...); err != nil {
		return snapshots, &unavailableError{err}
	}
	return snapshots, nil
}

// isPreviousUnfinished reports whether the delivery just before d in its queue is unfinished.
//
// The read waits for late commits. Only the key's counter serializes the publishers of a key, and that counter may be on another
// shard than the key's deliveries. So event 2 can become visible while the shard of the deliveries is still committing event 1,
// and a plain read would let event 2 run first. The read also waits until the server has reached the cluster time at which the
// claim found d, because a new primary's majority read could otherwise miss the predecessor altogether.
//
// One predecessor is enough, because the claim of that predecessor has made the same check. An even earlier delivery can
// then be unfinished only after a requeue, and fillLeasedKeyQueues finds it.
func (q *routerQueries) isPreviousUnfinished(ctx context.Context, p *poller, d storedDelivery) (bool, error) {
	if d.sequence <= 1 {
		return false, nil
	}
	var previous bson.Raw
	err := awaitLateCommit(ctx, p, func(ctx context.Context) error {
		return sharding.ReadAfter(ctx, q.client, p.dueReadAt, func(ctx context.Context) (err error) {
			previous, err = q.findPrevious(ctx, d)
			return err
		})
	}, func(ctx context.Context) error {
		_, err := q.findPrevious(ctx, d)
		return err
	})
	active := rawbson.String(previous.Lookup("active_lane"))
	waiting := rawbson.String(previous.Lookup("waiting_lane"))
	return active == d.keyQueueName || waiting == d.keyQueueName, err
}

// findPrevious returns the delivery just before d with the same handler and key, or nil. It skips deliveries that were
// dead-lettered without a claim (see outOfTurnField), because no claim has checked their predecessors.
//
// Without the hint, the query planner would also try other indexes, where it would wait for late commits of other keys.
func (q *routerQueries) findPrevious(ctx context.Context, d storedDelivery) (bson.Raw, error) {
	ofHandler := kv("$gte", d.handlerID+":", "$lt", d.handlerID+";") // filter by _id prefix, because the index lacks the field handler
	finishedOutOfTurn := kv(outOfTurnField, true, "finished_at", kv("$exists", true))
	filter := kv("key", d.orderingKey, "sequence", kv("$lt", d.sequence), "_id", ofHandler, "$nor", bson.A{finishedOutOfTurn})
	opts := options.FindOne().SetSort(kv("key", -1, "sequence", -1)).SetProjection(kv("active_lane", 1, "waiting_lane", 1))
	doc, err := q.deliveriesWithMajorityRead.FindOne(ctx, filter, opts, options.FindOne().SetHint(kv("key", 1, "sequence", 1, "_id", 1))).Raw()
	if mongox.HasCode(err, mongox.CodeBadValue, mongox.CodeIndexNotFound) { // a missing index only makes claims slow
		doc, err = q.deliveriesWithMajorityRead.FindOne(ctx, filter, opts).Raw()
	}
	if errors.Is(err, mongo.ErrNoDocuments) {
		return nil, nil
	}
	return doc, err
}

// expiringSet is a set of names, each with an expiry time. It is safe for concurrent use.
type expiringSet struct {
	mu    sync.Mutex
	until map[string]time.Time
}

func (s *expiringSet) add(name string, d time.Duration) {
	s.mu.Lock()
	defer s.mu.Unlock()
	now := time.Now()
	maps.DeleteFunc(s.until, func(_ string, until time.Time) bool { return until.Before(now) })
	if s.until == nil {
		s.until = map[string]time.Time{}
	}
	s.until[name] = now.Add(d)
}

func (s *expiringSet) contains(name string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return time.Now().Before(s.until[name])
}

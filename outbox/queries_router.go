package outbox

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/base/sharding"
	"github.com/execstore/mongostore/internal/base/wait"
)

// routerQueries implements topologyQueries behind a router. It uses finds with a sort and a limit, not aggregations.
// Across shards, a $group reads all its input and loses the order, and an aggregation cannot skip an unresponsive shard.
type routerQueries struct {
	*Store
	deliveriesWithMajorityRead *mongo.Collection

	eventRouting   sharding.Routing // tracks outages for events, which may be on other shards than deliveries
	awaitingCommit expiringSet      // IDs of deliveries whose checks an undecided transaction has blocked
}

// locate first queries for the deliveries that have a token in tokens, and skips shards that do not answer. A worker can
// therefore finish its delivery while another shard is down. The query for the remaining IDs needs every shard.
func (q *routerQueries) locate(ctx context.Context, ids []string, tokens map[string]string) ([]deliveryRef, error) {
	fields := kv(shardKeyField, 1, "token", 1)
	holders := make(map[string]deliveryRef, len(tokens))
	addHolders := func(docs []bson.Raw) {
		for _, doc := range docs {
			ref := refOf(doc)
			if token, given := tokens[ref.id]; given && token == rawbson.String(doc.Lookup("token")) {
				holders[ref.id] = ref
			}
		}
	}
	for _, chunk := range splitIntoCommandBatches(mapKeys(tokens)) {
		docs, err := q.newPoller(false).findDeliveries(ctx, sharding.Poll{Filter: kv("_id", inOperatorCondition(chunk)), Fields: fields})
		if err != nil {
			return nil, err
		}
		addHolders(docs)
	}
	docs, err := q.findByIDs(ctx, q.routing().WholeTransactionReader(q.deliveries), itemsNotInSet(ids, holders), options.Find().SetProjection(fields))
	addHolders(docs)
	others := slices.DeleteFunc(mapSlice(docs, refOf), func(ref deliveryRef) bool { return holders[ref.id].id != "" })
	return slices.AppendSeq(others, maps.Values(holders)), err
}

// fillKeyQueues reads the waiting deliveries before the active ones. In the other order, both queries would miss a delivery
// that changes from waiting to pending between them.
func (q *routerQueries) fillKeyQueues(ctx context.Context, names []string, snapshots map[string]*keyQueueSnapshot) error {
	if err := q.fillFirstWaiting(ctx, q.deliveries, names, snapshots); err != nil {
		return err
	}
	return q.fillActive(ctx, q.deliveries, names, snapshots)
}

func (q *routerQueries) fillFirstWaiting(
	ctx context.Context, from *mongo.Collection, names []string, snapshots map[string]*keyQueueSnapshot,
) error {
	waiting, err := firstOfEachGroup(ctx, "waiting_lane", names, func(names []string, limit int) ([]bson.Raw, error) {
		return q.find(ctx, from, q.filterByKeyQueues("waiting_lane", names), options.Find().SetLimit(int64(limit)).
			SetSort(kv("waiting_lane", 1, "sequence", 1)).SetProjection(kv("waiting_lane", 1, "sequence", 1, "available_at", 1)))
	})
	for _, doc := range waiting {
		queue := snapshots[rawbson.String(doc.Lookup("waiting_lane"))]
		queue.setFirstWaiting(doc.Lookup("_id"), doc.Lookup("sequence"), doc.Lookup("available_at"))
	}
	return err
}

func (q *routerQueries) fillActive(
	ctx context.Context, from *mongo.Collection, names []string, snapshots map[string]*keyQueueSnapshot,
) error {
	active, err := q.findActiveDeliveries(ctx, from, names)
	for _, doc := range active {
		addActiveDelivery(snapshots, doc)
	}
	return err
}

// fillLeasedKeyQueues is like fillKeyQueues, but its reads decide whether the leased deliveries may run. They therefore
// use the read concern majority. A local read would show a completion that a failover can still undo, and the completed
// delivery would then run again after its successor.
//
// A new primary's majority read can be older than the read before it. A requeued delivery that has just become pending would then
// be missed twice, first as no longer waiting and then as not yet active. A local read between the two majority reads finds it.
func (q *routerQueries) fillLeasedKeyQueues(
	ctx context.Context, leased []storedDelivery, snapshots map[string]*keyQueueSnapshot,
) error {
	names := mapSlice(leased, keyQueueNameOf)
	if err := q.fillFirstWaiting(ctx, q.deliveriesWithMajorityRead, names, snapshots); err != nil {
		return err
	}
	_, latest := newKeyQueueSnapshots(names)
	if err := q.fillActive(ctx, q.deliveries, names, latest); err != nil {
		return err
	}
	for _, d := range leased {
		if latest[d.keyQueueName].blockReasonFor(d, q.now()) == blockedByPredecessor {
			snapshots[d.keyQueueName].hasUnfinishedPredecessor = true
		}
	}
	return q.fillActive(ctx, q.deliveriesWithMajorityRead, names, snapshots)
}

func (q *routerQueries) readMaxSequenceByKey(ctx context.Context, keys []string) (map[string]int64, error) {
	docs, err := firstOfEachGroup(ctx, "key", keys, func(keys []string, limit int) ([]bson.Raw, error) {
		return q.find(ctx, q.deliveries, kv("key", inOperatorCondition(keys)), options.Find().SetLimit(int64(limit)).
			SetSort(kv("key", -1, "sequence", -1)).SetProjection(kv("_id", 0, "key", 1, "sequence", 1)))
	})
	highest := make(map[string]int64, len(docs))
	for _, doc := range docs {
		highest[rawbson.String(doc.Lookup("key"))], _ = doc.Lookup("sequence").AsInt64OK()
	}
	return highest, err
}

func (q *routerQueries) readEarliestDue(ctx context.Context, p *poller, handlers []string, until time.Time) ([]bson.Raw, error) {
	return firstOfEachGroup(ctx, "handler", handlers, func(handlers []string, limit int) ([]bson.Raw, error) {
		return p.findDeliveries(ctx, sharding.Poll{
			Filter: kv("handler", inOperatorCondition(handlers), "due_at", kv("$lte", until)),
			Sort:   kv("handler", 1, "due_at", 1), Fields: kv("_id", 0, "handler", 1, "due_at", 1), Limit: limit,
		})
	})
}

// readWaitingKeyQueues reads a page of waiting deliveries, and returns the names of their queues. A page can end in the
// middle of a queue. That loses nothing, because only the name is needed, and the next page starts after that name.
func (q *routerQueries) readWaitingKeyQueues(ctx context.Context, p *poller, after string) (names []string, more bool, err error) {
	docs, err := p.findDeliveries(ctx, sharding.Poll{
		Filter: kv("waiting_lane", kv("$gt", after)), Sort: kv("waiting_lane", 1), Fields: kv("_id", 0, "waiting_lane", 1), Limit: stallRepairPageSize,
	})
	return slices.Compact(stringFieldValues(docs, "waiting_lane")), len(docs) == stallRepairPageSize, err
}

const (
	maxGroupsPerFind = 100
	docsPerGroup     = 4 // a find's limit allows for about this many documents per group
)

// findInGroups returns up to limit documents of the groups, sorted by group first.
type findInGroups func(groups []string, limit int) ([]bson.Raw, error)

// firstOfEachGroup returns the first document of each non-empty group. A group is the set of documents with the same
// value of field. The cost does not depend on the size of the groups: a find with a limit reads many groups at once, and
// each group that the limit cuts off then gets a find of its own.
func firstOfEachGroup(ctx context.Context, field string, groups []string, find findInGroups) (first []bson.Raw, err error) {
	for _, size := range []int{maxGroupsPerFind, 1} {
		chunks := slices.Collect(slices.Chunk(groups, size))
		found := make([][]bson.Raw, len(chunks))
		cutOff := make([][]string, len(chunks))
		errs := make([]error, len(chunks))
		read := func(i int) { found[i], cutOff[i], errs[i] = firstOfGroupsInOneFind(field, chunks[i], find) }
		if mongo.SessionFromContext(ctx) == nil {
			wait.RunConcurrently(len(chunks), read)
		} else {
			for i := 0; i < len(chunks) && (i == 0 || errs[i-1] == nil); i++ { // a session runs one command at a time
				read(i)
			}
		}
		first = append(first, slices.Concat(found...)...)
		groups = slices.Concat(cutOff...)
		if cmp.Or(errs...) != nil {
			return first, cmp.Or(errs...)
		}
	}
	return first, nil
}

func firstOfGroupsInOneFind(field string, groups []string, find findInGroups) (first []bson.Raw, cutOff []string, err error) {
	limit := 1 + docsPerGroup*(len(groups)-1)
	docs, err := find(groups, limit)
	unseen := setOf(groups)
	for _, doc := range docs {
		if group := rawbson.String(doc.Lookup(field)); unseen[group] {
			delete(unseen, group)
			first = append(first, doc)
		}
	}
	if len(docs) == limit {
		cutOff = mapKeys(unseen)
	}
	return first, cutOff, err
}

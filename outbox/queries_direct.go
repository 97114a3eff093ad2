package outbox

import (
	"context"
	"maps"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/base/wait"
)

// directQueries implements topologyQueries for a replica set. There, a read sees all of a transaction's writes or none,
// and a $group after a $sort reads only one index key per group.
type directQueries struct {
	*Store
	deliveriesWithSnapshotRead *mongo.Collection // on a standalone server, which has no snapshot reads, the same as deliveries
}

func (directQueries) locate(_ context.Context, ids []string, _ map[string]string) ([]deliveryRef, error) {
	return mapSlice(ids, func(id string) deliveryRef { return deliveryRef{id: id} }), nil
}

func (q directQueries) fillKeyQueues(ctx context.Context, names []string, snapshots map[string]*keyQueueSnapshot) error {
	return q.runKeyQueueCommands(ctx, q.deliveries, keyQueueCommands(names), snapshots)
}

// readLeasedKeyQueues reads the queues from one snapshot of the server. If the server cannot provide that snapshot, the
// function reads each half of the queues separately. With minSnapshotHistoryWindowInSeconds set to 0, a snapshot can last
// only milliseconds, so repeating the same long read would fail every time. A single queue is retried until the timeout.
func (q directQueries) readLeasedKeyQueues(
	ctx context.Context, p *poller, keyed []storedDelivery, unkeyed bson.D,
) (map[string]*keyQueueSnapshot, error) {
	ctx, cancel := q.withOpTimeout(ctx)
	defer cancel()
	snapshots, err := q.readKeyQueuesAtOneTime(ctx, keyed, unkeyed)
	if !mongox.HasCode(err, mongox.CodeSnapshotTooOld, mongox.CodeSnapshotUnavailable) || !wait.For(ctx, conflictBackoff(0)) {
		return snapshots, err
	}
	half := len(keyed) / 2
	if snapshots, err = q.readLeasedKeyQueues(ctx, p, keyed[:half], unkeyed); err != nil {
		return nil, err
	}
	rest, err := q.readLeasedKeyQueues(ctx, p, keyed[half:], nil)
	maps.Copy(snapshots, rest)
	return snapshots, err
}

// readKeyQueuesAtOneTime reads a queue's waiting and active deliveries with the read concern snapshot. A local read scans
// the waiting deliveries first and the active ones afterwards. It would miss a delivery that changes from pending to
// waiting between those scans, and a later delivery would run ahead of the missed one.
//
// A snapshot has only majority-committed writes. After a failed write or an election, it can therefore lack a lease that
// this claim has just taken. The claim then does not return that delivery.
func (q directQueries) readKeyQueuesAtOneTime(
	ctx context.Context, keyed []storedDelivery, unkeyed bson.D,
) (map[string]*keyQueueSnapshot, error) {
	names, snapshots := newKeyQueueSnapshots(mapSlice(keyed, keyQueueNameOf))
	from := q.deliveriesWithSnapshotRead
	commands := keyQueueCommands(names)
	if unkeyed != nil {
		if len(commands) == 0 {
			from = q.deliveries
			commands = [][]bson.A{nil}
		}
		commands[0] = append(commands[0], bson.A{kv("$match", unkeyed)})
		snapshots[""] = &keyQueueSnapshot{}
	}
	return snapshots, q.runKeyQueueCommands(ctx, from, commands, snapshots)
}

// keyQueueCommands returns the pipelines that read the named queues, grouped by command. A queue's waiting and active
// deliveries are always read by the same command.
func keyQueueCommands(names []string) [][]bson.A {
	return mapSlice(splitIntoCommandBatches(names), func(chunk []string) []bson.A {
		return []bson.A{firstWaitingDeliveryPipeline(inOperatorCondition(chunk)), {kv("$match", kv("active_lane", inOperatorCondition(chunk)))}}
	})
}

func (q directQueries) runKeyQueueCommands(
	ctx context.Context, from *mongo.Collection, commands [][]bson.A, snapshots map[string]*keyQueueSnapshot,
) error {
	for _, pipelines := range commands {
		docs, err := q.aggregate(ctx, from, pipelines...)
		if err != nil {
			return err
		}
		for _, doc := range docs {
			if first := doc.Lookup("first"); first.Type == 0 {
				addActiveDelivery(snapshots, doc)
			} else if v := snapshots[rawbson.String(doc.Lookup("_id"))]; v != nil {
				v.setFirstWaiting(first, doc.Lookup("sequence"), doc.Lookup("due"))
			}
		}
	}
	return nil
}

// firstWaitingDeliveryPipeline returns a pipeline that finds the first waiting delivery of each queue whose
// name ("handler:key") matches nameCondition. It reads one index key per queue.
func firstWaitingDeliveryPipeline(nameCondition bson.D) bson.A {
	return bson.A{
		kv("$match", kv("waiting_lane", nameCondition)),
		kv("$sort", kv("waiting_lane", 1, "sequence", 1)),
		kv("$group", kv("_id", "$waiting_lane",
			"sequence", kv("$first", "$sequence"), "first", kv("$first", "$_id"), "due", kv("$first", "$available_at"))),
	}
}

func (q directQueries) readMaxSequenceByKey(ctx context.Context, keys []string) (map[string]int64, error) {
	docs, err := q.aggregate(ctx, q.deliveries, bson.A{
		kv("$match", kv("key", inOperatorCondition(keys))),
		kv("$sort", kv("key", -1, "sequence", -1)),
		kv("$group", kv("_id", "$key", "n", kv("$first", "$sequence"))),
	})
	return decodeSequencesByKey(docs), err
}

// readEarliestDue reads one index key per handler. Its pipeline must not grow with the number of handlers, because Atlas Free
// and Flex allow only 50 stages. If a malformed delivery has ever made the index multikey, the server reads all due keys instead.
func (q directQueries) readEarliestDue(ctx context.Context, _ *poller, handlers []string, until time.Time) (all []bson.Raw, err error) {
	for _, chunk := range splitIntoCommandBatches(handlers) {
		docs, err := q.aggregate(ctx, q.deliveries, bson.A{
			kv("$match", kv("handler", inOperatorCondition(chunk), "due_at", kv("$lte", until))),
			kv("$sort", kv("handler", 1, "due_at", 1)),
			kv("$group", kv("_id", "$handler", "handler", kv("$first", "$handler"), "due_at", kv("$first", "$due_at"))),
		})
		if err != nil {
			return all, err
		}
		all = append(all, docs...)
	}
	return all, nil
}

func (q directQueries) readWaitingKeyQueues(ctx context.Context, _ *poller, after string) (names []string, more bool, err error) {
	docs, err := q.aggregate(ctx, q.deliveries, append(firstWaitingDeliveryPipeline(kv("$gt", after)), kv("$limit", stallRepairPageSize)))
	return stringFieldValues(docs, "_id"), len(docs) == stallRepairPageSize, err
}

func (directQueries) duePageSize(size int) int { return size }

func (directQueries) omitUnavailable(_ context.Context, _ *poller, due []storedDelivery, _ bool) ([]storedDelivery, error) {
	return due, nil
}

func (q directQueries) readLeasedEvents(ctx context.Context, _ *poller, leased []storedDelivery) (map[string]bson.Raw, error) {
	return q.readEventsByID(ctx, mapSlice(leased, eventIDOf))
}

func (directQueries) confirmMissingEvents(context.Context, []string, map[string]bson.Raw) error {
	return nil
}

package outbox_test

import (
	"context"
	"slices"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
)

const (
	stallPollInterval = 60 * time.Millisecond
	maxReadGap        = 250 * time.Millisecond // longest gap between reads that still counts as continuous observation
	maxStall          = 1300 * time.Millisecond
	repairInterval    = time.Second // a Store's next claim starts a repair this long after the previous one
)

// stallWatcher polls the database for stalled key queues, whose first unfinished delivery (the head) is waiting
// and so cannot be claimed.
type stallWatcher struct {
	h               *propertyHistory
	db              *mongo.Database
	commits         *commitLog
	since           map[waitingHead]sighting
	longestStall    time.Duration
	reads           int
	readGaps        int
	lastRead        time.Duration
	unfinished      int    // number of unfinished deliveries at the last read
	stalledKeyQueue string // a key queue that stalled for too long
}

type waitingHead struct{ keyQueue, id string }

// sighting records the end of the read that first found a head waiting.
type sighting struct {
	at          time.Duration
	clusterTime bson.Timestamp // cluster time of the read
	continuous  bool           // whether all later reads were at most maxReadGap apart
}

// watch polls until ctx ends.
func (w *stallWatcher) watch(ctx context.Context) {
	for ctx.Err() == nil {
		if err := w.read(context.WithoutCancel(ctx)); err != nil {
			w.h.violate("failed to read the lane heads: %s", err.Error())
		}
		sleepCtx(ctx, stallPollInterval)
	}
}

// sleepCtx waits for d or until ctx ends.
func sleepCtx(ctx context.Context, d time.Duration) {
	t := time.NewTimer(d)
	defer t.Stop()
	select {
	case <-ctx.Done():
	case <-t.C:
	}
}

// snapshot calls read in a snapshot session, and returns the cluster time of the snapshot.
func (w *stallWatcher) snapshot(ctx context.Context, read func(ctx context.Context) error) (at bson.Timestamp, err error) {
	sess, err := w.db.Client().StartSession(options.Session().SetSnapshot(true))
	if err != nil {
		return at, err
	}
	defer sess.EndSession(context.WithoutCancel(ctx))
	ctx, cancel := context.WithTimeout(ctx, 20*time.Second)
	defer cancel()
	err = read(mongo.NewSessionContext(ctx, sess))
	if t := sess.OperationTime(); t != nil {
		at = *t
	}
	return at, err
}

func (w *stallWatcher) read(ctx context.Context) error {
	claimed, began := w.h.latestClaim(), w.h.now()
	var docs []bson.Raw
	at, err := w.snapshot(ctx, func(ctx context.Context) (err error) {
		docs, err = findProjected(ctx, w.db.Collection("outbox_deliveries"), bson.D{{Key: "status", Value: bson.D{{Key: "$in", Value: bson.A{"waiting", "pending", "processing"}}}}},
			bson.D{{Key: "handler", Value: 1}, {Key: "key", Value: 1}, {Key: "sequence", Value: 1}, {Key: "status", Value: 1}})
		return err
	})
	if err != nil {
		return err
	}
	now := sighting{at: w.h.now(), clusterTime: at, continuous: true}
	if w.reads++; now.at-w.lastRead > maxReadGap {
		w.readGaps++
		for head, seen := range w.since {
			seen.continuous = false
			w.since[head] = seen
		}
	}
	w.lastRead, w.unfinished = now.at, len(docs)
	if err := w.checkStalls(ctx, waitingHeads(docs), claimed, began, now); err != nil {
		return err
	}
	if w.reads%20 == 0 {
		return w.checkOrphans(ctx)
	}
	return nil
}

// waitingHeads returns the key queues whose first unfinished delivery is waiting, with that delivery's ID.
func waitingHeads(docs []bson.Raw) map[waitingHead]bool {
	first := map[string]bson.Raw{}
	for _, doc := range docs {
		key, keyed := doc.Lookup("key").StringValueOK()
		if !keyed {
			continue
		}
		keyQueue := doc.Lookup("handler").StringValue() + ":" + key
		if other, ok := first[keyQueue]; !ok || doc.Lookup("sequence").AsInt64() < other.Lookup("sequence").AsInt64() {
			first[keyQueue] = doc
		}
	}
	waiting := map[waitingHead]bool{}
	for keyQueue, doc := range first {
		if doc.Lookup("status").StringValue() == "waiting" {
			waiting[waitingHead{keyQueue, doc.Lookup("_id").StringValue()}] = true
		}
	}
	return waiting
}

// checkStalls reports a head that is still waiting although a repair must have found it: a claim has returned
// that began at least stallRepairInterval after the head was first seen. This holds even on a slow machine. A
// head is exempt if the oplog shows a write to it or a predecessor in the meantime.
func (w *stallWatcher) checkStalls(ctx context.Context, waiting map[waitingHead]bool, claimed, began time.Duration, now sighting) error {
	since := make(map[waitingHead]sighting, len(waiting))
	for head := range waiting {
		seen, known := w.since[head]
		if !known {
			seen = now
		}
		age := began - seen.at
		if seen.continuous {
			w.longestStall = max(w.longestStall, age)
		}
		if age > maxStall && claimed >= seen.at+repairInterval {
			written, err := w.commits.wasWrittenAfter(ctx, head, seen.clusterTime)
			if err != nil {
				return err
			}
			if !written {
				w.stalledKeyQueue = head.keyQueue
				w.h.violate("stalled lane: head %s has waited for %s since %s, the last claim began at %s", head.id, age, seen.at, claimed)
			}
			seen = now
		}
		since[head] = seen
	}
	w.since = since
	return nil
}

// checkOrphans checks in one snapshot that every delivery has its event and every event has a delivery.
func (w *stallWatcher) checkOrphans(ctx context.Context) error {
	_, err := w.snapshot(ctx, func(ctx context.Context) error {
		events, err := findProjected(ctx, w.db.Collection("outbox_events"), bson.D{}, bson.D{{Key: "handlers", Value: 1}})
		if err != nil {
			return err
		}
		deliveries, err := findProjected(ctx, w.db.Collection("outbox_deliveries"), bson.D{}, bson.D{{Key: "event_id", Value: 1}, {Key: "handler", Value: 1}})
		if err != nil {
			return err
		}
		handlers := make(map[string][]string, len(events))
		for _, doc := range events {
			id := doc.Lookup("_id").StringValue()
			handlers[id] = []string{}
			values, _ := doc.Lookup("handlers").Array().Values()
			for _, v := range values {
				handlers[id] = append(handlers[id], v.StringValue())
			}
		}
		has := make(map[string]bool, len(events))
		for _, doc := range deliveries {
			event, handler := doc.Lookup("event_id").StringValue(), doc.Lookup("handler").StringValue()
			has[event] = true
			if !slices.Contains(handlers[event], handler) {
				w.h.violate("orphan: delivery to %s is not listed by event %s, whose handlers are %v", handler, event, handlers[event])
			}
		}
		for event := range handlers {
			if !has[event] {
				w.h.violate("orphan: event %s has no delivery", event)
			}
		}
		return nil
	})
	return err
}

func findProjected(ctx context.Context, coll *mongo.Collection, filter, projection bson.D) (docs []bson.Raw, err error) {
	cursor, err := coll.Find(ctx, filter, options.Find().SetProjection(projection).SetBatchSize(100_000))
	if err == nil {
		err = cursor.All(ctx, &docs)
	}
	return docs, err
}

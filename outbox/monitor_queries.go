package outbox

import (
	"context"
	"errors"
	"math"
	"slices"
	"strings"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
	"go.mongodb.org/mongo-driver/v2/mongo/readconcern"
	"go.mongodb.org/mongo-driver/v2/mongo/readpref"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/storage/hook"
	"github.com/execstore/mongostore/internal/storage/indexes"
)

// adminQueries implements the queries that the monitor UI, the mongostore command and the test helpers run on
// a Store. Each query reads only the documents that it reports on. bus is nil if the caller has no Bus.
type adminQueries struct {
	*Store
	bus *Bus
}

func init() {
	hook.DeliveryQueries = func(store any) any { return adminQueries{store.(*Store), nil} }
	hook.BusQueries = func(bus any) (any, any) {
		b := bus.(*Bus)
		return b.store, adminQueries{b.store, b}
	}
}

func (q adminQueries) Clock() mongostore.Clock { return q.cfg.Clock }

// Prefix returns the prefix of the store's collections.
func (q adminQueries) Prefix() string { return q.cfg.Prefix }

// Database returns the store's database, configured to read from the primary with local read concern.
func (q adminQueries) Database() *mongo.Database {
	return q.client.Database(q.cfg.Database, options.Database().SetReadPreference(readpref.Primary()).SetReadConcern(readconcern.Local()))
}

// Pending returns the deliveries of this bus's handlers that are pending or leased, earliest due first. It
// omits deliveries that are queued behind an earlier event with the same key, and those of paused handlers.
func (q adminQueries) Pending(ctx context.Context) ([]hook.Pending, error) {
	pauses, err := q.readPauses(ctx, q.sequenceCounters)
	if err != nil {
		return nil, wrapErr("list pending deliveries", err)
	}
	handlers := itemsNotInSet(q.localHandlerIDs(), setOf(pauses.pausedHandlers()))
	docs, err := q.find(withoutSession(ctx), q.deliveries, kv("handler", inOperatorCondition(handlers), "due_at", kv("$exists", true)),
		options.Find().SetSort(indexes.Ascending("due_at", "_id")).SetProjection(kv("due_at", 1)))
	if err != nil {
		return nil, wrapErr("list pending deliveries", err)
	}
	return mapSlice(docs, func(doc bson.Raw) hook.Pending {
		return hook.Pending{ID: rawbson.String(doc.Lookup("_id")), Next: asTime(doc.Lookup("due_at"))}
	}), nil
}

// Drain is like Bus.Drain but runs one handler at a time, so that a test can see each handler's writes.
func (q adminQueries) Drain(ctx context.Context) (int, error) {
	return q.bus.runDrainAndCountCompleted(ctx, func(ctx context.Context, subs []*subscription) error {
		for _, sub := range subs {
			if err := q.bus.drainSubscriptions(ctx, []*subscription{sub}); err != nil {
				return err
			}
		}
		return nil
	})
}

func (q adminQueries) localHandlerIDs() []string {
	ids := []string{}
	if q.bus == nil {
		return ids
	}
	q.bus.mu.Lock()
	defer q.bus.mu.Unlock()
	for id, sub := range q.bus.subsByHandlerID {
		if sub.handlerFunc != nil {
			ids = append(ids, id)
		}
	}
	return ids
}

// Now returns the store's current time, against which due times are compared.
func (q adminQueries) Now() time.Time { return q.now() }

// MissingIndexes returns the names of the indexes that the admin queries need but that do not exist. It
// returns none if the indexes cannot be listed.
func (q adminQueries) MissingIndexes(ctx context.Context) []string {
	ctx, cancel := q.withOpTimeout(withoutSession(ctx))
	defer cancel()
	return indexes.MissingNames(ctx, q.deliveries, indexes.RequiredDeliveries)
}

// Rows is like List but omits event payloads and headers.
func (q adminQueries) Rows(ctx context.Context, opts ListOptions) (*Page, error) {
	opts.omitEventPayloads = true
	return q.List(ctx, opts)
}

// StuckRows is like Stuck but omits event payloads and headers.
func (q adminQueries) StuckRows(ctx context.Context, opts StuckOptions) (*Page, error) {
	opts.omitEventPayloads = true
	return q.Stuck(ctx, opts)
}

// Delivery returns the delivery with the given ID and its event, or nil if it does not exist.
func (q adminQueries) Delivery(ctx context.Context, id string) (*Delivery, error) {
	if err := validateDeliveryID("id", id); err != nil {
		return nil, err
	}
	ctx = withoutSession(ctx)
	docs, err := q.find(ctx, q.deliveries, kv("_id", id), options.Find().SetLimit(1))
	if err != nil || len(docs) == 0 {
		return nil, wrapErr("read delivery", err)
	}
	items, err := q.decodeDeliveriesWithEvents(ctx, docs)
	if err != nil {
		return nil, wrapErr("read delivery", err)
	}
	return &items[0], nil
}

// Named looks up id both as a delivery ID and as an event ID, and returns all deliveries that match.
func (q adminQueries) Named(ctx context.Context, id string) ([]Delivery, error) {
	ctx = withoutSession(ctx)
	events, err := q.readEventsByID(ctx, []string{id})
	if err != nil {
		return nil, wrapErr("read event", err)
	}
	ids := []string{id}
	for _, handler := range asStrings(events[id].Lookup("handlers")) {
		ids = append(ids, handler+":"+id)
	}
	docs, err := q.findByIDs(ctx, q.deliveries, ids)
	if err != nil {
		return nil, wrapErr("read event", err)
	}
	found, err := q.decodeDeliveriesWithEvents(ctx, docs)
	return found, wrapErr("read event", err)
}

// Handlers returns up to limit IDs of handlers that have deliveries, starting after the given ID.
func (q adminQueries) Handlers(ctx context.Context, after string, limit int) (names []string, err error) {
	ctx = withoutSession(ctx)
	for from := handlerPrefixUpperBound(after); len(names) < limit; from = handlerPrefixUpperBound(after) {
		id, err := q.minDeliveryFieldValue(ctx, "_id", kv("$gte", from))
		if err != nil || id == "" {
			return names, wrapErr("list handlers", err)
		}
		after, _, _ = strings.Cut(id, ":")
		names = append(names, after)
	}
	return names, nil
}

// RecordedHandlers returns the sorted IDs of the handlers that buses have recorded.
func (q adminQueries) RecordedHandlers(ctx context.Context) ([]string, error) {
	records, err := q.readHandlerRecords(ctx)
	ids := mapSlice(records, func(r handlerRecord) string { return r.HandlerID })
	slices.Sort(ids)
	return ids, wrapErr("read recorded handlers", err)
}

// PreviewRetirement counts the deliveries that RetireHandler would delete, and how many of them are not completed. It returns
// RetireHandler's ErrInvalid and ErrConflict.
func (q adminQueries) PreviewRetirement(ctx context.Context, handler string) (all, undelivered int, err error) {
	ctx = withoutSession(ctx)
	if err := validateHandlerID("handler", handler); err != nil {
		return 0, 0, err
	}
	if err := q.requireNotInUse(ctx, handler); err != nil {
		return 0, 0, wrapErr("retire handler", err)
	}
	all, err = q.countDeliveriesUpTo(ctx, filterByHandler(handler), math.MaxInt32)
	if err != nil {
		return 0, 0, err
	}
	notCompleted := append(filterByHandler(handler), kv("status", kv("$ne", statusCompleted))...)
	undelivered, err = q.countDeliveriesUpTo(ctx, notCompleted, math.MaxInt32)
	return all, undelivered, err
}

// handlerPrefixUpperBound returns a string that sorts just after all of a handler's delivery IDs. Those IDs
// start with the handler ID and ':', and ';' is the next byte after ':'.
func handlerPrefixUpperBound(handler string) string {
	if handler == "" {
		return ""
	}
	return handler + ";"
}

// KeyQueues returns the first delivery with the status "waiting" from each queue that has one. A queue holds one
// handler's deliveries with the same key, and is named "handler:key". KeyQueues reads at most limit queues in name order,
// starting after the given name.
func (q adminQueries) KeyQueues(ctx context.Context, after string, limit int) (firstWaiting []Delivery, err error) {
	ctx = withoutSession(ctx)
	for len(firstWaiting) < limit {
		docs, err := q.find(ctx, q.deliveries, kv("waiting_lane", kv("$gt", after)),
			options.Find().SetSort(indexes.Ascending("waiting_lane", "sequence")).SetLimit(1))
		if err != nil || len(docs) == 0 {
			return firstWaiting, wrapErr("list keys with waiting deliveries", err)
		}
		after = rawbson.String(docs[0].Lookup("waiting_lane"))
		firstWaiting = append(firstWaiting, *decodeDelivery(docs[0]).toDelivery())
	}
	return firstWaiting, nil
}

// Head returns the pending or leased delivery of a handler and key, or nil if there is none.
func (q adminQueries) Head(ctx context.Context, handler, key string) (*Delivery, error) {
	filter := q.routing().Target(kv("active_lane", keyQueueName(handler, key)), shardKeyField, []any{key})
	docs, err := q.find(withoutSession(ctx), q.deliveries, filter, options.Find().SetLimit(1))
	if err != nil || len(docs) == 0 {
		return nil, wrapErr("read first delivery of key", err)
	}
	return q.decodeDeliveryForListing(docs[0]), nil
}

// Active counts a handler's deliveries that are due, leased or due later. It examines at most limit
// deliveries, earliest due first. If the handler is paused, its due deliveries count as Paused instead.
func (q adminQueries) Active(ctx context.Context, handler string, limit int) (n hook.ActiveCounts, err error) {
	now := q.now()
	docs, err := q.find(withoutSession(ctx), q.deliveries, kv("handler", handler, "due_at", kv("$exists", true)), options.Find().
		SetSort(indexes.Ascending("handler", "due_at", "_id")).SetLimit(int64(limit)).
		SetProjection(kv("_id", 0, "status", 1, "due_at", 1, "token", 1, "running_token", 1, "running_since", 1)))
	for _, doc := range docs {
		switch at := asTime(doc.Lookup("due_at")); {
		case at.After(now) && rawbson.String(doc.Lookup("status")) == statusProcessing:
			n.Claimed++
			if !longRunningAttemptStart(doc, now).IsZero() {
				n.LongRunning++
			}
		case at.After(now):
			n.Later++
		default:
			n.Due++
			if n.Due == 1 {
				n.OldestDue = at
			}
		}
	}
	if err != nil || n.Due == 0 {
		return n, wrapErr("count active deliveries", err)
	}
	pauses, err := q.readPauses(ctx, q.sequenceCounters)
	if pauses[handler].isPaused() {
		n.Paused = n.Due
		n.Due = 0
		n.OldestDue = time.Time{}
	}
	return n, wrapErr("count active deliveries", err)
}

// Waiting counts a handler's deliveries that are queued behind an earlier delivery with the same key. It
// counts at most limit, and only those of the given key unless key is empty.
func (q adminQueries) Waiting(ctx context.Context, handler, key string, limit int) (int, error) {
	filter := kv("waiting_lane", kv("$gte", handler+":", "$lt", handlerPrefixUpperBound(handler)))
	if key != "" {
		filter = q.routing().Target(kv("waiting_lane", kv("$eq", keyQueueName(handler, key))), shardKeyField, []any{key})
	}
	return q.countDeliveriesUpTo(ctx, filter, limit)
}

// Dead counts dead letters by handler. It examines at most limit dead letters, oldest first.
func (q adminQueries) Dead(ctx context.Context, limit int) (byHandler map[string]int, total int, err error) {
	// The condition on finished_at means "is set". Unlike $exists, $gte can be answered from the index alone.
	docs, err := q.find(withoutSession(ctx), q.deliveries, kv("status", statusDead, "finished_at", kv("$gte", time.Time{})), options.Find().
		SetSort(indexes.Ascending("status", "finished_at", "_id")).SetLimit(int64(limit)).SetProjection(kv("_id", 1)))
	byHandler = map[string]int{}
	for _, id := range stringFieldValues(docs, "_id") {
		handler, _, _ := strings.Cut(id, ":")
		byHandler[handler]++
	}
	return byHandler, len(docs), wrapErr("count dead letters", err)
}

// minDeliveryFieldValue returns the smallest value of an indexed string field that matches cond, or "".
func (q adminQueries) minDeliveryFieldValue(ctx context.Context, field string, cond bson.D) (string, error) {
	ctx, cancel := q.withOpTimeout(ctx)
	defer cancel()
	doc, err := q.deliveries.FindOne(ctx, kv(field, cond), options.FindOne().SetSort(kv(field, 1)).SetProjection(kv(field, 1))).Raw()
	if errors.Is(err, mongo.ErrNoDocuments) {
		return "", nil
	}
	return rawbson.String(doc.Lookup(field)), err
}

func (q adminQueries) countDeliveriesUpTo(ctx context.Context, filter bson.D, limit int) (int, error) {
	ctx, cancel := q.withOpTimeout(withoutSession(ctx))
	defer cancel()
	n, err := q.deliveries.CountDocuments(ctx, filter, options.Count().SetLimit(int64(limit)))
	return int(n), wrapErr("count deliveries", err)
}

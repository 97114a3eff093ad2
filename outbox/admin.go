package outbox

import (
	"context"
	"errors"
	"strings"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
	"go.mongodb.org/mongo-driver/v2/mongo/readconcern"
	"go.mongodb.org/mongo-driver/v2/mongo/readpref"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin/hook"
	"github.com/execstore/mongostore/internal/indexes"
)

// adminQueries implements the internal queries that the monitor, the command and the test helpers run on a
// Store. Each query reads only the documents that it reports on. bus may be nil.
type adminQueries struct {
	*Store
	bus *Bus
}

func init() {
	type queries = hook.DeliveryQueries[mongostore.Clock, Delivery, Page, ListOptions, StuckOptions]
	hook.Register(hook.Provider[Store, Bus, queries]{
		OfStore:  func(s *Store) queries { return adminQueries{s, nil} },
		OfRunner: func(b *Bus) (*Store, queries) { return b.store, adminQueries{b.store, b} },
	})
}

// Clock returns Config.Clock.
func (g adminQueries) Clock() mongostore.Clock { return g.cfg.Clock }

// Database returns the store's database, configured to read from the primary with local read concern.
func (g adminQueries) Database() *mongo.Database {
	return g.client.Database(g.cfg.Database, options.Database().SetReadPreference(readpref.Primary()).SetReadConcern(readconcern.Local()))
}

// Pending returns the pending and leased deliveries of the handlers that the bus runs, earliest due first.
// Deliveries that wait behind another with the same key are not included.
func (g adminQueries) Owing(ctx context.Context) ([]hook.Pending, error) {
	docs, err := g.find(outside(ctx), g.deliveries, kv("handler", in(g.runs()), "due_at", kv("$exists", true)),
		options.Find().SetSort(indexes.Ascending("due_at", "_id")).SetProjection(kv("due_at", 1)))
	if err != nil {
		return nil, wrapErr("list pending deliveries", err)
	}
	return mapped(docs, func(doc bson.Raw) hook.Pending {
		return hook.Pending{ID: text(doc.Lookup("_id")), Next: date(doc.Lookup("due_at"))}
	}), nil
}

// Drain is like Bus.Drain but runs the handlers sequentially, so that a test that compares stored documents
// can attribute each change to one handler.
func (g adminQueries) Drain(ctx context.Context) (int, error) {
	return g.bus.drainBy(ctx, func(ctx context.Context, subs []*subscription) error {
		for _, sub := range subs {
			if err := g.bus.drain(ctx, []*subscription{sub}); err != nil {
				return err
			}
		}
		return nil
	})
}

// localHandlers returns the IDs of the handlers that the bus runs in this process.
func (g adminQueries) runs() []string {
	here := []string{}
	if g.bus == nil {
		return here
	}
	g.bus.mu.Lock()
	defer g.bus.mu.Unlock()
	for id, sub := range g.bus.subs {
		if sub.handle != nil {
			here = append(here, id)
		}
	}
	return here
}

// Now returns the store's current time, against which due times are compared.
func (g adminQueries) Now() time.Time { return g.now() }

// MissingIndexes returns the names of the indexes that the admin queries need but that do not exist. It
// returns none if the indexes cannot be listed.
func (g adminQueries) MissingIndexes(ctx context.Context) []string {
	ctx, cancel := g.bounded(outside(ctx))
	defer cancel()
	return indexes.MissingNames(ctx, g.deliveries, indexes.RequiredDeliveries)
}

// Rows is like List but omits event payloads and headers.
func (g adminQueries) Rows(ctx context.Context, opts ListOptions) (*Page, error) {
	opts.bare = true
	return g.List(ctx, opts)
}

// StuckRows is like Stuck but omits event payloads and headers.
func (g adminQueries) StuckRows(ctx context.Context, opts StuckOptions) (*Page, error) {
	opts.bare = true
	return g.Stuck(ctx, opts)
}

// Delivery returns the delivery with the given ID and its event, or nil if it does not exist.
func (g adminQueries) Delivery(ctx context.Context, id string) (*Delivery, error) {
	if err := validDelivery("id", id); err != nil {
		return nil, err
	}
	ctx = outside(ctx)
	docs, err := g.find(ctx, g.deliveries, kv("_id", id), options.Find().SetLimit(1))
	if err != nil || len(docs) == 0 {
		return nil, wrapErr("read delivery", err)
	}
	items, err := g.items(ctx, docs)
	if err != nil {
		return nil, wrapErr("read delivery", err)
	}
	return &items[0], nil
}

// Named looks up id as both a delivery ID and an event ID, and returns all matching deliveries.
func (g adminQueries) Named(ctx context.Context, id string) ([]Delivery, error) {
	ctx = outside(ctx)
	events, err := g.eventsOf(ctx, []string{id})
	if err != nil {
		return nil, wrapErr("read event", err)
	}
	ids := []string{id}
	for _, handler := range textsOf(events[id].Lookup("handlers")) {
		ids = append(ids, handler+":"+id)
	}
	docs, err := g.findIn(ctx, g.deliveries, "_id", ids)
	if err != nil {
		return nil, wrapErr("read event", err)
	}
	found, err := g.items(ctx, docs)
	return found, wrapErr("read event", err)
}

// Handlers returns up to limit IDs of handlers that have deliveries, in index order, starting after the given
// ID.
func (g adminQueries) Handlers(ctx context.Context, after string, most int) (names []string, err error) {
	ctx = outside(ctx)
	for from := following(after); len(names) < most; from = following(after) {
		id, err := g.first(ctx, "_id", kv("$gte", from))
		if err != nil || id == "" {
			return names, wrapErr("list handlers", err)
		}
		after, _, _ = strings.Cut(id, ":")
		names = append(names, after)
	}
	return names, nil
}

// handlerUpperBound returns a string that sorts just after all delivery IDs and lane names of handler. These
// start with "handler:", and ';' is the byte after ':'.
func following(handler string) string {
	if handler == "" {
		return ""
	}
	return handler + ";"
}

// Lanes returns the first waiting delivery of up to limit lanes (handler and key), starting after the given
// lane.
func (g adminQueries) Lanes(ctx context.Context, after string, most int) (waits []Delivery, err error) {
	ctx = outside(ctx)
	for len(waits) < most {
		docs, err := g.find(ctx, g.deliveries, kv("waiting_lane", kv("$gt", after)),
			options.Find().SetSort(indexes.Ascending("waiting_lane", "sequence")).SetLimit(1))
		if err != nil || len(docs) == 0 {
			return waits, wrapErr("list keys with waiting deliveries", err)
		}
		after = text(docs[0].Lookup("waiting_lane"))
		waits = append(waits, *readStored(docs[0]).delivery())
	}
	return waits, nil
}

// Head returns the pending or leased delivery of a handler and key, or nil if there is none.
func (g adminQueries) Head(ctx context.Context, handler, key string) (*Delivery, error) {
	docs, err := g.find(outside(ctx), g.deliveries, kv("active_lane", laneOf(handler, key)), options.Find().SetLimit(1))
	if err != nil || len(docs) == 0 {
		return nil, wrapErr("read first delivery of key", err)
	}
	return g.listed(docs[0]), nil
}

// Active counts a handler's deliveries that are due, leased or due later. It examines at most limit
// deliveries, earliest due first.
func (g adminQueries) Active(ctx context.Context, handler string, most int) (n hook.ActiveCounts, err error) {
	now := g.now()
	docs, err := g.find(outside(ctx), g.deliveries, kv("handler", handler, "due_at", kv("$exists", true)), options.Find().
		SetSort(indexes.Ascending("handler", "due_at", "_id")).SetLimit(int64(most)).
		SetProjection(kv("_id", 0, "status", 1, "due_at", 1, "token", 1, "running_token", 1, "running_since", 1)))
	for _, doc := range docs {
		switch at := date(doc.Lookup("due_at")); {
		case at.After(now) && text(doc.Lookup("status")) == processing:
			n.Claimed++
			if !runningSince(doc, now).IsZero() {
				n.LongRunning++
			}
		case at.After(now):
			n.Later++
		default:
			if n.Due++; n.Due == 1 {
				n.OldestDue = at
			}
		}
	}
	return n, wrapErr("count active deliveries", err)
}

// Waiting counts up to limit waiting deliveries of a handler, restricted to key unless key is empty.
func (g adminQueries) Waiting(ctx context.Context, handler, key string, most int) (int, error) {
	lane := kv("$gte", handler+":", "$lt", following(handler))
	if key != "" {
		lane = kv("$eq", laneOf(handler, key))
	}
	return g.countUpTo(ctx, kv("waiting_lane", lane), most)
}

// Dead counts dead letters by handler. It examines at most limit dead letters, oldest first.
func (g adminQueries) Dead(ctx context.Context, most int) (of map[string]int, all int, err error) {
	// Unlike $exists, $gte lets the server answer the query from the index alone.
	docs, err := g.find(outside(ctx), g.deliveries, kv("status", dead, "finished_at", kv("$gte", time.Time{})), options.Find().
		SetSort(indexes.Ascending("status", "finished_at", "_id")).SetLimit(int64(most)).SetProjection(kv("_id", 1)))
	of = map[string]int{}
	for _, id := range column(docs, "_id") {
		handler, _, _ := strings.Cut(id, ":")
		of[handler]++
	}
	return of, len(docs), wrapErr("count dead letters", err)
}

// minValue returns the smallest value of an indexed string field that matches cond, or "" if none does.
func (g adminQueries) first(ctx context.Context, field string, is bson.D) (string, error) {
	ctx, cancel := g.bounded(ctx)
	defer cancel()
	doc, err := g.deliveries.FindOne(ctx, kv(field, is), options.FindOne().SetSort(kv(field, 1)).SetProjection(kv(field, 1))).Raw()
	if errors.Is(err, mongo.ErrNoDocuments) {
		return "", nil
	}
	return text(doc.Lookup(field)), err
}

func (g adminQueries) countUpTo(ctx context.Context, filter bson.D, most int) (int, error) {
	ctx, cancel := g.bounded(outside(ctx))
	defer cancel()
	n, err := g.deliveries.CountDocuments(ctx, filter, options.Count().SetLimit(int64(most)))
	return int(n), wrapErr("count waiting deliveries", err)
}

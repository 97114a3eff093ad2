package main

import (
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/outbox"
)

// The outbox rows measure the cost of publishing in a transaction, and check that claim latency is
// independent of the number of waiting, blocked or finished deliveries. Fixtures are inserted directly, in
// the store's format.

func outboxBenchmarks() []benchmark {
	return append([]benchmark{
		outboxClaimBenchmark(), outboxFirstClaimBenchmark(), outboxFinishedBenchmark(),
		outboxPublishBenchmark("idle", 1, 1.3), outboxPublishBenchmark("backlog", 1, 1.5), outboxPublishBenchmark("w=8", 8, 1.5),
		outboxAppendBenchmark(), outboxIdleBenchmark(),
	}, outboxDrainBenchmark())
}

const (
	outboxHandler    = "mailer" // the handler whose deliveries are claimed
	outboxEventType  = "order.paid"
	outboxClaimLimit = 10 // deliveries per claim
)

// outboxFirstDue is the due time of the first fixture delivery. The others follow 1 ms apart.
var outboxFirstDue = time.Now().Add(-24 * time.Hour).UTC().Truncate(time.Millisecond)

// outboxDB is a benchmark database with an outbox store.
type outboxDB struct {
	t     *testbed
	name  string
	store *outbox.Store

	deliveries, events *mongo.Collection // with write concern w:1
}

// openOutbox sets up an outbox store in a new database.
func openOutbox(ctx context.Context, t *testbed, name string) (*outboxDB, error) {
	o := &outboxDB{t: t, name: t.database("outbox_" + name)}
	o.deliveries, o.events = t.withW1().rawCollection(o.name, "outbox_deliveries"), t.withW1().rawCollection(o.name, "outbox_events")
	var err error
	if o.store, err = outbox.New(t.client, outbox.Config{Database: o.name}); err != nil {
		return nil, err
	}
	if err := o.store.Setup(ctx); err != nil {
		return nil, err
	}
	return o, o.checkFixtureFormat(ctx)
}

func (o *outboxDB) drop() { o.t.drop(o.name) }

// newStore returns another store for the same collections.
func (o *outboxDB) newStore(client *mongo.Client) (*outbox.Store, error) {
	return outbox.New(client, outbox.Config{Database: o.name})
}

// deliveryFixture describes a delivery and its event, for direct insertion.
type deliveryFixture struct {
	id              string // event ID
	handler         string
	key             string
	sequence        int64
	availableAt     time.Time // earliest claim time
	status          string
	markedForRepair bool
}

// nthEventID returns the ID of the k-th event. IDs ascend, like those that Publish generates.
func nthEventID(k int) string { return fmt.Sprintf("6930000000000000%08x", k) }

// document returns the delivery document in the store's format.
func (l deliveryFixture) document() bson.Raw {
	lane := l.handler + ":" + l.key
	doc := bson.D{
		{Key: "_id", Value: l.handler + ":" + l.id}, {Key: "event_id", Value: l.id}, {Key: "type", Value: outboxEventType}, {Key: "handler", Value: l.handler},
		{Key: "key", Value: l.key}, {Key: "sequence", Value: l.sequence}, {Key: "status", Value: l.status}, {Key: "available_at", Value: l.availableAt},
		{Key: "attempts", Value: int64(0)}, {Key: "requeues", Value: int64(0)},
	}
	switch l.status {
	case "waiting":
		doc = append(doc, bson.E{Key: "waiting_lane", Value: lane})
		if l.markedForRepair {
			doc = append(doc, bson.E{Key: "suspect_since", Value: l.availableAt})
		}
	case "pending":
		doc = append(doc, bson.E{Key: "due_at", Value: l.availableAt}, bson.E{Key: "active_lane", Value: lane})
	case "processing": // the lease outlasts the benchmark
		doc = append(doc, bson.E{Key: "due_at", Value: farFuture}, bson.E{Key: "active_lane", Value: lane}, bson.E{Key: "token", Value: newID()})
	default:
		doc = append(doc, bson.E{Key: "token", Value: newID()}, bson.E{Key: "finished_at", Value: l.availableAt})
	}
	return mustBSON(doc)
}

// event returns the event document in the store's format.
func (l deliveryFixture) event() bson.Raw {
	payload, err := json.Marshal(sampleEvent())
	must(err)
	return mustBSON(bson.D{
		{Key: "_id", Value: l.id}, {Key: "type", Value: outboxEventType}, {Key: "key", Value: l.key}, {Key: "payload", Value: string(payload)},
		{Key: "created_at", Value: l.availableAt}, {Key: "handlers", Value: []string{l.handler}},
	})
}

// insertDeliveries inserts n deliveries. Their events are needed only if the deliveries will be claimed.
func (o *outboxDB) insertDeliveries(ctx context.Context, n int, events bool, fixture func(k int) deliveryFixture) error {
	err := insertAll(ctx, o.deliveries, n, func(k int) (bson.Raw, error) { return fixture(k).document(), nil })
	if err != nil || !events {
		return err
	}
	return insertAll(ctx, o.events, n, func(k int) (bson.Raw, error) { return fixture(k).event(), nil })
}

// insertDue inserts n keys with one due delivery each.
func (o *outboxDB) insertDue(ctx context.Context, n int) error {
	return o.insertDeliveries(ctx, n, true, func(k int) deliveryFixture {
		return deliveryFixture{id: nthEventID(k), handler: outboxHandler, key: fmt.Sprintf("due-%d", k), sequence: 1, status: "pending",
			availableAt: outboxFirstDue.Add(time.Duration(k) * time.Millisecond)}
	})
}

// insertWaiting inserts one key with a leased delivery and n deliveries waiting behind it.
func (o *outboxDB) insertWaiting(ctx context.Context, n int) error {
	return o.insertDeliveries(ctx, n+1, false, func(k int) deliveryFixture {
		l := deliveryFixture{id: "b" + nthEventID(k), handler: outboxHandler, key: "busy", sequence: int64(k + 1), status: "waiting", markedForRepair: k == 1, availableAt: outboxFirstDue}
		if k == 0 {
			l.status = "processing"
		}
		return l
	})
}

// insertBlockedKeys inserts n keys, each with a delayed delivery and one waiting delivery that is not marked
// for repair.
func (o *outboxDB) insertBlockedKeys(ctx context.Context, n int) error {
	return o.insertDeliveries(ctx, 2*n, false, func(k int) deliveryFixture {
		l := deliveryFixture{id: "d" + nthEventID(k), handler: outboxHandler, key: fmt.Sprintf("blocked-%d", k/2), sequence: int64(k%2 + 1), status: "waiting", availableAt: outboxFirstDue}
		if k%2 == 0 {
			l.status, l.availableAt = "pending", farFuture
		}
		return l
	})
}

// insertFinished inserts completed deliveries and dead letters, ten per key.
func (o *outboxDB) insertFinished(ctx context.Context, completed, dead int) error {
	return o.insertDeliveries(ctx, completed+dead, false, func(k int) deliveryFixture {
		l := deliveryFixture{id: "f" + nthEventID(k), handler: outboxHandler, key: fmt.Sprintf("due-%d", k/10), sequence: int64(k%10 + 1), status: "completed", availableAt: outboxFirstDue}
		if k >= completed {
			l.status = "dead"
		}
		return l
	})
}

// claim claims exactly outboxClaimLimit deliveries, or returns an error.
func (o *outboxDB) claim(ctx context.Context, s *outbox.Store) ([]*outbox.Delivery, error) {
	ds, err := s.Claim(ctx, outbox.ClaimOptions{Handlers: []string{outboxHandler}, Limit: outboxClaimLimit})
	if err == nil && len(ds) != outboxClaimLimit {
		err = fmt.Errorf("claimed %d deliveries, want %d", len(ds), outboxClaimLimit)
	}
	return ds, err
}

// unclaim resets claimed deliveries to pending, in one command.
func (o *outboxDB) unclaim(ctx context.Context, ds []*outbox.Delivery) error {
	ids := make([]string, len(ds))
	for i, d := range ds {
		ids[i] = d.ID
	}
	_, err := o.deliveries.UpdateMany(ctx, bson.D{{Key: "_id", Value: bson.D{{Key: "$in", Value: ids}}}}, bson.A{
		bson.D{{Key: "$set", Value: bson.D{{Key: "status", Value: "pending"}, {Key: "due_at", Value: "$available_at"}, {Key: "attempts", Value: int64(0)}}}},
		bson.D{{Key: "$unset", Value: "token"}},
	})
	return err
}

// claimVariant times a claim, and then resets the deliveries without timing.
func (o *outboxDB) claimVariant(name string) variant {
	return variant{name: name, timedOp: func(ctx context.Context, _ int) (time.Duration, error) {
		start := time.Now()
		ds, err := o.claim(ctx, o.store)
		took := time.Since(start)
		if err != nil {
			return 0, err
		}
		return took, o.unclaim(ctx, ds)
	}}
}

// checkFixtureFormat verifies that fixtures have the same fields as the pending, waiting, leased and
// completed deliveries that the store writes. It leaves the collections empty.
func (o *outboxDB) checkFixtureFormat(ctx context.Context) error {
	l := deliveryFixture{handler: outboxHandler, key: "shape"}
	msg := func(id string) outbox.Message {
		return outbox.Message{ID: id, Type: outboxEventType, Key: l.key, Payload: sampleEvent(), Handlers: []string{l.handler}}
	}
	err := o.store.Transaction(ctx, func(ctx context.Context) error { return o.store.Append(ctx, msg("1"), msg("2")) })
	if err != nil {
		return err
	}
	for _, step := range []struct {
		fixture deliveryFixture
		then    func() error
	}{
		{deliveryFixture{id: "1", status: "pending"}, nil},
		{deliveryFixture{id: "2", status: "waiting", markedForRepair: true}, func() error {
			ds, err := o.store.Claim(ctx, outbox.ClaimOptions{Handlers: []string{l.handler}})
			if err != nil {
				return err
			}
			if err := o.compareWithStored(ctx, deliveryFixture{id: "1", handler: l.handler, key: l.key, status: "processing"}); err != nil {
				return err
			}
			return o.store.Complete(ctx, ds...)
		}},
		{deliveryFixture{id: "1", status: "completed"}, nil},
	} {
		step.fixture.handler, step.fixture.key = l.handler, l.key
		if err := o.compareWithStored(ctx, step.fixture); err != nil {
			return err
		}
		if step.then == nil {
			continue
		}
		if err := step.then(); err != nil {
			return err
		}
	}
	for _, coll := range []*mongo.Collection{o.deliveries, o.events, o.t.withW1().rawCollection(o.name, "outbox_keys")} {
		if _, err := coll.DeleteMany(ctx, bson.D{}); err != nil {
			return err
		}
	}
	return nil
}

func (o *outboxDB) compareWithStored(ctx context.Context, l deliveryFixture) error {
	for _, pair := range []struct {
		coll    *mongo.Collection
		id      string
		fixture bson.Raw
	}{{o.deliveries, l.handler + ":" + l.id, l.document()}, {o.events, l.id, l.event()}} {
		stored, err := pair.coll.FindOne(ctx, bson.D{{Key: "_id", Value: pair.id}}).Raw()
		if err != nil {
			return err
		}
		if storedFields, fixture := sortedFields(stored), sortedFields(pair.fixture); !slices.Equal(storedFields, fixture) {
			return fmt.Errorf("fixture format is outdated: the store writes fields %v, the fixture has %v", storedFields, fixture)
		}
	}
	return nil
}

// sortedFields returns the names and types of a document's fields. It sorts them because updates append new
// fields.
func sortedFields(doc bson.Raw) (fields []string) {
	elements, err := doc.Elements()
	must(err)
	for _, e := range elements {
		fields = append(fields, e.Key()+" "+e.Value().Type.String())
	}
	slices.Sort(fields)
	return fields
}

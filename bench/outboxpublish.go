package main

import (
	"context"
	"errors"
	"maps"
	"sync/atomic"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
	"go.mongodb.org/mongo-driver/v2/mongo/readconcern"

	"github.com/execstore/mongostore/bench/internal/sample"
	"github.com/execstore/mongostore/outbox"
)

// orderPaid is the event that the benchmarks publish.
type orderPaid struct{ Data any }

// EventType implements outbox.Payload.
func (orderPaid) EventType() string { return "order.paid" }

var outboxHandlers = []string{"mailer", "revenue"}

// outboxFixture is a database with an outbox store, and a bus whose handlers run in another process.
type outboxFixture struct {
	store                            *outbox.Store
	bus                              *outbox.Bus
	orders, events, deliveries, keys *mongo.Collection
}

func (t *testbed) newOutbox(ctx context.Context) (o *outboxFixture, err error) {
	db := t.newDatabase()
	o = &outboxFixture{
		orders: db.Collection("orders"), events: db.Collection("outbox_events"),
		deliveries: db.Collection("outbox_deliveries"), keys: db.Collection("outbox_keys"),
	}
	if o.store, err = outbox.New(t.client, outbox.Config{Database: db.Name()}); err != nil {
		return nil, err
	}
	if o.bus, err = outbox.NewBus(o.store, outbox.BusConfig{}); err != nil {
		return nil, err
	}
	for _, handler := range outboxHandlers {
		err = errors.Join(err, outbox.Subscribe[orderPaid](o.bus, handler, nil, outbox.SubscribeOptions{}))
	}
	return o, errors.Join(err, o.store.Setup(ctx), db.CreateCollection(ctx, "orders"))
}

// publish inserts an application document and publishes an event, in one transaction.
func (o *outboxFixture) publish(ctx context.Context, id, key string) error {
	return o.store.Transaction(ctx, func(ctx context.Context) error {
		order := bson.D{{Key: "_id", Value: id}, {Key: "customer", Value: sample.Order.Customer}, {Key: "notes", Value: sample.Order.Notes}}
		if _, err := o.orders.InsertOne(ctx, order); err != nil {
			return err
		}
		return o.bus.Publish(ctx, outbox.PublishOptions{ID: id, Key: key}, orderPaid{sample.Event})
	})
}

// verifyDeliveries returns an afterRound function that checks that each transaction stored its deliveries.
func (o *outboxFixture) verifyDeliveries(published int) func(context.Context, int) error {
	return func(ctx context.Context, items int) error {
		published += items
		stored, err := o.deliveries.CountDocuments(ctx, bson.M{})
		return expectCount("deliveries", int(stored), published*len(outboxHandlers), err)
	}
}

// measurePublish compares publishing an event that has a new key with a raw transaction.
func measurePublish(ctx context.Context, t *testbed, _ []row) (samples, error) {
	const publishers = 8
	o, err := t.newOutbox(ctx)
	if err != nil {
		return nil, err
	}
	publish := operation{name: "publish", afterRound: o.verifyDeliveries(0), call: func(ctx context.Context, _ int) error {
		id := sample.NewID()
		return o.publish(ctx, id, id)
	}}
	raw, err := t.newRawPublish(ctx)
	if err != nil {
		return nil, err
	}
	publish.callers = publishers
	raw.callers = publishers
	items := t.size(320, publishers)
	got, err := t.alternate(ctx, throughputRounds, throughput(items, publish), throughput(items, raw))
	if err != nil {
		return nil, err
	}
	single, err := t.alternate(ctx, 11, latencies(t.size(50, 2), publish, raw))
	maps.Copy(got, single) // replaces the rates, which no row uses
	return got, err
}

// rawTransaction holds the encoded documents of one transaction.
type rawTransaction struct {
	key       string
	documents []any // the application's document, the event, and the deliveries
}

// newRawPublish returns an operation that writes copies of the documents that publish writes.
func (t *testbed) newRawPublish(ctx context.Context) (operation, error) {
	o, err := t.newOutbox(ctx)
	if err != nil {
		return operation{}, err
	}
	models, err := o.newTemplates(ctx)
	var encoded []rawTransaction
	var used atomic.Int64
	return operation{
		name: "raw", afterRound: o.verifyDeliveries(1),
		beforeRound: func(items int) {
			encoded = make([]rawTransaction, items)
			for i, id := range newIDs(items) {
				encoded[i].key = id
				for _, model := range models {
					encoded[i].documents = append(encoded[i].documents, model.withID(id))
				}
			}
			used.Store(0)
		},
		call: func(ctx context.Context, _ int) error { return o.commitRaw(ctx, encoded[used.Add(1)-1]) },
	}, err
}

// newTemplates publishes an event, and returns its documents in the order of rawTransaction.documents.
func (o *outboxFixture) newTemplates(ctx context.Context) (models []template, err error) {
	id := sample.NewID()
	if err := o.publish(ctx, id, id); err != nil {
		return nil, err
	}
	for _, coll := range []*mongo.Collection{o.orders, o.events, o.deliveries} {
		cursor, err := coll.Find(ctx, bson.M{})
		if err != nil {
			return nil, err
		}
		var documents []bson.Raw
		if err := cursor.All(ctx, &documents); err != nil {
			return nil, err
		}
		for _, document := range documents {
			models = append(models, template{document, id})
		}
	}
	return models, nil
}

func (o *outboxFixture) commitRaw(ctx context.Context, tx rawTransaction) error {
	session, err := o.orders.Database().Client().StartSession()
	if err != nil {
		return err
	}
	defer session.EndSession(ctx)
	_, err = session.WithTransaction(ctx, func(ctx context.Context) (any, error) {
		if _, err := o.orders.InsertOne(ctx, tx.documents[0]); err != nil {
			return nil, err
		}
		if _, err := o.events.InsertOne(ctx, tx.documents[1]); err != nil {
			return nil, err
		}
		upsert := options.FindOneAndUpdate().SetUpsert(true).SetReturnDocument(options.After)
		if err := o.keys.FindOneAndUpdate(ctx, bson.M{"_id": tx.key}, bson.M{"$inc": bson.M{"n": 1}}, upsert).Err(); err != nil {
			return nil, err
		}
		return o.deliveries.InsertMany(ctx, tx.documents[2:])
	}, options.Transaction().SetReadConcern(readconcern.Snapshot()).SetWriteConcern(durable))
	return err
}

package main

import (
	"context"
	"errors"
	"strconv"
	"sync/atomic"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
	"go.mongodb.org/mongo-driver/v2/mongo/readconcern"
	"go.mongodb.org/mongo-driver/v2/mongo/readpref"

	"github.com/execstore/mongostore/outbox"
)

// orderPaid is the event type that the benchmarks publish.
type orderPaid struct{ eventData }

// EventType implements outbox.Payload.
func (orderPaid) EventType() string { return outboxEventType }

var outboxHandlers = []string{outboxHandler, "revenue"}

// outboxPublishBenchmark measures a transaction with one application insert and one event for two handlers.
// The baseline is a raw transaction that writes the same documents.
func outboxPublishBenchmark(scenario string, workers int, target float64) benchmark {
	keys := map[string]string{
		"idle":    "one event with a new key",
		"backlog": "one event whose key has a backlog, including the check after the commit",
		"w=8":     "elapsed time per transaction of 8 concurrent publishers, one event with a new key each",
	}
	r := rowSpec{name: "outbox/publish/" + scenario, unit: "µs", better: lowerIsBetter, ours: "ours", baseline: "baseline", targetOn: map[string]float64{replicaset: target},
		note: keys[scenario] + ", two handlers and one application insert per transaction; baseline: a raw transaction with the same documents (encoded in advance), indexes and counter"}
	return benchmark{rows: []rowSpec{r}, topologies: []string{replicaset}, run: func(ctx context.Context, b *benchRun, t *testbed, rows []rowSpec) error {
		m := measurement{workers: workers, ops: b.size(100, 4), chunks: b.size(10, 1), rounds: b.size(25, 1), metric: medianLatency}
		if workers > 1 {
			m.ops, m.chunks, m.metric = b.size(40*workers, workers), b.size(5, 1), microsPerOp
		}
		key := func(ours bool) func() string {
			prefix, n := map[bool]string{true: "ours-", false: "raw-"}[ours], new(atomic.Int64)
			if scenario == "backlog" {
				return func() string { return prefix + "hot" }
			}
			return func() string { return prefix + strconv.FormatInt(n.Add(1), 10) }
		}
		o, err := openOutbox(ctx, t, "publish")
		if err != nil {
			return err
		}
		defer o.drop()
		ours, err := o.publishVariant(key(true))
		if err != nil {
			return err
		}
		raw, err := rawPublishVariant(ctx, o, key(false), m.ops, scenario == "backlog")
		if err != nil {
			return err
		}
		if scenario == "backlog" {
			if err := ours.op(ctx, 0, 0); err != nil { // later events queue behind this one
				return err
			}
		}
		m.variants = []variant{ours, raw}
		return b.measureRows(ctx, t, m, rows)
	}}
}

// microsPerOp returns elapsed time per operation. With several workers this is inverse throughput, not
// latency.
func microsPerOp(s roundStats) float64 { return micros(s.elapsed) / float64(len(s.latencies)) }

func (o *outboxDB) newBus(s *outbox.Store) (*outbox.Bus, error) {
	bus, err := outbox.NewBus(s, outbox.BusConfig{})
	for _, handler := range outboxHandlers {
		if err == nil { // a nil handler runs in another process
			err = outbox.Subscribe[orderPaid](bus, handler, nil, outbox.SubscribeOptions{})
		}
	}
	return bus, err
}

func newApplicationDoc() bson.D {
	return bson.D{{Key: "_id", Value: newID()}, {Key: "customer", Value: "customer-4711"}, {Key: "total", Value: 12900}, {Key: "notes", Value: sampleText(300)}}
}

func (o *outboxDB) publishVariant(key func() string) (variant, error) {
	bus, err := o.newBus(o.store)
	orders := o.t.rawCollection(o.name, "orders")
	return variant{name: "ours", op: func(ctx context.Context, _, _ int) error {
		return o.store.Transaction(ctx, func(ctx context.Context) error {
			if _, err := orders.InsertOne(ctx, newApplicationDoc()); err != nil {
				return err
			}
			return bus.Publish(ctx, outbox.PublishOptions{ID: newID(), Key: key()}, orderPaid{sampleEvent().Data})
		})
	}}, err
}

// rawDocs holds the documents of one baseline transaction, encoded in advance.
type rawDocs struct {
	key                string
	application, event bson.Raw
	deliveries         []any
}

// rawPublishVariant writes the same documents as the store, to separate collections.
func rawPublishVariant(ctx context.Context, o *outboxDB, key func() string, ops int, waits bool) (variant, error) {
	const prefix = "raw_"
	like, err := outbox.New(o.t.client, outbox.Config{Database: o.name, Prefix: prefix})
	if err == nil {
		err = like.Setup(ctx)
	}
	docs := make([]rawDocs, ops)
	db := o.t.client.Database(o.name)
	orders, events, deliveries, keys := db.Collection(prefix+"orders"), db.Collection(prefix+"events"), db.Collection(prefix+"deliveries"), db.Collection(prefix+"keys")
	s := variant{name: "baseline", setup: func(context.Context) error {
		for i := range docs {
			l := deliveryFixture{id: newID(), key: key(), sequence: 1, status: "pending", availableAt: time.Now()}
			if waits {
				l.status, l.markedForRepair = "waiting", true
			}
			docs[i] = rawDocs{key: l.key, application: mustBSON(newApplicationDoc())}
			for _, handler := range outboxHandlers {
				l.handler = handler
				docs[i].deliveries = append(docs[i].deliveries, l.document())
			}
			docs[i].event = l.event()
		}
		return nil
	}}
	transaction := options.Transaction().SetReadConcern(readconcern.Snapshot()).SetReadPreference(readpref.Primary()).SetWriteConcern(o.t.rawConcern)
	s.op = func(ctx context.Context, _, i int) error {
		d := docs[i]
		sess, err := o.t.client.StartSession()
		if err != nil {
			return err
		}
		defer sess.EndSession(ctx)
		_, err = sess.WithTransaction(ctx, func(ctx context.Context) (any, error) {
			if _, err := orders.InsertOne(ctx, d.application); err != nil {
				return nil, err
			}
			if _, err := events.InsertOne(ctx, d.event); err != nil {
				return nil, err
			}
			_, err := keys.FindOneAndUpdate(ctx, bson.D{{Key: "_id", Value: d.key}}, bson.D{{Key: "$inc", Value: bson.D{{Key: "n", Value: 1}}}},
				options.FindOneAndUpdate().SetUpsert(true).SetReturnDocument(options.After)).Raw()
			if err != nil && !errors.Is(err, mongo.ErrNoDocuments) {
				return nil, err
			}
			_, err = deliveries.InsertMany(ctx, d.deliveries)
			return nil, err
		}, transaction)
		return err
	}
	return s, err
}

package main

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/bench/internal/sample"
	"github.com/execstore/mongostore/outbox"
)

var outboxHandlers = []string{"mailer"}

// outboxFixture is a database with an outbox store.
type outboxFixture struct {
	store      *outbox.Store
	deliveries *mongo.Collection
}

func (t *testbed) newOutbox(ctx context.Context) (*outboxFixture, error) {
	db := t.newDatabase()
	store, err := outbox.New(t.client, outbox.Config{Database: db.Name()})
	if err != nil {
		return nil, err
	}
	return &outboxFixture{store, db.Collection("outbox_deliveries")}, store.Setup(ctx)
}

// measureOutboxClaim times claims with and without deliveries that wait behind a leased one.
func measureOutboxClaim(ctx context.Context, t *testbed, _ []row) (samples, error) {
	none, err := t.newOutboxClaim(ctx, "none", 0)
	if err != nil {
		return nil, err
	}
	backlog, err := t.newOutboxClaim(ctx, "backlog", t.size(500_000, 500))
	if err != nil {
		return nil, err
	}
	return t.alternate(ctx, latencyRounds, latencies(t.size(10, 2), none, backlog))
}

// newOutboxClaim returns an operation that claims 10 of 100 due deliveries.
func (t *testbed) newOutboxClaim(ctx context.Context, name string, waiting int) (operation, error) {
	const (
		due   = 100
		limit = 10
	)
	o, err := t.newOutbox(ctx)
	if err == nil && waiting > 0 {
		err = o.insertWaiting(ctx, waiting)
	}
	if err != nil {
		return operation{}, err
	}
	var claimed []*outbox.Delivery
	return operation{
		name: name,
		call: func(ctx context.Context, _ int) (err error) {
			claimed, err = o.store.Claim(ctx, outbox.ClaimOptions{Handlers: outboxHandlers, Limit: limit})
			return expectCount("deliveries", len(claimed), limit, err)
		},
		afterCall: func(ctx context.Context) (err error) {
			for _, delivery := range claimed {
				err = errors.Join(err, o.store.Release(ctx, delivery))
			}
			return err
		},
	}, o.appendEvents(ctx, newIDs(due)...)
}

// appendEvents appends one event per key.
func (o *outboxFixture) appendEvents(ctx context.Context, keys ...string) error {
	var messages []outbox.Message
	for _, key := range keys {
		messages = append(messages, outbox.Message{
			ID: sample.NewID(), Type: "order.paid", Key: key, Payload: sample.Event, Handlers: outboxHandlers,
		})
	}
	return o.store.Transaction(ctx, func(ctx context.Context) error { return o.store.Append(ctx, messages...) })
}

// insertWaiting creates one key with a leased delivery and n deliveries behind it. All but the first of these
// are copies without an event, because they are never claimed.
func (o *outboxFixture) insertWaiting(ctx context.Context, n int) error {
	if err := o.appendEvents(ctx, "busy", "busy"); err != nil {
		return err
	}
	leased, err := o.store.Claim(ctx, outbox.ClaimOptions{Handlers: outboxHandlers, LeaseFor: time.Hour})
	if err := expectCount("leased deliveries", len(leased), 1, err); err != nil {
		return err
	}
	var model bson.M
	if err := o.deliveries.FindOne(ctx, bson.M{"status": "waiting"}).Decode(&model); err != nil {
		return err
	}
	delete(model, "suspect_since") // only the first waiting delivery is marked for repair
	return insertAll(ctx, o.deliveries, n-1, func(k int) any {
		delivery := maps.Clone(model)
		id := fmt.Sprintf("waiting-%08d", k)
		delivery["_id"] = outboxHandlers[0] + ":" + id
		delivery["event_id"] = id
		delivery["sequence"] = int64(k + 3)
		return delivery
	})
}

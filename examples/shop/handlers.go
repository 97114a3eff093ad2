package main

import (
	"context"
	"errors"
	"fmt"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/outbox"
)

// These are the IDs of the two handlers.
const (
	revenueHandlerID = "revenue"
	mailerHandlerID  = "mailer"
)

const (
	maxMailAttempts    = 5               // includes attempts during which the worker was killed
	retryDelay         = 2 * time.Second // constant for all attempts
	handlerConcurrency = 8               // per handler and process
)

// newBus returns a bus with both handlers subscribed. Every worker publishes events and runs both handlers.
func newBus(store *outbox.Store, db *mongo.Database, observe func(mongostore.RelayEvent)) (*outbox.Bus, error) {
	bus, err := outbox.NewBus(store, outbox.BusConfig{
		LeaseFor:  3 * time.Second, // short, so that a killed worker's deliveries are soon taken over
		PollEvery: 200 * time.Millisecond, StopTimeout: 3 * time.Second, PurgeEvery: -1, Observe: observe,
	})
	if err != nil {
		return nil, err
	}
	r := &revenueProjection{db.Collection("revenue")}
	err = outbox.Subscribe(bus, revenueHandlerID, r.handle, outbox.SubscribeOptions{Transactional: true, Timeout: 2 * time.Second, Concurrency: handlerConcurrency, MaxAttempts: -1, Backoff: backoff})
	if err != nil {
		return nil, err
	}
	m := &mailer{boxes: db.Collection("mailboxes"), broken: db.Collection("broken")}
	return bus, outbox.Subscribe(bus, mailerHandlerID, m.handle, outbox.SubscribeOptions{Concurrency: handlerConcurrency, MaxAttempts: maxMailAttempts, Backoff: backoff})
}

func backoff(int) time.Duration { return retryDelay }

// revenueProjection maintains each customer's total orders. Its handler is transactional: the update and the
// acknowledgement commit together, so it needs no deduplication.
type revenueProjection struct{ totals *mongo.Collection }

// Total is the revenue of one customer.
type Total struct {
	Customer   string  `bson:"_id"`
	Orders     int64   `bson:"orders"`
	Cents      int64   `bson:"cents"`
	OutOfOrder []int64 `bson:"out_of_order"` // order numbers that did not follow their predecessor
	Last       int64   `bson:"last"`
}

func (r *revenueProjection) handle(ctx context.Context, e outbox.Event[OrderPlaced]) error {
	p := e.Payload
	isNext := bson.D{{Key: "$eq", Value: bson.A{bson.D{{Key: "$ifNull", Value: bson.A{"$last", 0}}}, p.Nth - 1}}}
	outOfOrder := bson.D{{Key: "$ifNull", Value: bson.A{"$out_of_order", bson.A{}}}}
	sum := func(field string, n int64) bson.E {
		return bson.E{Key: field, Value: bson.D{{Key: "$add", Value: bson.A{bson.D{{Key: "$ifNull", Value: bson.A{"$" + field, 0}}}, n}}}}
	}
	_, err := r.totals.UpdateOne(ctx, bson.D{{Key: "_id", Value: p.Customer}}, bson.A{bson.D{{Key: "$set", Value: bson.D{
		sum("orders", 1), sum("cents", p.Cents), {Key: "last", Value: p.Nth},
		{Key: "out_of_order", Value: bson.D{{Key: "$cond", Value: bson.A{isNext, outOfOrder, bson.D{{Key: "$concatArrays", Value: bson.A{outOfOrder, bson.A{p.Nth}}}}}}}},
	}}}}, options.UpdateOne().SetUpsert(true))
	return err
}

// mailer simulates an external system, which cannot join a transaction. Events reach it at least once, and it
// deduplicates them by ID. A real external system needs such an idempotency key too, or its effects can
// happen twice.
type mailer struct {
	boxes  *mongo.Collection // one Mailbox per customer
	broken *mongo.Collection // IDs of the orders whose email fails to send
}

// Mail is one email in a Mailbox.
type Mail struct {
	ID    string `bson:"id"` // the event's ID
	Order string `bson:"order"`
	Nth   int64  `bson:"nth"`
}

// Mailbox holds one customer's emails in order of arrival.
type Mailbox struct {
	Customer string `bson:"_id"`
	Mails    []Mail `bson:"mails"`
	Repeats  int64  `bson:"repeats"` // duplicates ignored; one occurs if a worker is killed before its ack
}

var errNoRoute = errors.New("no route to the customer's mail server")

func (m *mailer) handle(ctx context.Context, e outbox.Event[OrderPlaced]) error {
	p := e.Payload
	switch err := m.broken.FindOne(ctx, bson.D{{Key: "_id", Value: p.Order}}).Err(); {
	case err == nil:
		return fmt.Errorf("%s: %w", p.Order, errNoRoute)
	case !errors.Is(err, mongo.ErrNoDocuments):
		return err
	}
	if _, err := m.boxes.UpdateOne(ctx, bson.D{{Key: "_id", Value: p.Customer}}, bson.D{{Key: "$setOnInsert", Value: bson.D{{Key: "mails", Value: bson.A{}}}}}, options.UpdateOne().SetUpsert(true)); err != nil {
		return err
	}
	res, err := m.boxes.UpdateOne(ctx, bson.D{{Key: "_id", Value: p.Customer}, {Key: "mails.id", Value: bson.D{{Key: "$ne", Value: e.ID}}}},
		bson.D{{Key: "$push", Value: bson.D{{Key: "mails", Value: Mail{ID: e.ID, Order: p.Order, Nth: p.Nth}}}}})
	if err == nil && res.MatchedCount == 0 {
		_, err = m.boxes.UpdateOne(ctx, bson.D{{Key: "_id", Value: p.Customer}}, bson.D{{Key: "$inc", Value: bson.D{{Key: "repeats", Value: 1}}}})
	}
	return err
}

package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/examples/internal/harness"
	"github.com/execstore/mongostore/outbox"
)

// Order is an application document; it is not managed by package outbox.
type Order struct {
	ID       string `bson:"_id"`
	Customer string `bson:"customer"`
	Cents    int64  `bson:"cents"`
	Desk     int    `bson:"desk"` // slot of the worker that placed the order
	Nth      int64  `bson:"nth"`  // position among the customer's orders, in commit order
}

// OrderPlaced is the event that is written together with an Order.
type OrderPlaced struct {
	Order    string `json:"order"`
	Customer string `json:"customer"`
	Cents    int64  `json:"cents"`
	Nth      int64  `json:"nth"`
}

// EventType implements outbox.Payload.
func (OrderPlaced) EventType() string { return "order.placed.v1" }

// errDeclined aborts an order's transaction after all its writes, to demonstrate rollback.
var errDeclined = errors.New("declined")

const ordersPerCustomer = 40

func orderID(n int) string    { return fmt.Sprintf("order-%05d", n) }
func eventID(n int) string    { return "placed-" + orderID(n) }
func customerID(n int) string { return fmt.Sprintf("customer-%03d", n) }
func customerCount(orders int) int {
	return max(1, orders/ordersPerCustomer)
}

// planOrder derives order n from the random seed. Every twelfth order is declined.
func planOrder(cfg config, n int) (o Order, declined bool) {
	rng := rand.New(rand.NewPCG(cfg.Seed, uint64(n)))
	return Order{
		ID: orderID(n), Customer: customerID(rng.IntN(customerCount(cfg.Orders))), Cents: int64(100 + rng.IntN(50_000)), Desk: n % cfg.Workers,
	}, n%12 == 5
}

// orderDesk places one worker's share of the orders.
type orderDesk struct {
	cfg       config
	number    int
	store     *outbox.Store
	bus       *outbox.Bus
	orders    *mongo.Collection
	customers *mongo.Collection
}

func newOrderDesk(cfg config, number int, db *mongo.Database, store *outbox.Store, bus *outbox.Bus) *orderDesk {
	return &orderDesk{cfg: cfg, number: number, store: store, bus: bus, orders: db.Collection("orders"), customers: db.Collection("customers")}
}

// placeOrders places the desk's orders. Each order is atomic, so the replacement of a killed worker resumes
// after the desk's last stored order.
func (d *orderDesk) placeOrders(ctx context.Context) error {
	next := d.number
	var last Order
	err := d.orders.FindOne(ctx, bson.D{{Key: "desk", Value: d.number}}, options.FindOne().SetSort(bson.D{{Key: "_id", Value: -1}})).Decode(&last)
	switch {
	case err == nil:
		if _, err := fmt.Sscanf(last.ID, "order-%d", &next); err != nil {
			return err
		}
		next += d.cfg.Workers
	case !errors.Is(err, mongo.ErrNoDocuments):
		return err
	}
	for n := next; n < d.cfg.Orders; n += d.cfg.Workers {
		err := d.place(ctx, n)
		if err != nil && !errors.Is(err, errDeclined) && !mongo.IsDuplicateKeyError(err) { // a duplicate key means that the killed worker's last commit was still in flight
			return err
		}
		harness.Sleep(ctx, d.cfg.pace)
	}
	return nil
}

// place increments the customer's order count, inserts the order and publishes its event in one transaction.
// The increment serializes a customer's transactions, so Nth follows commit order.
func (d *orderDesk) place(ctx context.Context, n int) error {
	o, declined := planOrder(d.cfg, n)
	ctx, cancel := context.WithTimeout(ctx, 30*time.Second)
	defer cancel()
	return d.store.Transaction(ctx, func(ctx context.Context) error {
		var customer struct{ Orders int64 }
		err := d.customers.FindOneAndUpdate(ctx, bson.D{{Key: "_id", Value: o.Customer}}, bson.D{{Key: "$inc", Value: bson.D{{Key: "orders", Value: 1}}}},
			options.FindOneAndUpdate().SetUpsert(true).SetReturnDocument(options.After)).Decode(&customer)
		if err != nil {
			return err
		}
		o.Nth = customer.Orders
		if _, err := d.orders.InsertOne(ctx, o); err != nil {
			return err
		}
		err = d.bus.Publish(ctx, outbox.PublishOptions{ID: eventID(n), Key: o.Customer}, OrderPlaced{o.ID, o.Customer, o.Cents, o.Nth})
		if err != nil {
			return err
		}
		if declined {
			return errDeclined // rolls back the count, the order and the event
		}
		return nil
	})
}

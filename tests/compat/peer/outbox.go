package main

import (
	"context"
	"fmt"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/mongostoretest"
	"github.com/execstore/mongostore/outbox"
)

// Placed says who published it.
type Placed struct {
	By string `json:"by"`
}

// EventType names it.
func (Placed) EventType() string { return "placed" }

type publisher struct {
	name     string
	client   *mongo.Client
	database string
	store    *outbox.Store
	bus      *outbox.Bus
	ledgers  *mongo.Collection // what was delivered of each key
}

func newPublisher(client *mongo.Client, database, name string) (*publisher, error) {
	store, err := outbox.New(client, outbox.Config{Database: database})
	if err != nil {
		return nil, err
	}
	p := &publisher{name: name, client: client, database: database, store: store, ledgers: client.Database(database).Collection("ledgers")}
	if p.bus, err = outbox.NewBus(store, outbox.BusConfig{}); err != nil {
		return nil, err
	}
	return p, outbox.Subscribe(p.bus, "ledger", p.deliver, outbox.SubscribeOptions{Transactional: true, MaxAttempts: -1})
}

func (p *publisher) setup(ctx context.Context) error { return p.store.Setup(ctx) }

func (p *publisher) run(ctx context.Context) error { return p.bus.Run(ctx) }

func (p *publisher) drain(ctx context.Context) error {
	_, err := p.bus.Drain(ctx)
	return err
}

func (p *publisher) away(ctx context.Context, hours time.Duration) error {
	store, err := outbox.New(p.client, outbox.Config{Database: p.database, Clock: mongostoretest.NewClock(time.Now().Add(hours))})
	if err != nil {
		return err
	}
	bus, err := outbox.NewBus(store, outbox.BusConfig{})
	if err != nil {
		return err
	}
	err = outbox.Subscribe(bus, "ledger", func(context.Context, outbox.Event[Placed]) error { return errAway }, outbox.SubscribeOptions{})
	if err != nil {
		return err
	}
	_, err = bus.Drain(ctx)
	return err
}

func (p *publisher) write(ctx context.Context) error {
	for i := range 5 {
		err := p.store.Transaction(ctx, func(ctx context.Context) error {
			return p.bus.Publish(ctx, outbox.PublishOptions{Key: fmt.Sprintf("key-%d", i)}, Placed{By: p.name})
		})
		if err != nil {
			return err
		}
	}
	return nil
}

func (p *publisher) deliver(ctx context.Context, e outbox.Event[Placed]) error {
	entry := fmt.Sprintf("%d %s %s", e.Sequence, e.Payload.By, p.name)
	_, err := p.ledgers.UpdateOne(ctx, bson.D{{Key: "_id", Value: e.Key}},
		bson.D{{Key: "$push", Value: bson.D{{Key: "entries", Value: entry}}}}, options.UpdateOne().SetUpsert(true))
	return err
}

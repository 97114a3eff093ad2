package main

import (
	"context"
	"fmt"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/outbox"
)

// Placed is an event that names the peer that published it.
type Placed struct {
	By string `json:"by"`
}

// EventType returns the event's stored type name.
func (Placed) EventType() string { return "placed" }

type outboxWorker struct {
	name    string
	store   *outbox.Store
	bus     *outbox.Bus
	ledgers *mongo.Collection // delivered events, one document per key
}

func newOutboxWorker(client *mongo.Client, database, name string) (*outboxWorker, error) {
	store, err := outbox.New(client, outbox.Config{Database: database})
	if err != nil {
		return nil, err
	}
	p := &outboxWorker{name: name, store: store, ledgers: client.Database(database).Collection("ledgers")}
	if p.bus, err = outbox.NewBus(store, outbox.BusConfig{}); err != nil {
		return nil, err
	}
	return p, outbox.Subscribe(p.bus, "ledger", p.deliver, outbox.SubscribeOptions{Transactional: true, MaxAttempts: -1})
}

func (p *outboxWorker) setup(ctx context.Context) error { return p.store.Setup(ctx) }

func (p *outboxWorker) run(ctx context.Context) error { return p.bus.Run(ctx) }

func (p *outboxWorker) drain(ctx context.Context) error {
	_, err := p.bus.Drain(ctx)
	return err
}

func (p *outboxWorker) write(ctx context.Context) error {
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

func (p *outboxWorker) deliver(ctx context.Context, e outbox.Event[Placed]) error {
	entry := fmt.Sprintf("%d %s %s", e.Sequence, e.Payload.By, p.name)
	_, err := p.ledgers.UpdateOne(ctx, bson.D{{Key: "_id", Value: e.Key}},
		bson.D{{Key: "$push", Value: bson.D{{Key: "entries", Value: entry}}}}, options.UpdateOne().SetUpsert(true))
	return err
}

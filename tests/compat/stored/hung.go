package stored

import (
	"context"
	"errors"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/mongostoretest"
	"github.com/execstore/mongostore/outbox"
)

type opened struct{}

func (opened) EventType() string { return "opened" }

// hangHandlers leaves the due execution, and the due delivery of the handler "hung", leased and long-running.
func hangHandlers(ctx context.Context, uri string, db *mongo.Database, clock *mongostoretest.Clock) error {
	store, events, err := OpenIncident(db, clock)
	if err != nil {
		return err
	}
	areReported := func() (bool, error) {
		clock.Advance(time.Millisecond) // far slower than the leases are renewed
		executions, err := store.Stats(ctx)
		deliveries, outboxErr := events.Stats(ctx)
		return executions.LongRunning > 0 && deliveries.LongRunning > 0, errors.Join(err, outboxErr)
	}
	err = crashWhen(ctx, uri, areReported, func(ctx context.Context, client *mongo.Client, crashed <-chan struct{}) error {
		return serveHanging(ctx, client.Database(db.Name()), clock, func() error { <-crashed; return errUnavailable })
	})
	return errors.Join(err, store.Close(ctx))
}

func serveHanging(ctx context.Context, db *mongo.Database, clock mongostore.Clock, hang func() error) error {
	const leaseFor, stuckAfter = 2 * time.Second, time.Millisecond
	store, events, err := OpenIncident(db, clock)
	if err != nil {
		return err
	}
	handlers := HandleAll(func(mongostore.Entry) error { return hang() })
	relay, relayErr := store.NewRelay(handlers, mongostore.RelayConfig{LeaseFor: leaseFor, StuckAfter: stuckAfter})
	bus, busErr := outbox.NewBus(events, outbox.BusConfig{LeaseFor: leaseFor})
	err = outbox.Subscribe(bus, "hung", func(context.Context, outbox.Event[opened]) error { return hang() }, outbox.SubscribeOptions{StuckAfter: stuckAfter})
	if err := errors.Join(relayErr, busErr, err); err != nil {
		return err
	}
	ended := make(chan error, 1)
	go func() { ended <- bus.Run(ctx) }()
	return errors.Join(relay.Run(ctx), <-ended)
}

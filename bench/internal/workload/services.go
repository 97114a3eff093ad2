package workload

import (
	"context"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/bench/internal/overload"
	"github.com/execstore/mongostore/bench/internal/sample"
	"github.com/execstore/mongostore/outbox"
)

type jobEvent struct{ sample.Job }

// EventType implements outbox.Payload.
func (jobEvent) EventType() string { return "job" }

func handleJob(o overload.Observer, event jobEvent) {
	o.RecordExecution(event.Number, 0)
	o.RecordDone(event.Number)
}

// OpenRelayService returns a service whose job is a first commit with one event, which a relay delivers.
func (s *Store) OpenRelayService(_ context.Context, o overload.Observer) (overload.Service, error) {
	store, err := mongostore.New(s.db.Client(), mongostore.Config{Database: s.db.Name(), Logger: overload.NewLostLeaseLogger(o)})
	if err != nil {
		return overload.Service{}, err
	}
	relay, err := store.NewRelay(mongostore.Handlers{
		Outbox: func(_ context.Context, entry mongostore.OutboxEntry) error {
			var event jobEvent
			if err := entry.Decode(&event); err != nil {
				return err
			}
			handleJob(o, event)
			return nil
		},
		Spawn: func(context.Context, mongostore.SpawnEntry) error { return nil },
		Timer: func(context.Context, mongostore.Timer) error { return nil },
	}, mongostore.RelayConfig{})
	return overload.Service{
		Run: relay.Run,
		Submit: func(ctx context.Context, job int) error {
			emits := []mongostore.Emit{{TargetID: "billing-7", Event: jobEvent{sample.NewJob(job)}}}
			_, err := store.Commit(ctx, NewOrder(sample.NewID()), mongostore.Changes{Emits: emits})
			return err
		},
		CountUnfinished: func(ctx context.Context) (int64, error) {
			stats, err := store.Stats(ctx)
			return stats.Pending + stats.Dead, err
		},
	}, err
}

// OpenBusService returns a service whose job is a transaction that publishes one event, which a bus delivers.
func (s *Store) OpenBusService(ctx context.Context, o overload.Observer) (overload.Service, error) {
	store, err := outbox.New(s.db.Client(), outbox.Config{Database: s.db.Name(), Logger: overload.NewLostLeaseLogger(o)})
	if err != nil {
		return overload.Service{}, err
	}
	bus, err := outbox.NewBus(store, outbox.BusConfig{})
	if err != nil {
		return overload.Service{}, err
	}
	handle := func(_ context.Context, event outbox.Event[jobEvent]) error { handleJob(o, event.Payload); return nil }
	if err := outbox.Subscribe(bus, "worker", handle, outbox.SubscribeOptions{}); err != nil {
		return overload.Service{}, err
	}
	return overload.Service{
		Run: bus.Run,
		Submit: func(ctx context.Context, job int) error {
			return store.Transaction(ctx, func(ctx context.Context) error {
				return bus.Publish(ctx, outbox.PublishOptions{}, jobEvent{sample.NewJob(job)})
			})
		},
		CountUnfinished: func(ctx context.Context) (int64, error) {
			stats, err := store.Stats(ctx)
			return stats.Pending + stats.Waiting + stats.Processing + stats.Dead, err
		},
	}, store.Setup(ctx)
}

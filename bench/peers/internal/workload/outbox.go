package workload

import (
	"context"

	"github.com/execstore/mongostore/bench/peers/internal/jobs"
	"github.com/execstore/mongostore/outbox"
)

type event struct{ jobs.Payload }

// EventType implements outbox.Payload.
func (event) EventType() string { return "job" }

// openBus returns an outbox store, and a bus with default settings and one handler, which calls handled.
func (o *engine) openBus(ctx context.Context, handled func()) (*outbox.Store, *outbox.Bus, error) {
	store, err := outbox.New(o.db.Client(), outbox.Config{Database: o.db.Name()})
	if err != nil {
		return nil, nil, err
	}
	if err := store.Setup(ctx); err != nil {
		return nil, nil, err
	}
	bus, err := outbox.NewBus(store, outbox.BusConfig{})
	if err != nil {
		return nil, nil, err
	}
	handle := func(context.Context, outbox.Event[event]) error { handled(); return nil }
	return store, bus, outbox.Subscribe(bus, "worker", handle, outbox.SubscribeOptions{})
}

// publishEvent uses no key, because river's jobs are not ordered either.
func publishEvent(ctx context.Context, store *outbox.Store, bus *outbox.Bus) error {
	return publishWithKey(ctx, store, bus, "")
}

func publishWithKey(ctx context.Context, store *outbox.Store, bus *outbox.Bus, key string) error {
	return store.Transaction(ctx, func(ctx context.Context) error {
		return bus.Publish(ctx, outbox.PublishOptions{Key: key}, event{jobs.SamplePayload})
	})
}

func (o *engine) Publish(ctx context.Context, m jobs.Meter) error {
	store, bus, err := o.openBus(ctx, func() {})
	if err != nil {
		return err
	}
	one := func(ctx context.Context) error { return publishEvent(ctx, store, bus) }
	return m.Measure(ctx, func() error { return jobs.RunConcurrently(ctx, m.Jobs(), one) })
}

func (o *engine) DrainPublished(ctx context.Context, m jobs.Meter) error {
	_, bus, err := o.openBus(ctx, func() {})
	if err != nil {
		return err
	}
	return measureDrain(ctx, m, bus.Drain)
}

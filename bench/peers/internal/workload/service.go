package workload

import (
	"context"
	"crypto/rand"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/bench/peers/internal/jobs"
	"github.com/execstore/mongostore/outbox"
)

var _ jobs.Services = (*engine)(nil)

// fillCallers is large, because concurrent commits share commands.
const fillCallers = 512

func (o *engine) OpenJobService(context.Context) (jobs.Service, error) {
	return jobs.Service{
		Submit: o.Enqueue,
		Fill:   func(ctx context.Context, n int) error { return jobs.RunWithCallers(ctx, fillCallers, n, o.Enqueue) },
		StartWorker: func(ctx context.Context, started, finished func()) (func(), error) {
			return o.startRelay(ctx, func(context.Context, mongostore.OutboxEntry) error { started(); finished(); return nil })
		},
		CountUnfinished: o.CountUnfinished,
	}, nil
}

func (o *engine) OpenOutboxService(ctx context.Context) (jobs.Service, error) {
	store, bus, err := o.openBus(ctx, func() {})
	return jobs.Service{
		Submit:           func(ctx context.Context) error { return publishEvent(ctx, store, bus) },
		SubmitWithNewKey: func(ctx context.Context) error { return publishWithKey(ctx, store, bus, rand.Text()) },
		SubmitInDriverTransaction: func(ctx context.Context) (time.Time, error) {
			return jobs.InDriverTransaction(ctx, o.db.Client(), func(ctx context.Context) error {
				return bus.Publish(ctx, outbox.PublishOptions{}, event{jobs.SamplePayload})
			})
		},
		StartWorker: o.startBus,
		CountUnfinished: func(ctx context.Context) (int, error) {
			stats, err := store.Stats(ctx)
			return int(stats.Pending + stats.Waiting + stats.Processing + stats.Dead), err
		},
	}, err
}

func (o *engine) startBus(ctx context.Context, started, finished func()) (stop func(), err error) {
	_, bus, err := o.openBus(ctx, func() { started(); finished() })
	if err != nil {
		return nil, err
	}
	return startInBackground(ctx, bus.Run), nil
}

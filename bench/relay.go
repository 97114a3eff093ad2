package main

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/bench/internal/harness"
	"github.com/execstore/mongostore/bench/internal/sample"
	"github.com/execstore/mongostore/bench/internal/workload"
)

// deliveryTimeout ends a run in which an entry is never delivered.
const deliveryTimeout = 2 * time.Minute

// probe is a running relay whose handlers report their start time.
type probe struct {
	local, remote *workload.Store // the relay's Store, and a second one that shares its client
	started       chan time.Time
	stop          func() error
}

func startProbe(ctx context.Context, db *mongo.Database) (p *probe, err error) {
	p = &probe{started: make(chan time.Time, 1)}
	if p.local, err = workload.Open(ctx, db, 0); err != nil {
		return nil, err
	}
	if p.remote, err = workload.Open(ctx, db, 0); err != nil {
		return nil, err
	}
	relay, err := workload.NewRelay(p.local.Library, func() { p.started <- time.Now() })
	if err != nil {
		return nil, err
	}
	running, cancel := context.WithCancel(ctx)
	ended := make(chan error, 1)
	go func() { ended <- relay.Run(running) }()
	p.stop = func() error { cancel(); return <-ended }
	return p, nil
}

// deliveryLatency records the median time from the call of Commit to the start of the handler, which can precede
// Commit's return. The pause before each commit lets the relay become idle.
func (p *probe) deliveryLatency(name string, store *workload.Store, events int, pause time.Duration) variant {
	return func(ctx context.Context, got samples) error {
		var took []float64
		for range events {
			time.Sleep(pause)
			called := time.Now()
			if err := store.Create(ctx, sample.NewID(), sample.Shape{Event: true}); err != nil {
				return err
			}
			select {
			case started := <-p.started:
				took = append(took, harness.Micros(started.Sub(called)))
			case <-ctx.Done():
				return ctx.Err()
			case <-time.After(deliveryTimeout):
				return errors.New("an event was not delivered")
			}
		}
		got.add(name, harness.Median(took))
		return nil
	}
}

func measureDeliveryLatency(ctx context.Context, t *testbed, _ []row) (samples, error) {
	raw, err := t.newOperation(ctx, "raw plain", 40)
	if err != nil {
		return nil, err
	}
	p, err := startProbe(ctx, t.newDatabase())
	if err != nil {
		return nil, err
	}
	got, err := t.alternate(ctx, 7,
		p.deliveryLatency("local", p.local, t.size(40, 2), 5*time.Millisecond),
		p.deliveryLatency("remote", p.remote, t.size(7, 1), 150*time.Millisecond),
		latencies(40, raw))
	return got, errors.Join(err, p.stop())
}

// measureCancelledTimers times events while the relay corrects the due times that cancelled timers left behind.
func measureCancelledTimers(ctx context.Context, t *testbed, _ []row) (samples, error) {
	d, err := t.newDataset(ctx, "", sample.Shape{Small: true, CancelledTimer: true}, t.size(1_000_000, 300))
	if err != nil {
		return nil, err
	}
	p, err := startProbe(ctx, d.db)
	if err != nil {
		return nil, err
	}
	limit := func(_ context.Context, got samples) error { got.add("limit", harness.Micros(time.Second)); return nil }
	got, err := t.alternate(ctx, 15, p.deliveryLatency("remote", p.remote, 1, 250*time.Millisecond), limit)
	if err := errors.Join(err, p.stop()); err != nil || t.short {
		return got, err
	}
	if err := executionsOf(d.db).FindOne(ctx, bson.M{"due_at": bson.M{"$lte": sample.Past.Unix() + 1}}).Err(); err != nil {
		return nil, fmt.Errorf("check that stale due times remained until the last event: %w", err)
	}
	return got, nil
}

// relayCommandsOf counts the commands that eight relays and one relay send for a backlog.
func relayCommandsOf(shape sample.Shape) runFunc {
	const backlog = 50_000 // enough that starting and stopping eight relays is a small part of their commands
	return func(ctx context.Context, t *testbed, _ []row) (samples, error) {
		relays := func(name string, n int) variant {
			return func(ctx context.Context, got samples) error {
				d, err := t.newDataset(ctx, "", shape, t.size(backlog, 40))
				if err != nil {
					return err
				}
				commands, err := countRelayCommands(ctx, d, n)
				got.add(name, float64(commands))
				return err
			}
		}
		return runRounds(ctx, t.size(2, 1), []variant{relays("eight", 8), relays("one", 1)})
	}
}

// countRelayCommands delivers a backlog with n relays, each with its own client and Store.
func countRelayCommands(ctx context.Context, d *dataset, n int) (int64, error) {
	running, stop := context.WithTimeout(ctx, deliveryTimeout)
	defer stop()
	var commands, deliveries atomic.Int64
	delivered := func() {
		if deliveries.Add(1) == int64(d.size) {
			stop()
		}
	}
	relays := make([]*mongostore.Relay, n)
	for i := range relays {
		client, err := connect(&commands)
		if err != nil {
			return 0, err
		}
		defer disconnect(client)
		store, err := mongostore.New(client, mongostore.Config{Database: d.db.Name()})
		if err != nil {
			return 0, err
		}
		if relays[i], err = workload.NewRelay(store, delivered); err != nil {
			return 0, err
		}
	}
	if err := harness.RunConcurrently(running, n, n, func(ctx context.Context, _, i int) error { return relays[i].Run(ctx) }); err != nil {
		return 0, err
	}
	return commands.Load(), d.checkDrained(ctx, int(deliveries.Load()))
}

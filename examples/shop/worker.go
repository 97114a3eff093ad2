package main

import (
	"context"
	"errors"
	"log/slog"
	"os"
	"sync"
	"sync/atomic"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/examples/internal/harness"
	"github.com/execstore/mongostore/outbox"
)

// Counts holds the counters that a worker reports to its parent.
type Counts struct{ Delivered, Retried, Buried, LostLeases int64 }

// Plus returns the sum of c and d.
func (c Counts) Plus(d Counts) Counts {
	return Counts{c.Delivered + d.Delivered, c.Retried + d.Retried, c.Buried + d.Buried, c.LostLeases + d.LostLeases}
}

func newFleet(cfg config) *harness.Fleet[Counts] {
	return harness.NewFleet[Counts](cfg.Workers, cfg.URI, cfg.workerArgs()...)
}

// eventCounter counts the events that the bus reports to BusConfig.Observe.
type eventCounter struct{ delivered, retried, buried, lost atomic.Int64 }

func (c *eventCounter) observe(ev mongostore.RelayEvent) {
	switch ev.What {
	case "delivered":
		c.delivered.Add(1)
	case "retried":
		c.retried.Add(1)
	case "buried":
		c.buried.Add(1)
	case "lease_lost":
		c.lost.Add(1)
	}
}

func (c *eventCounter) counts() Counts {
	return Counts{c.delivered.Load(), c.retried.Load(), c.buried.Load(), c.lost.Load()}
}

// openStore returns an outbox store that logs only errors.
func openStore(cfg config, client *mongo.Client) (*outbox.Store, error) {
	logger := slog.New(slog.NewTextHandler(os.Stderr, &slog.HandlerOptions{Level: slog.LevelError}))
	return outbox.New(client, outbox.Config{Database: cfg.Database, Logger: logger})
}

// runWorker is the main function of a worker process. It places its share of the orders and runs the handlers
// until the parent stops it or dies, and reports its Counts on stdout.
func runWorker(cfg config) error {
	ctx, cancel := harness.WorkerContext()
	defer cancel()
	client, err := connectAs(ctx, cfg, os.Getpid())
	if err != nil {
		return err
	}
	store, err := openStore(cfg, client)
	if err != nil {
		return err
	}
	var counter eventCounter
	db := client.Database(cfg.Database)
	bus, err := newBus(store, db, counter.observe)
	if err != nil {
		return err
	}
	var wg sync.WaitGroup
	var deskErr error
	wg.Go(func() { harness.Report(ctx, counter.counts) })
	wg.Go(func() {
		if deskErr = newOrderDesk(cfg, cfg.Worker, db, store, bus).placeOrders(ctx); deskErr != nil {
			cancel()
		}
	})
	err = bus.Run(ctx)
	wg.Wait()
	if errors.Is(deskErr, context.Canceled) {
		deskErr = nil // a normal shutdown
	}
	return errors.Join(err, deskErr)
}

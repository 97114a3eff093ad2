package main

import (
	"fmt"
	"os"
	"strconv"
	"sync"
	"sync/atomic"

	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/examples/internal/harness"
)

// Stats holds the counters of one worker.
type Stats struct {
	Deliveries atomic.Int64 // entries delivered
	Repeats    atomic.Int64 // deliveries that were deduplicated
	Reruns     atomic.Int64 // transitions rerun after a version conflict
	Failures   atomic.Int64 // deliveries that failed and will be retried
	LostLeases atomic.Int64 // executions that another worker took over
}

func (s *Stats) countDelivery(first bool) {
	s.Deliveries.Add(1)
	if !first {
		s.Repeats.Add(1)
	}
}

// Counts is a copy of Stats that a worker reports to its parent.
type Counts struct{ Deliveries, Repeats, Reruns, Failures int64 }

func (s *Stats) counts() Counts {
	return Counts{s.Deliveries.Load(), s.Repeats.Load(), s.Reruns.Load(), s.Failures.Load()}
}

// Plus returns the sum of c and d.
func (c Counts) Plus(d Counts) Counts {
	return Counts{c.Deliveries + d.Deliveries, c.Repeats + d.Repeats, c.Reruns + d.Reruns, c.Failures + d.Failures}
}

func newFleet(cfg config) *harness.Fleet[Counts] {
	return harness.NewFleet[Counts](cfg.Workers, cfg.URI, "-workers", strconv.Itoa(cfg.Workers), "-database", cfg.Database, "-sharded="+strconv.FormatBool(cfg.sharded))
}

// runWorker is the main function of a worker process. It runs a relay until the parent stops it or dies, and
// reports its Counts on stdout.
func runWorker(cfg config) error {
	ctx, cancel := harness.WorkerContext()
	defer cancel()
	client, err := mongo.Connect(options.Client().ApplyURI(cfg.URI))
	if err != nil {
		return fmt.Errorf("invalid -uri: %w", err)
	}
	store, err := mongostore.New(client, cfg.storeConfig())
	if err != nil {
		return err
	}
	engine := newEngine(store, fmt.Sprintf("worker %d (pid %d)", cfg.Worker, os.Getpid()))
	relay, err := newRelay(engine, newLedger(client.Database(cfg.Database)), cfg.logger())
	if err != nil {
		return err
	}
	var reporter sync.WaitGroup
	reporter.Go(func() { harness.Report(ctx, engine.Stats.counts) })
	err = relay.Run(ctx)
	reporter.Wait()
	return err
}

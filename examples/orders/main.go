// Orders is a small workflow engine built on mongostore. Worker processes take orders through payment,
// packing in two regions in parallel, and shipping. The demo kills workers with SIGKILL, and then checks that
// no work was lost.
//
// Start with machine.go (the state machine interface), order.go, account.go and parcel.go (the three
// machines), engine.go (one commit per event) and relay.go (delivery of events, spawns and timers). The other
// files run and check the demo.
//
//	go run ./examples/orders -uri mongodb://localhost:27017
//
// Or run `make demo`, which also starts a server. `make demo/sharded` passes -sharded, which starts a sharded
// cluster, moves its chunks and kills a shard (cluster.go and outage.go). -monitor keeps the monitor open.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"os"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/examples/internal/harness"
)

var program = harness.Program{Name: "orders", EnvURI: "MONGOSTORE_TEST_URI", MakeTarget: "demo", DefaultKills: 16}

type config struct {
	harness.Config
	payWait time.Duration
	sharded bool
	monitor bool
	cluster *cluster // set in the parent once the cluster of -sharded is running
}

func main() {
	harness.Main(program, parseFlags, runWorker, func(ctx context.Context, cfg config, out *harness.Screen) error {
		if cfg.sharded {
			return runShardedDemo(ctx, cfg, out)
		}
		return runDemo(ctx, cfg, out)
	})
}

func parseFlags(args []string) (cfg config, err error) {
	p := program
	p.StartsServer = func() bool { return cfg.sharded }
	cfg.Config, err = p.ParseFlags(args, func(flags *flag.FlagSet) {
		flags.DurationVar(&cfg.payWait, "pay-wait", 2*time.Second, "time that an order waits for payment before it sends a reminder, and again before it is cancelled")
		flags.BoolVar(&cfg.monitor, "monitor", false, "serve the monitor, and keep it open after the checks until Ctrl-C")
		flags.BoolVar(&cfg.sharded, "sharded", false, "run on a temporary sharded cluster while chunks move and a shard is killed; -uri and -keep have no effect")
	})
	return cfg, err
}

// logger returns a logger that prints warnings and errors. It omits the retries and lease takeovers that each kill causes.
func (cfg config) logger() *slog.Logger {
	level := slog.LevelWarn
	if cfg.sharded {
		level = slog.LevelError // deliveries fail during the shard outage, and the results count them
	}
	log := slog.New(slog.NewTextHandler(os.Stderr, &slog.HandlerOptions{Level: level}))
	if cfg.IsWorker() {
		return log.With("worker", cfg.Worker)
	}
	return log
}

func (cfg config) storeConfig() mongostore.Config {
	store := mongostore.Config{Database: cfg.Database, Logger: cfg.logger()}
	if cfg.sharded {
		store.SeqBlock = shardedSeqBlock
		if cfg.IsWorker() { // the relay retries a delivery that times out
			store.OpTimeout = shardedOpTimeout
			store.OutcomeTimeout = shardedOpTimeout / 4
		}
	}
	return store
}

// runDemo processes the orders, checks the final state and prints the results. It keeps the database after a
// failure, for inspection.
func runDemo(ctx context.Context, cfg config, out *harness.Screen) (err error) {
	client, err := harness.Connect(ctx, cfg.URI)
	if err != nil {
		return err
	}
	db := client.Database(cfg.Database)
	defer func() {
		keep := cfg.Keep || err != nil && ctx.Err() == nil
		harness.Cleanup(ctx, db, keep && !cfg.sharded, "orders", out)
	}()
	store, err := mongostore.New(client, cfg.storeConfig())
	if err != nil {
		return err
	}
	if err := store.Setup(ctx); err != nil {
		return err
	}
	out.Line("orders: %d orders, %d accounts, %d workers, %d kills, seed %d, database %s",
		cfg.Orders, accountCount(cfg.Orders), cfg.Workers, cfg.Kills, cfg.Seed, cfg.Database)
	run := func() error {
		result, err := runOrders(ctx, cfg, store, out)
		if err != nil {
			return err
		}
		state, err := readFinalState(ctx, store, newLedger(db))
		if err != nil {
			return err
		}
		return printResults(out, cfg, result, state)
	}
	if cfg.monitor {
		return runWithMonitor(ctx, store, out, run)
	}
	return run()
}

// runResult holds the statistics of a run.
type runResult struct {
	counts Counts
	kills  int
}

// runOrders places the orders and runs the workers until all orders have finished. The workers have exited
// when it returns.
func runOrders(ctx context.Context, cfg config, store *mongostore.Store, out *harness.Screen) (runResult, error) {
	began := time.Now()
	workers := newFleet(cfg)
	s := &shop{
		cfg:    cfg,
		engine: newEngine(store, "shop"),
		fleet:  workers,
		screen: out,
		rng:    rand.New(rand.NewPCG(cfg.Seed, 0)),
	}
	err := s.openAccounts(ctx)
	if err == nil {
		err = workers.Start()
	}
	if err == nil && cfg.cluster != nil {
		err = s.runOnCluster(ctx, cfg.cluster)
	} else if err == nil {
		err = s.run(ctx, cfg.Orders)
	}
	if err == nil {
		err = s.waitUntilIdle(ctx)
	}
	workers.Stop()
	if err != nil {
		out.Line("  stopped after %d of %d orders; all workers have exited", s.finished, cfg.Orders)
		return runResult{}, err
	}
	out.Line("  all %d orders finished in %.1f s; all workers have exited", s.finished, time.Since(began).Seconds())
	return runResult{workers.Counts(), s.kills}, nil
}

// printResults prints the checks, the statistics and the timeline of one order. It returns an error if a
// check failed.
func printResults(out *harness.Screen, cfg config, result runResult, state *FinalState) error {
	c := result.counts
	fmt.Fprintf(out, "\nChecks of the stored data:\n")
	passed := harness.PrintChecks(out, runChecks(state, cfg))
	fmt.Fprintf(out, "  %d kills; %d deliveries reported, %d of them deduplicated; %d transitions rerun after a version conflict; %d failed deliveries\n",
		result.kills, c.Deliveries, c.Repeats, c.Reruns, c.Failures)
	printTimeline(out, state, pickOrderToShow(state))
	if !passed {
		return errors.New("some checks failed; see the lines marked FAIL")
	}
	return nil
}

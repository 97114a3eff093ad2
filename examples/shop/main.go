// Shop is a complete program built on package outbox. Several worker processes place orders, each written
// with its event in one transaction, and run two handlers. One order's email fails until it is dead-lettered
// and requeued. The demo kills workers with SIGKILL, and then checks that no event was lost or took effect
// twice.
//
// Start with order.go (an order and its event in one transaction) and handlers.go (a transactional
// projection, and a mailer that deduplicates). The other files run and check the demo.
//
//	go run ./examples/shop -uri 'mongodb://localhost:27017/?replicaSet=rs0'
//
// Or run `make demo/shop`, which also starts a server.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"strconv"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/examples/internal/harness"
)

var program = harness.Program{Name: "shop", EnvURI: "MONGOSTORE_TEST_RS_URI", MakeTarget: "demo/shop", DefaultKills: 8, NeedsReplicaSet: true}

type config struct {
	harness.Config
	pace time.Duration
}

func main() { harness.Main(program, parseFlags, runWorker, runDemo) }

func parseFlags(args []string) (cfg config, err error) {
	cfg.Config, err = program.ParseFlags(args, func(flags *flag.FlagSet) {
		flags.DurationVar(&cfg.pace, "pace", 25*time.Millisecond, "time that a worker waits between two orders")
	})
	if err == nil && cfg.pace < 0 {
		err = errors.New("-pace must not be negative")
	}
	return cfg, err
}

// workerArgs returns the command-line arguments for a worker process.
func (c config) workerArgs() []string {
	return []string{
		"-database", c.Database, "-orders", strconv.Itoa(c.Orders), "-workers", strconv.Itoa(c.Workers),
		"-seed", strconv.FormatUint(c.Seed, 10), "-pace", c.pace.String(),
	}
}

// runDemo runs the shop, checks the final state and prints the results. It keeps the database after a
// failure, for inspection.
func runDemo(ctx context.Context, cfg config, out *harness.Screen) (err error) {
	client, err := connectAs(ctx, cfg, os.Getpid())
	if err != nil {
		return err
	}
	db := client.Database(cfg.Database)
	defer func() { harness.Cleanup(ctx, db, cfg.Keep || err != nil && ctx.Err() == nil, "shop", out) }()
	out.Line("shop: %d orders, %d customers, %d workers, %d kills, seed %d, database %s",
		cfg.Orders, customerCount(cfg.Orders), cfg.Workers, cfg.Kills, cfg.Seed, cfg.Database)
	s, err := openShop(ctx, cfg, client, out)
	if err != nil {
		return err
	}
	if err := s.run(ctx); err != nil {
		return err
	}
	state, err := readFinalState(ctx, db, s.store)
	if err != nil {
		return err
	}
	fmt.Fprintf(out, "\nChecks of the stored data:\n")
	passed := harness.PrintChecks(out, runChecks(state, cfg, s.requeued))
	s.printStats(out, state)
	if !passed {
		return errors.New("some checks failed; see the lines marked FAIL")
	}
	return nil
}

// connectAs connects with an application name that identifies the process pid to the server.
func connectAs(ctx context.Context, cfg config, pid int) (*mongo.Client, error) {
	return harness.Connect(ctx, cfg.URI, options.Client().SetAppName(appName(cfg, pid)))
}

// Package harness is the scaffolding that the demos share: flags, worker processes, progress output and check
// results. The code worth copying is in the demos themselves.
package harness

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"os/signal"
	"syscall"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
	"go.mongodb.org/mongo-driver/v2/mongo/readpref"
)

// Program describes a demo's command line.
type Program struct {
	Name            string
	EnvURI          string // environment variable that holds the default of -uri
	MakeTarget      string // make target that runs the demo with its own server
	DefaultKills    int
	NeedsReplicaSet bool
	StartsServer    func() bool // reports whether the parsed flags make -uri unnecessary; may be nil
}

// Config holds the flags that all demos have.
type Config struct {
	URI, Database          string
	Orders, Workers, Kills int
	Seed                   uint64
	Keep                   bool
	Worker                 int // slot of this worker process, or -1 in the parent
}

// IsWorker reports whether this process is a worker that a [Fleet] started.
func (c Config) IsWorker() bool { return c.Worker >= 0 }

// ParseFlags parses and validates the common flags. It calls addFlags first, to define the demo's own.
func (p Program) ParseFlags(args []string, addFlags func(*flag.FlagSet)) (Config, error) {
	server := "server"
	if p.NeedsReplicaSet {
		server = "replica set"
	}
	var cfg Config
	flags := flag.NewFlagSet(p.Name, flag.ExitOnError)
	flags.StringVar(&cfg.URI, "uri", os.Getenv(p.EnvURI), "connection string of the MongoDB `"+server+"`; default: "+p.EnvURI)
	flags.StringVar(&cfg.Database, "database", "", "database `name`; default: a new database, which is dropped at the end")
	flags.IntVar(&cfg.Orders, "orders", 1000, "number of orders")
	flags.IntVar(&cfg.Workers, "workers", 4, "number of worker processes")
	flags.IntVar(&cfg.Kills, "kills", p.DefaultKills, "number of times that a worker is killed")
	flags.Uint64Var(&cfg.Seed, "seed", 0, "random seed for the orders and for choosing the workers to kill; default: random")
	flags.BoolVar(&cfg.Keep, "keep", false, "keep the database")
	flags.IntVar(&cfg.Worker, "worker", -1, "run as the worker in this slot (used internally)")
	addFlags(flags)
	_ = flags.Parse(args) // exits on error
	if cfg.IsWorker() {
		cfg.URI = os.Getenv(envURI)
	}
	if cfg.Seed == 0 {
		cfg.Seed = uint64(rand.Uint32()) + 1
	}
	if cfg.Database == "" {
		cfg.Database = fmt.Sprintf("%s_demo_%06x", p.Name, rand.Uint32()>>8)
	} else {
		cfg.Keep = true
	}
	switch {
	case cfg.URI == "" && (p.StartsServer == nil || !p.StartsServer()):
		return cfg, fmt.Errorf("no %s specified: pass -uri, set %s, or run make %s, which starts one", server, p.EnvURI, p.MakeTarget)
	case cfg.Orders < 1 || cfg.Workers < 1 || cfg.Kills < 0:
		return cfg, errors.New("-orders and -workers must be positive, and -kills must not be negative")
	}
	return cfg, nil
}

// Main is the main function of a demo. It calls runWorker in a worker process, and runDemo in the parent.
// The exit code is 0 on success, 1 after an error, 2 for invalid flags and 130 after an interrupt.
func Main[C interface{ IsWorker() bool }](p Program, parse func(args []string) (C, error), runWorker func(C) error, runDemo func(context.Context, C, *Screen) error) {
	cfg, err := parse(os.Args[1:])
	if err != nil {
		fmt.Fprintln(os.Stderr, p.Name+":", err)
		os.Exit(2)
	}
	if cfg.IsWorker() {
		err = runWorker(cfg)
	} else {
		ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
		err = runDemo(ctx, cfg, NewScreen(os.Stdout))
		stop()
	}
	switch {
	case errors.Is(err, context.Canceled):
		fmt.Fprintln(os.Stderr, p.Name+": stopped")
		os.Exit(130)
	case err != nil:
		fmt.Fprintln(os.Stderr, p.Name+":", err)
		os.Exit(1)
	}
	os.Exit(0)
}

// Connect connects to uri, and waits up to 10 seconds for the primary to respond.
func Connect(ctx context.Context, uri string, opts ...*options.ClientOptions) (*mongo.Client, error) {
	client, err := mongo.Connect(append([]*options.ClientOptions{options.Client().ApplyURI(uri)}, opts...)...)
	if err != nil {
		return nil, fmt.Errorf("invalid -uri: %w", err)
	}
	ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	if err := client.Ping(ctx, readpref.Primary()); err != nil {
		_ = client.Disconnect(context.WithoutCancel(ctx))
		return nil, fmt.Errorf("cannot reach MongoDB at -uri: %w", err)
	}
	return client, nil
}

// Cleanup drops the demo's database, unless keep is true, and disconnects its client.
func Cleanup(ctx context.Context, db *mongo.Database, keep bool, name string, out *Screen) {
	cleanupCtx, cancel := context.WithTimeout(context.WithoutCancel(ctx), 10*time.Second)
	defer cancel()
	if keep {
		out.Line("%s: keeping database %s", name, db.Name())
	} else {
		_ = db.Drop(cleanupCtx) // the server may already have stopped
	}
	_ = db.Client().Disconnect(cleanupCtx)
}

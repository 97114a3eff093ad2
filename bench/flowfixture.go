package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/event"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/bench/internal/harness"
	"github.com/execstore/mongostore/bench/internal/sample"
	"github.com/execstore/mongostore/flow"
)

const (
	limitName    = "bench"
	limitCallers = 32
)

var limitTicket = flow.Ticket{Limit: limitName}

// flowFixture is an engine with its own client. It has one workflow, whose input is a number.
type flowFixture struct {
	db       *mongo.Database // on the testbed's client, so that its commands are not counted
	engine   *flow.Engine
	workflow *flow.Workflow[int, bool]
	commands atomic.Int64
	bytes    atomic.Int64 // of commands and replies; only with countsBytes
	cancel   func()
	running  sync.WaitGroup
}

// flowConfig describes a flowFixture. With the zero limit, the engine declares none.
type flowConfig struct {
	workers  int // 0 means the default
	limit    flow.Limit
	clock    mongostore.Clock // nil means the system's clock
	workflow func(c *flow.Context, input int) error

	countsBytes bool // optional, so that monitoring replies does not slow the timed rows
}

// withFlow calls use with an engine that is set up, but not yet running.
func withFlow(ctx context.Context, db *mongo.Database, config flowConfig, use func(*flowFixture) error) error {
	f := &flowFixture{db: db, cancel: func() {}}
	client, err := connect(&f.commands, f.clientOptions(config))
	if err != nil {
		return err
	}
	defer disconnect(client)
	store, err := mongostore.New(client, mongostore.Config{Database: db.Name(), Clock: config.clock})
	if err != nil {
		return err
	}
	defer func() {
		f.cancel()
		f.running.Wait()
		_ = store.Close(ctx) // the measurement is over
	}()
	opts := flow.Options{Workers: config.workers}
	if config.limit != (flow.Limit{}) {
		opts.Limits = map[string]flow.Limit{limitName: config.limit}
	}
	f.engine, err = flow.New(store, opts)
	if err != nil {
		return err
	}
	f.workflow = flow.Register(f.engine, "job", func(c *flow.Context, input int) (bool, error) { return true, config.workflow(c, input) })
	if err := f.engine.Setup(ctx); err != nil {
		return err
	}
	return use(f)
}

func (f *flowFixture) clientOptions(config flowConfig) *options.ClientOptions {
	if !config.countsBytes {
		return options.Client()
	}
	return options.Client().SetMonitor(&event.CommandMonitor{
		Started: func(_ context.Context, e *event.CommandStartedEvent) {
			f.commands.Add(1)
			f.bytes.Add(int64(len(e.Command)))
		},
		Succeeded: func(_ context.Context, e *event.CommandSucceededEvent) { f.bytes.Add(int64(len(e.Reply))) },
	})
}

func (f *flowFixture) launch(ctx context.Context) {
	ctx, f.cancel = context.WithCancel(ctx)
	f.running.Go(func() {
		if err := f.engine.Run(ctx); err != nil {
			fmt.Fprintln(os.Stderr, "bench: an engine stopped:", err)
		}
	})
}

func (f *flowFixture) start(ctx context.Context, id string, input int, ticket flow.Ticket) error {
	_, err := f.workflow.Start(ctx, id, input, flow.StartOptions{Ticket: ticket})
	return err
}

// execute starts a run and waits for its result.
func (f *flowFixture) execute(ctx context.Context, ticket flow.Ticket) error {
	handle, err := f.workflow.Start(ctx, sample.NewID(), 0, flow.StartOptions{Ticket: ticket})
	if err == nil {
		_, err = handle.Result(ctx)
	}
	return err
}

// fill starts n runs.
func (f *flowFixture) fill(ctx context.Context, n int, ticket func(i int) flow.Ticket) error {
	return harness.RunConcurrently(ctx, limitCallers, n, func(ctx context.Context, _, i int) error {
		return f.start(ctx, sample.NewID(), i, ticket(i))
	})
}

func runsOf(db *mongo.Database) *mongo.Collection { return db.Collection("flow_executions") }

// waitUntilDone returns when the log is complete, and the database records all its runs as successful.
func (f *flowFixture) waitUntilDone(ctx context.Context, log *workLog) error {
	if _, err := receive(ctx, log.complete); err != nil {
		return err
	}
	for {
		done, err := runsOf(f.db).CountDocuments(ctx, bson.M{"status": "DONE"})
		if err != nil || int(done) >= log.want {
			return expectCount("pieces of work", len(log.sorted()), log.want, err)
		}
		time.Sleep(2 * time.Millisecond)
	}
}

func receive[T any](ctx context.Context, from <-chan T) (v T, err error) {
	select {
	case v = <-from:
		return v, nil
	case <-ctx.Done():
		return v, ctx.Err()
	}
}

// withDeadline ends a benchmark in which a run never finishes.
func withDeadline(run func(context.Context, *testbed) (samples, error)) runFunc {
	return func(ctx context.Context, t *testbed, _ []row) (samples, error) {
		ctx, cancel := context.WithTimeout(ctx, time.Duration(t.size(10, 2))*time.Minute)
		defer cancel()
		got, err := run(ctx, t)
		if errors.Is(err, context.DeadlineExceeded) {
			err = fmt.Errorf("the runs did not finish: %w", err)
		}
		return got, err
	}
}

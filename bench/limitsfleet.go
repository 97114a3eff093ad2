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

// fleet is a set of engines on one database, each with its own client. They have one workflow, whose input is a number.
type fleet struct {
	db       *mongo.Database // on the testbed's client, so that its commands are not counted
	members  []fleetMember
	commands atomic.Int64
	bytes    atomic.Int64 // of commands and replies; only with countsBytes
	cancel   func()
	running  sync.WaitGroup
}

type fleetMember struct {
	client   *mongo.Client
	store    *mongostore.Store
	engine   *flow.Engine
	workflow *flow.Workflow[int, bool]
}

// fleetConfig describes a fleet. With the zero limit, the engines declare none.
type fleetConfig struct {
	engines  int // 0 means 1
	workers  int // of each engine; 0 means the default
	limit    flow.Limit
	clock    mongostore.Clock // nil means the system's clock
	workflow func(c *flow.Context, input int) error

	countsBytes bool // optional, so that monitoring replies does not slow the timed rows
}

// withFleet calls use with engines that are set up, but not yet running.
func withFleet(ctx context.Context, db *mongo.Database, config fleetConfig, use func(*fleet) error) error {
	f := &fleet{db: db, cancel: func() {}}
	defer f.close(ctx)
	for range max(config.engines, 1) {
		if err := f.addMember(config); err != nil {
			return err
		}
	}
	if err := f.members[0].engine.Setup(ctx); err != nil {
		return err
	}
	return use(f)
}

func (f *fleet) addMember(config fleetConfig) (err error) {
	var m fleetMember
	clientOpts := options.Client()
	if config.countsBytes {
		clientOpts.SetMonitor(&event.CommandMonitor{
			Started: func(_ context.Context, e *event.CommandStartedEvent) {
				f.commands.Add(1)
				f.bytes.Add(int64(len(e.Command)))
			},
			Succeeded: func(_ context.Context, e *event.CommandSucceededEvent) { f.bytes.Add(int64(len(e.Reply))) },
		})
	}
	if m.client, err = connect(&f.commands, clientOpts); err != nil {
		return err
	}
	opts := flow.Options{Workers: config.workers}
	if config.limit != (flow.Limit{}) {
		opts.Limits = map[string]flow.Limit{limitName: config.limit}
	}
	if m.store, err = mongostore.New(m.client, mongostore.Config{Database: f.db.Name(), Clock: config.clock}); err == nil {
		m.engine, err = flow.New(m.store, opts)
	}
	if err != nil {
		disconnect(m.client)
		return err
	}
	m.workflow = flow.Register(m.engine, "job", func(c *flow.Context, input int) (bool, error) { return true, config.workflow(c, input) })
	f.members = append(f.members, m)
	return nil
}

func (f *fleet) launch(ctx context.Context) {
	ctx, f.cancel = context.WithCancel(ctx)
	for _, m := range f.members {
		f.running.Go(func() {
			if err := m.engine.Run(ctx); err != nil {
				fmt.Fprintln(os.Stderr, "bench: an engine stopped:", err)
			}
		})
	}
}

func (f *fleet) close(ctx context.Context) {
	f.cancel()
	f.running.Wait()
	for _, m := range f.members {
		_ = m.store.Close(ctx) // the measurement is over
		disconnect(m.client)
	}
}

func (m fleetMember) start(ctx context.Context, id string, input int, ticket flow.Ticket) error {
	_, err := m.workflow.Start(ctx, id, input, flow.StartOptions{Ticket: ticket})
	return err
}

// execute starts a run and waits for its result.
func (m fleetMember) execute(ctx context.Context, ticket flow.Ticket) error {
	handle, err := m.workflow.Start(ctx, sample.NewID(), 0, flow.StartOptions{Ticket: ticket})
	if err == nil {
		_, err = handle.Result(ctx)
	}
	return err
}

// fill starts n runs.
func (f *fleet) fill(ctx context.Context, n int, ticket func(i int) flow.Ticket) error {
	return harness.RunConcurrently(ctx, limitCallers, n, func(ctx context.Context, _, i int) error {
		return f.members[0].start(ctx, sample.NewID(), i, ticket(i))
	})
}

func runsOf(db *mongo.Database) *mongo.Collection { return db.Collection("flow_executions") }

// waitUntilDone returns when the log is complete, and the database records all its runs as successful.
func (f *fleet) waitUntilDone(ctx context.Context, log *workLog) error {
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

// withDeadline ends a benchmark in which a run is never admitted.
func withDeadline(run func(context.Context, *testbed) (samples, error)) func(context.Context, *testbed, []row) (samples, error) {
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

// Package workload runs the comparison's workloads on mongostore. scripts/build-bench compiles a copy of it
// against BENCH_BASE, so it may use only the public API that both revisions have.
package workload

import (
	"context"
	"crypto/rand"
	"fmt"

	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
	"go.mongodb.org/mongo-driver/v2/x/mongo/driver/connstring"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/bench/peers/internal/jobs"
)

// engine runs mongostore with its default write concern.
type engine struct {
	db          *mongo.Database
	store       *mongostore.Store
	relayConfig mongostore.RelayConfig
}

// workflow is an execution of five steps.
type workflow struct {
	mongostore.Header
	Done int `json:"done"`
}

// The tuned settings. docs/operations.md#tuning-for-throughput recommends them.
const (
	tunedSeqBlock = 1000
	tunedWorkers  = 200
)

// Open returns an engine, which is also a jobs.Queue and a jobs.Services.
func Open(ctx context.Context, uri string, settings jobs.Settings) (jobs.Engine, error) {
	db, err := Connect(uri)
	if err != nil {
		return nil, err
	}
	o := &engine{db: db, relayConfig: mongostore.RelayConfig{Workers: settings.Workers}}
	config := mongostore.Config{Database: db.Name()}
	if settings.IsTuned {
		config.SeqBlock = tunedSeqBlock
		o.relayConfig.Workers = tunedWorkers
	}
	if o.store, err = mongostore.New(db.Client(), config); err != nil {
		return nil, err
	}
	return o, o.store.Setup(ctx)
}

// Connect returns the database that uri names, on a new client.
func Connect(uri string, opts ...*options.ClientOptions) (*mongo.Database, error) {
	parsed, err := connstring.ParseAndValidate(uri)
	if err != nil {
		return nil, err
	}
	client, err := mongo.Connect(append(opts, options.Client().ApplyURI(uri).SetMaxPoolSize(jobs.Concurrency))...)
	if err != nil {
		return nil, err
	}
	return client.Database(parsed.Database), nil
}

// Disconnect closes the client that Connect created.
func Disconnect(db *mongo.Database) { _ = db.Client().Disconnect(context.Background()) }

func (o *engine) Close() { Disconnect(o.db) }

func newWorkflow() *workflow {
	return &workflow{Header: mongostore.Header{ID: rand.Text(), DefinitionID: "ship", Status: "RUNNING"}}
}

var sampleEmits = []mongostore.Emit{{Event: jobs.SamplePayload}}

func (o *engine) Enqueue(ctx context.Context) error {
	_, err := o.store.Commit(ctx, newWorkflow(), mongostore.Changes{Emits: sampleEmits})
	return err
}

func (o *engine) Drain(ctx context.Context, m jobs.Meter) error {
	relay, err := o.newRelay(func(context.Context, mongostore.OutboxEntry) error { return nil })
	if err != nil {
		return err
	}
	return measureDrain(ctx, m, relay.Drain)
}

func measureDrain(ctx context.Context, m jobs.Meter, drain func(context.Context) (int, error)) error {
	return m.Measure(ctx, func() error {
		got, err := drain(ctx)
		if err == nil && got != m.Jobs() {
			err = fmt.Errorf("drained %d events, want %d", got, m.Jobs())
		}
		return err
	})
}

// RunChains links steps by events: each step's commit acknowledges its event and emits the next.
func (o *engine) RunChains(ctx context.Context, m jobs.Meter) error {
	finished := make(chan struct{}, m.Jobs())
	stop, err := o.startRelay(ctx, func(ctx context.Context, e mongostore.OutboxEntry) error {
		var w workflow
		_, err := o.store.Update(ctx, e.ExecutionID, &w, mongostore.UpdateOptions{}, func(ch *mongostore.Changes) error {
			ch.Acks = []mongostore.Entry{e}
			w.advance()
			if w.Done < jobs.StepsPerWorkflow {
				ch.Emits = sampleEmits
			}
			return nil
		})
		if err == nil && w.Done == jobs.StepsPerWorkflow {
			finished <- struct{}{}
		}
		return err
	})
	if err != nil {
		return err
	}
	defer stop()
	return m.Measure(ctx, func() error {
		if err := jobs.RunConcurrently(ctx, m.Jobs(), o.Enqueue); err != nil {
			return err
		}
		return jobs.ReceiveN(ctx, m.Jobs(), finished)
	})
}

func (w *workflow) advance() {
	w.Done++
	if w.Done == jobs.StepsPerWorkflow {
		w.Status = "DONE"
	}
}

func (o *engine) StartWorker(ctx context.Context, started func()) (func(), error) {
	return o.startRelay(ctx, func(context.Context, mongostore.OutboxEntry) error { started(); return nil })
}

func (o *engine) newRelay(handle outboxHandler) (*mongostore.Relay, error) {
	return o.store.NewRelay(mongostore.Handlers{
		Outbox: handle,
		// The default RelayKinds requires these handlers, although no job uses them.
		Spawn: func(context.Context, mongostore.SpawnEntry) error { return nil },
		Timer: func(context.Context, mongostore.Timer) error { return nil },
	}, o.relayConfig)
}

func (o *engine) startRelay(ctx context.Context, handle outboxHandler) (stop func(), err error) {
	relay, err := o.newRelay(handle)
	if err != nil {
		return nil, err
	}
	return startInBackground(ctx, relay.Run), nil
}

func startInBackground(ctx context.Context, run func(context.Context) error) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	ended := make(chan error, 1)
	go func() { ended <- run(ctx) }()
	return func() {
		cancel()
		if err := <-ended; err != nil {
			jobs.ErrorLogger.Error("worker stopped with an error", "error", err)
		}
	}
}

type outboxHandler = func(context.Context, mongostore.OutboxEntry) error

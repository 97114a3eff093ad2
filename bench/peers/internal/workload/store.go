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
	tuned       bool
}

// workflow is an execution of five steps.
type workflow struct {
	mongostore.Header
	Done int `json:"done"`
}

// Open returns an engine with tuned settings, or with the zero Config and RelayConfig.
func Open(ctx context.Context, uri string, tuned bool) (jobs.Engine, error) {
	parsed, err := connstring.ParseAndValidate(uri)
	if err != nil {
		return nil, err
	}
	client, err := mongo.Connect(options.Client().ApplyURI(uri).SetMaxPoolSize(jobs.Concurrency))
	if err != nil {
		return nil, err
	}
	o, config := &engine{db: client.Database(parsed.Database), tuned: tuned}, mongostore.Config{Database: parsed.Database}
	if tuned {
		config.RelayKinds, config.SeqBlock = mongostore.KindOutbox, 1000
		o.relayConfig = mongostore.RelayConfig{Workers: 200, Batch: 200}
	}
	if o.store, err = mongostore.New(client, config); err != nil {
		return nil, err
	}
	return o, o.store.Setup(ctx)
}

func (o *engine) Close() { _ = o.db.Client().Disconnect(context.Background()) }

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
			if w.advance(); w.Done < jobs.StepsPerWorkflow {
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
	if w.Done++; w.Done == jobs.StepsPerWorkflow {
		w.Status = "DONE"
	}
}

// RunSteps commits each workflow once at its start and once per step.
func (o *engine) RunSteps(ctx context.Context, m jobs.Meter) error {
	one := func(ctx context.Context) error {
		w := newWorkflow()
		_, err := o.store.Commit(ctx, w, mongostore.Changes{})
		for w.Done < jobs.StepsPerWorkflow && err == nil {
			w.advance()
			_, err = o.store.Commit(ctx, w, mongostore.Changes{Trace: jobs.SamplePayload})
		}
		return err
	}
	return m.Measure(ctx, func() error { return jobs.RunConcurrently(ctx, m.Jobs(), one) })
}

func (o *engine) StartWorker(ctx context.Context, started func()) (*jobs.Worker, error) {
	stop, err := o.startRelay(ctx, func(context.Context, mongostore.OutboxEntry) error { started(); return nil })
	return &jobs.Worker{Submit: o.Enqueue, Stop: stop}, err
}

func (o *engine) newRelay(handle outboxHandler) (*mongostore.Relay, error) {
	handlers := mongostore.Handlers{Outbox: handle}
	if !o.tuned { // the zero Config requires these handlers, although no job uses them
		handlers.Spawn = func(context.Context, mongostore.SpawnEntry) error { return nil }
		handlers.Timer = func(context.Context, mongostore.Timer) error { return nil }
	}
	return o.store.NewRelay(handlers, o.relayConfig)
}

func (o *engine) startRelay(ctx context.Context, handle outboxHandler) (stop func(), err error) {
	relay, err := o.newRelay(handle)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithCancel(ctx)
	ended := make(chan error, 1)
	go func() { ended <- relay.Run(ctx) }()
	return func() {
		cancel()
		if err := <-ended; err != nil {
			jobs.ErrorLogger.Error("relay stopped with an error", "error", err)
		}
	}, nil
}

type outboxHandler = func(context.Context, mongostore.OutboxEntry) error

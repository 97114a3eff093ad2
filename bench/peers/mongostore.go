package main

import (
	"context"
	"crypto/rand"
	"fmt"

	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
	"go.mongodb.org/mongo-driver/v2/x/mongo/driver/connstring"

	"github.com/execstore/mongostore"
)

// mongostoreEngine runs mongostore with its default write concern, SeqBlock and tunedRelayConfig.
type mongostoreEngine struct {
	client *mongo.Client
	store  *mongostore.Store
}

// workflow is an execution of five steps.
type workflow struct {
	mongostore.Header
	Done int `json:"done"`
}

var tunedRelayConfig = mongostore.RelayConfig{Workers: 200, Batch: 200}

func openMongostore(ctx context.Context, uri string) (engine, error) {
	parsed, err := connstring.ParseAndValidate(uri)
	if err != nil {
		return nil, err
	}
	client, err := mongo.Connect(options.Client().ApplyURI(uri).SetMaxPoolSize(concurrency))
	if err != nil {
		return nil, err
	}
	store, err := mongostore.New(client, mongostore.Config{Database: parsed.Database, RelayKinds: mongostore.KindOutbox, SeqBlock: 1000})
	if err != nil {
		return nil, err
	}
	return &mongostoreEngine{client, store}, store.Setup(ctx)
}

func (o *mongostoreEngine) close() { _ = o.client.Disconnect(context.Background()) }

func newWorkflow() *workflow {
	return &workflow{Header: mongostore.Header{ID: rand.Text(), DefinitionID: "ship", Status: "RUNNING"}}
}

var sampleEmits = []mongostore.Emit{{Event: samplePayload}}

func (o *mongostoreEngine) enqueue(ctx context.Context) error {
	_, err := o.store.Commit(ctx, newWorkflow(), mongostore.Changes{Emits: sampleEmits})
	return err
}

func (o *mongostoreEngine) drain(ctx context.Context, m *meter) error {
	relay, err := o.store.NewRelay(mongostore.Handlers{Outbox: func(context.Context, mongostore.OutboxEntry) error { return nil }}, tunedRelayConfig)
	if err != nil {
		return err
	}
	return m.measure(ctx, func() error {
		got, err := relay.Drain(ctx)
		if err == nil && got != m.jobs {
			err = fmt.Errorf("drained %d events, want %d", got, m.jobs)
		}
		return err
	})
}

// runChains links steps by events: each step's commit acknowledges its event and emits the next.
func (o *mongostoreEngine) runChains(ctx context.Context, m *meter) error {
	finished := make(chan struct{}, m.jobs)
	stop, err := o.startRelay(ctx, func(ctx context.Context, e mongostore.OutboxEntry) error {
		var w workflow
		_, err := o.store.Update(ctx, e.ExecutionID, &w, mongostore.UpdateOptions{}, func(ch *mongostore.Changes) error {
			ch.Acks = []mongostore.Entry{e}
			if w.advance(); w.Done < stepsPerWorkflow {
				ch.Emits = sampleEmits
			}
			return nil
		})
		if err == nil && w.Done == stepsPerWorkflow {
			finished <- struct{}{}
		}
		return err
	})
	if err != nil {
		return err
	}
	defer stop()
	return m.measure(ctx, func() error {
		if err := runConcurrently(ctx, m.jobs, o.enqueue); err != nil {
			return err
		}
		return receiveN(ctx, m.jobs, finished)
	})
}

func (w *workflow) advance() {
	if w.Done++; w.Done == stepsPerWorkflow {
		w.Status = "DONE"
	}
}

// runSteps commits each workflow once at its start and once per step.
func (o *mongostoreEngine) runSteps(ctx context.Context, m *meter) error {
	one := func(ctx context.Context) error {
		w := newWorkflow()
		_, err := o.store.Commit(ctx, w, mongostore.Changes{})
		for w.Done < stepsPerWorkflow && err == nil {
			w.advance()
			_, err = o.store.Commit(ctx, w, mongostore.Changes{Trace: samplePayload})
		}
		return err
	}
	return m.measure(ctx, func() error { return runConcurrently(ctx, m.jobs, one) })
}

func (o *mongostoreEngine) startWorker(ctx context.Context, started func()) (*worker, error) {
	stop, err := o.startRelay(ctx, func(context.Context, mongostore.OutboxEntry) error { started(); return nil })
	return &worker{submit: o.enqueue, stop: stop}, err
}

func (o *mongostoreEngine) startRelay(ctx context.Context, handle outboxHandler) (stop func(), err error) {
	relay, err := o.store.NewRelay(mongostore.Handlers{Outbox: handle}, tunedRelayConfig)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithCancel(ctx)
	ended := make(chan error, 1)
	go func() { ended <- relay.Run(ctx) }()
	return func() {
		cancel()
		if err := <-ended; err != nil {
			errorLogger.Error("relay stopped with an error", "error", err)
		}
	}, nil
}

type outboxHandler = func(context.Context, mongostore.OutboxEntry) error

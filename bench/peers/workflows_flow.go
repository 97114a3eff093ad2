package main

import (
	"context"
	"crypto/rand"
	"errors"
	"strconv"
	"sync"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
	"go.mongodb.org/mongo-driver/v2/x/mongo/driver/connstring"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/bench/peers/internal/jobs"
	"github.com/execstore/mongostore/flow"
)

// flowWorkflows runs package flow with default settings, on either server.
type flowWorkflows struct {
	db       *mongo.Database
	workflow *flow.Workflow[jobs.Payload, int]
	cancel   func()
	running  sync.WaitGroup
}

func startFlow(ctx context.Context, uri string) (workflowEngine, error) {
	parsed, err := connstring.ParseAndValidate(uri)
	if err != nil {
		return nil, err
	}
	client, err := mongo.Connect(options.Client().ApplyURI(uri).SetMaxPoolSize(jobs.Concurrency))
	if err != nil {
		return nil, err
	}
	store, err := mongostore.New(client, mongostore.Config{Database: parsed.Database})
	if err != nil {
		return nil, err
	}
	engine, err := flow.New(store, flow.Options{})
	if err != nil {
		return nil, err
	}
	if err := engine.Setup(ctx); err != nil {
		return nil, err
	}
	f := &flowWorkflows{db: client.Database(parsed.Database), workflow: flow.Register(engine, "ship", fiveStepFlow)}
	runCtx, cancel := context.WithCancel(ctx)
	f.cancel = cancel
	f.running.Go(func() {
		if err := engine.Run(runCtx); err != nil {
			jobs.ErrorLogger.Error("engine stopped with an error", "error", err)
		}
	})
	return f, nil
}

// fiveStepFlow is the counterpart of fiveStepWorkflow.
func fiveStepFlow(c *flow.Context, input jobs.Payload) (done int, err error) {
	for i := range jobs.StepsPerWorkflow {
		if _, err := flow.Step(c, strconv.Itoa(i), func(context.Context) (jobs.Payload, error) { return input, nil }); err != nil {
			return done, err
		}
		done++
	}
	return done, nil
}

func (f *flowWorkflows) runWorkflow(ctx context.Context) (int, error) {
	handle, err := f.workflow.Start(ctx, rand.Text(), jobs.SamplePayload)
	if err != nil {
		return 0, err
	}
	return handle.Result(ctx)
}

func (f *flowWorkflows) countStored(ctx context.Context) (workflows, checkpoints int64, err error) {
	workflows, runsErr := f.db.Collection("flow_executions").CountDocuments(ctx, bson.M{"status": "DONE"})
	checkpoints, err = f.db.Collection("flow_checkpoints").CountDocuments(ctx, bson.M{"kind": "result"})
	return workflows, checkpoints, errors.Join(runsErr, err)
}

func (f *flowWorkflows) stop() {
	f.cancel()
	f.running.Wait()
	_ = f.db.Client().Disconnect(context.Background())
}

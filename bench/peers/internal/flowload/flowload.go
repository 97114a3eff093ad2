// Package flowload runs the comparison's workflows on package flow. scripts/build-bench compiles a copy of it against
// BENCH_BASE, so it may use only the public API that both revisions have.
package flowload

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"strconv"
	"sync"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/bench/peers/internal/jobs"
	"github.com/execstore/mongostore/flow"
)

type workflows struct {
	db               *mongo.Database
	engine           *flow.Engine
	stepOptions      flow.StepOptions
	fiveSteps, await *flow.Workflow[jobs.Payload, int]
	cancel           func()
	running          sync.WaitGroup
}

// Open starts an engine with default settings.
func Open(ctx context.Context, db *mongo.Database) (jobs.Flow, error) {
	return OpenWithStepOptions(ctx, db, flow.StepOptions{})
}

// OpenWithStepOptions is like Open, but passes opts to every step. The caller can thus set a field that the base
// revision lacks.
func OpenWithStepOptions(ctx context.Context, db *mongo.Database, opts flow.StepOptions) (jobs.Flow, error) {
	store, err := mongostore.New(db.Client(), mongostore.Config{Database: db.Name()})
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
	w := &workflows{db: db, engine: engine, stepOptions: opts}
	w.fiveSteps, w.await = flow.Register(engine, "ship", w.runFiveSteps), flow.Register(engine, "await", awaitSignal)
	ctx, w.cancel = context.WithCancel(ctx)
	w.running.Go(func() {
		if err := engine.Run(ctx); err != nil {
			jobs.ErrorLogger.Error("engine stopped with an error", "error", err)
		}
	})
	return w, nil
}

func (w *workflows) runFiveSteps(c *flow.Context, input jobs.Payload) (done int, err error) {
	step := func(context.Context) (jobs.Payload, error) { return input, nil }
	for i := range jobs.StepsPerWorkflow {
		if _, err := flow.Step(c, strconv.Itoa(i), step, w.stepOptions); err != nil {
			return done, err
		}
		done++
	}
	return done, nil
}

func (w *workflows) RunWorkflow(ctx context.Context) (int, error) {
	handle, err := w.fiveSteps.Start(ctx, rand.Text(), jobs.SamplePayload)
	if err != nil {
		return 0, err
	}
	return handle.Result(ctx)
}

const signalName = "paid"

func awaitSignal(c *flow.Context, _ jobs.Payload) (int, error) {
	payload, err := flow.WaitForSignal[jobs.Payload](c, signalName, 0)
	return payload.Cents, err
}

func (w *workflows) StartWaiting(ctx context.Context) (finish func(context.Context) error, err error) {
	id := rand.Text()
	handle, err := w.await.Start(ctx, id, jobs.SamplePayload)
	if err != nil {
		return nil, err
	}
	return func(ctx context.Context) error {
		if err := w.engine.Signal(ctx, id, signalName, jobs.SamplePayload, ""); err != nil {
			return err
		}
		cents, err := handle.Result(ctx)
		if err == nil && cents != jobs.SamplePayload.Cents {
			err = fmt.Errorf("a signalled run returned %d, want %d", cents, jobs.SamplePayload.Cents)
		}
		return err
	}, w.waitUntilSuspended(ctx, id)
}

func (w *workflows) waitUntilSuspended(ctx context.Context, id string) error {
	for {
		if d, err := w.engine.Describe(ctx, id); err != nil || d.Summary.Status == "WAITING" {
			return err
		}
		time.Sleep(2 * time.Millisecond)
	}
}

func (w *workflows) CountStored(ctx context.Context) (runs, checkpoints int64, err error) {
	runs, runsErr := w.db.Collection("flow_executions").CountDocuments(ctx, bson.M{"status": "DONE"})
	checkpoints, err = w.db.Collection("flow_checkpoints").CountDocuments(ctx, bson.M{"kind": "result"})
	return runs, checkpoints, errors.Join(runsErr, err)
}

func (w *workflows) Stop() {
	w.cancel()
	w.running.Wait()
}

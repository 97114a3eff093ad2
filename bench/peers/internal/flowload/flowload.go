// Package flowload runs the comparison's workflows on package flow. scripts/build-bench compiles a copy of it against
// BENCH_BASE, so it may use only the public API that both revisions have.
package flowload

import (
	"context"
	"crypto/rand"
	"fmt"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
	"go.mongodb.org/mongo-driver/v2/mongo/readconcern"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/bench/internal/harness"
	"github.com/execstore/mongostore/bench/peers/internal/jobs"
	"github.com/execstore/mongostore/flow"
)

type workflows struct {
	db       *mongo.Database
	store    *mongostore.Store
	engine   *flow.Engine
	settings jobs.FlowSettings
	cancel   func()
	running  sync.WaitGroup

	fiveSteps, await, limited, child, oneChild, answer *flow.Workflow[jobs.Payload, int]
	timed, clock                                       *flow.Workflow[jobs.Payload, time.Time]
	parent                                             *flow.Workflow[family, int]
}

const limitName = "jobs"

// Open returns an engine that does not execute runs yet.
func Open(ctx context.Context, db *mongo.Database, settings jobs.FlowSettings) (_ jobs.Flow, err error) {
	w := &workflows{db: db, settings: settings, cancel: func() {}}
	if w.store, err = mongostore.New(db.Client(), mongostore.Config{Database: db.Name()}); err != nil {
		return nil, err
	}
	if w.engine, err = flow.New(w.store, engineOptions(settings)); err != nil {
		return nil, err
	}
	w.fiveSteps = flow.Register(w.engine, "ship", w.runFiveSteps)
	w.await = flow.Register(w.engine, "await", awaitSignal)
	w.limited = flow.Register(w.engine, "limited", w.runLimitedStep)
	w.answer = flow.Register(w.engine, "answer", answerForever)
	w.parent = flow.Register(w.engine, "parent", w.runParent)
	w.child = flow.Register(w.engine, "child", runChild)
	w.oneChild = flow.Register(w.engine, "one-child", w.runOneChild)
	w.timed = flow.Register(w.engine, "timed", reportStepAfterSignal)
	w.clock = flow.Register(w.engine, "clock", reportStep)
	return w, w.engine.Setup(ctx)
}

func engineOptions(settings jobs.FlowSettings) flow.Options {
	var opts flow.Options
	if settings.LimitedStep != nil {
		opts.Limits = map[string]flow.Limit{limitName: {Total: flow.Quota{Concurrency: jobs.LimitedConcurrency}}}
	}
	return opts
}

func (w *workflows) Launch(ctx context.Context) error {
	ctx, w.cancel = context.WithCancel(ctx)
	w.running.Go(func() {
		if err := w.engine.Run(ctx); err != nil {
			jobs.ErrorLogger.Error("engine stopped with an error", "error", err)
		}
	})
	return nil
}

func (w *workflows) runFiveSteps(c *flow.Context, input jobs.Payload) (done int, err error) {
	step := func(context.Context) (jobs.Payload, error) { return input, nil }
	for i := range jobs.StepsPerWorkflow {
		if _, err := flow.Step(c, strconv.Itoa(i), step, flow.StepOptions{MayRepeatAfterCrash: w.settings.IsPipelined}); err != nil {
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

func (w *workflows) runLimitedStep(c *flow.Context, _ jobs.Payload) (int, error) {
	_, err := flow.Step(c, "work", w.settings.LimitedStep)
	return 1, err
}

func (w *workflows) EnqueueLimited(ctx context.Context) error {
	_, err := w.limited.Start(ctx, rand.Text(), jobs.SamplePayload, flow.StartOptions{Ticket: flow.Ticket{Limit: limitName}})
	return err
}

func expectResult(ctx context.Context, handle *flow.Handle[int], want int) error {
	got, err := handle.Result(ctx)
	if err == nil && got != want {
		err = fmt.Errorf("a run returned %d, want %d", got, want)
	}
	return err
}

var succeeded = bson.M{"status": "DONE"}

// durableRuns shows a run as DONE only once that is durable, as PostgreSQL and Describe do.
func (w *workflows) durableRuns() *mongo.Collection {
	return w.db.Collection("flow_executions", options.Collection().SetReadConcern(readconcern.Majority()))
}

func (w *workflows) CountSucceeded(ctx context.Context) (int64, error) {
	return w.durableRuns().CountDocuments(ctx, succeeded)
}

// CountStored calls Describe, because revisions store checkpoints in different places.
func (w *workflows) CountStored(ctx context.Context) (runs, checkpoints int64, err error) {
	cursor, err := w.durableRuns().Find(ctx, succeeded, options.Find().SetProjection(bson.M{"_id": 1}))
	if err != nil {
		return 0, 0, err
	}
	var found []struct {
		ID string `bson:"_id"`
	}
	err = cursor.All(ctx, &found)
	if err != nil {
		return 0, 0, err
	}
	var results atomic.Int64
	err = harness.RunConcurrently(ctx, jobs.Concurrency, len(found), func(ctx context.Context, _, i int) error {
		run, err := w.engine.Describe(ctx, found[i].ID)
		if err != nil {
			return err
		}
		for _, c := range run.Checkpoints {
			if c.Kind == "result" {
				results.Add(1)
			}
		}
		return nil
	})
	return int64(len(found)), results.Load(), err
}

func (w *workflows) Stop() {
	w.cancel()
	w.running.Wait()
	_ = w.store.Close(context.Background()) // the measurement is over
}

// Package flowload holds the workload for package flow. scripts/build-bench compiles a copy of it against BENCH_BASE, so it may use only
// the public API that both revisions have.
package flowload

import (
	"context"
	"strconv"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/bench/internal/overload"
	"github.com/execstore/mongostore/bench/internal/sample"
	"github.com/execstore/mongostore/flow"
)

// Open returns a service whose job is a run of overload.MaxSteps steps.
func Open(ctx context.Context, db *mongo.Database, o overload.Observer) (overload.Service, error) {
	store, err := mongostore.New(db.Client(), mongostore.Config{Database: db.Name(), Logger: overload.NewLostLeaseLogger(o)})
	if err != nil {
		return overload.Service{}, err
	}
	engine, err := flow.New(store, flow.Options{})
	if err != nil {
		return overload.Service{}, err
	}
	workflow := flow.Register(engine, "job", func(c *flow.Context, job sample.Job) (int, error) { return job.Number, runSteps(c, job, o) })
	return overload.Service{
		Run: engine.Run,
		// Submit does not call Result, whose polls would add a load that grows with the backlog.
		Submit: func(ctx context.Context, job int) error {
			_, err := workflow.Start(ctx, sample.NewID(), sample.NewJob(job))
			return err
		},
		CountUnfinished: func(ctx context.Context) (int64, error) {
			stats, err := engine.Store().Stats(ctx)
			return stats.Pending + stats.Dead, err
		},
	}, engine.Setup(ctx)
}

func runSteps(c *flow.Context, job sample.Job, o overload.Observer) error {
	for step := range overload.MaxSteps {
		_, err := flow.Step(c, strconv.Itoa(step), func(context.Context) (sample.Job, error) {
			o.RecordExecution(job.Number, step)
			return job, nil
		})
		if err != nil {
			return err
		}
	}
	o.RecordDone(job.Number)
	return nil
}

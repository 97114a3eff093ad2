package main

import (
	"context"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/riverqueue/river"
	"github.com/riverqueue/river/riverdriver/riverpgxv5"
	"github.com/riverqueue/river/rivermigrate"

	"github.com/execstore/mongostore/bench/peers/internal/jobs"
)

// riverEngine runs river with the settings of river's own benchmark.
type riverEngine struct {
	pool     *pgxpool.Pool
	inserter *river.Client[pgx.Tx]
}

type riverJob struct {
	jobs.Payload
	Left int `json:"left"` // number of steps after this job
}

func (riverJob) Kind() string { return "job" }

func openRiver(ctx context.Context, uri string) (jobs.Engine, error) { return connectRiver(ctx, uri) }

func connectRiver(ctx context.Context, uri string) (*riverEngine, error) {
	pool, err := pgxpool.New(ctx, uri)
	if err != nil {
		return nil, err
	}
	r := &riverEngine{pool: pool}
	migrator, err := rivermigrate.New(riverpgxv5.New(pool), &rivermigrate.Config{Logger: jobs.ErrorLogger})
	if err != nil {
		return nil, err
	}
	if _, err := migrator.Migrate(ctx, rivermigrate.DirectionUp, nil); err != nil {
		return nil, err
	}
	r.inserter, err = river.NewClient(riverpgxv5.New(pool), &river.Config{Logger: jobs.ErrorLogger})
	return r, err
}

func (r *riverEngine) Close() { r.pool.Close() }

func (r *riverEngine) insert(ctx context.Context, left int) error {
	_, err := r.inserter.Insert(ctx, riverJob{jobs.SamplePayload, left}, nil)
	return err
}

func (r *riverEngine) Enqueue(ctx context.Context) error { return r.insert(ctx, 0) }

func (r *riverEngine) Drain(ctx context.Context, m jobs.Meter) error {
	client, finished, err := r.newWorkerClient(m.Jobs(), func() {})
	if err != nil {
		return err
	}
	defer r.stop(client)
	return m.Measure(ctx, func() error {
		if err := client.Start(ctx); err != nil {
			return err
		}
		return jobs.ReceiveN(ctx, m.Jobs(), finished)
	})
}

func (r *riverEngine) Publish(ctx context.Context, m jobs.Meter) error {
	one := func(ctx context.Context) error {
		return pgx.BeginFunc(ctx, r.pool, func(tx pgx.Tx) error {
			_, err := r.inserter.InsertTx(ctx, tx, riverJob{Payload: jobs.SamplePayload}, nil)
			return err
		})
	}
	return m.Measure(ctx, func() error { return jobs.RunConcurrently(ctx, m.Jobs(), one) })
}

// DrainPublished first removes finished jobs, so that the table is as in Drain.
func (r *riverEngine) DrainPublished(ctx context.Context, m jobs.Meter) error {
	for _, command := range []string{"DELETE FROM river_job WHERE state <> 'available'", "VACUUM river_job"} {
		if _, err := r.pool.Exec(ctx, command); err != nil {
			return err
		}
	}
	return r.Drain(ctx, m)
}

// RunChains has each job insert the job for the next step.
func (r *riverEngine) RunChains(ctx context.Context, m jobs.Meter) error {
	client, finished, err := r.newWorkerClient(m.Jobs()*jobs.StepsPerWorkflow, func() {})
	if err != nil {
		return err
	}
	if err := client.Start(ctx); err != nil {
		return err
	}
	defer r.stop(client)
	return m.Measure(ctx, func() error {
		if err := jobs.RunConcurrently(ctx, m.Jobs(), func(ctx context.Context) error { return r.insert(ctx, jobs.StepsPerWorkflow-1) }); err != nil {
			return err
		}
		return jobs.ReceiveN(ctx, m.Jobs()*jobs.StepsPerWorkflow, finished)
	})
}

// RunSteps measures nothing, because river persists a job's steps only when the job fails.
func (r *riverEngine) RunSteps(context.Context, jobs.Meter) error { return nil }

func (r *riverEngine) StartWorker(ctx context.Context, started func()) (*jobs.Worker, error) {
	client, _, err := r.newWorkerClient(1000, started)
	if err != nil {
		return nil, err
	}
	return &jobs.Worker{Submit: r.Enqueue, Stop: func() { r.stop(client) }}, client.Start(ctx)
}

func (r *riverEngine) stop(client *river.Client[pgx.Tx]) {
	_ = client.Stop(context.Background()) // all jobs have finished, or the run has already failed
}

// newWorkerClient returns a client and a channel that buffers up to n job completion events.
func (r *riverEngine) newWorkerClient(n int, started func()) (*river.Client[pgx.Tx], <-chan *river.Event, error) {
	workers := river.NewWorkers()
	river.AddWorker(workers, river.WorkFunc(func(ctx context.Context, job *river.Job[riverJob]) error {
		started()
		if job.Args.Left == 0 {
			return nil
		}
		return r.insert(ctx, job.Args.Left-1)
	}))
	client, err := river.NewClient(riverpgxv5.New(r.pool), &river.Config{
		FetchCooldown:     2 * time.Millisecond,
		FetchPollInterval: 20 * time.Millisecond,
		Logger:            jobs.ErrorLogger,
		Queues:            map[string]river.QueueConfig{river.QueueDefault: {MaxWorkers: 2_000}},
		Workers:           workers,
	})
	if err != nil {
		return nil, nil, err
	}
	finished, _ := client.SubscribeConfig(&river.SubscribeConfig{ChanSize: n, Kinds: []river.EventKind{river.EventKindJobCompleted}})
	return client, finished, nil
}

package main

import (
	"context"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/riverqueue/river"
	"github.com/riverqueue/river/riverdriver/riverpgxv5"
	"github.com/riverqueue/river/rivermigrate"
)

// riverEngine runs river with the settings of river's own benchmark.
type riverEngine struct {
	pool     *pgxpool.Pool
	inserter *river.Client[pgx.Tx]
}

type riverJob struct {
	payload
	Left int `json:"left"` // number of steps after this job
}

func (riverJob) Kind() string { return "job" }

func openRiver(ctx context.Context, uri string) (engine, error) { return connectRiver(ctx, uri) }

func connectRiver(ctx context.Context, uri string) (*riverEngine, error) {
	pool, err := pgxpool.New(ctx, uri)
	if err != nil {
		return nil, err
	}
	r := &riverEngine{pool: pool}
	migrator, err := rivermigrate.New(riverpgxv5.New(pool), &rivermigrate.Config{Logger: errorLogger})
	if err != nil {
		return nil, err
	}
	if _, err := migrator.Migrate(ctx, rivermigrate.DirectionUp, nil); err != nil {
		return nil, err
	}
	r.inserter, err = river.NewClient(riverpgxv5.New(pool), &river.Config{Logger: errorLogger})
	return r, err
}

func (r *riverEngine) close() { r.pool.Close() }

func (r *riverEngine) insert(ctx context.Context, left int) error {
	_, err := r.inserter.Insert(ctx, riverJob{samplePayload, left}, nil)
	return err
}

func (r *riverEngine) enqueue(ctx context.Context) error { return r.insert(ctx, 0) }

func (r *riverEngine) drain(ctx context.Context, m *meter) error {
	client, finished, err := r.newWorkerClient(m.jobs, func() {})
	if err != nil {
		return err
	}
	defer r.stop(client)
	return m.measure(ctx, func() error {
		if err := client.Start(ctx); err != nil {
			return err
		}
		return receiveN(ctx, m.jobs, finished)
	})
}

// runChains has each job insert the job for the next step.
func (r *riverEngine) runChains(ctx context.Context, m *meter) error {
	client, finished, err := r.newWorkerClient(m.jobs*stepsPerWorkflow, func() {})
	if err != nil {
		return err
	}
	if err := client.Start(ctx); err != nil {
		return err
	}
	defer r.stop(client)
	return m.measure(ctx, func() error {
		if err := runConcurrently(ctx, m.jobs, func(ctx context.Context) error { return r.insert(ctx, stepsPerWorkflow-1) }); err != nil {
			return err
		}
		return receiveN(ctx, m.jobs*stepsPerWorkflow, finished)
	})
}

// runSteps measures nothing, because river persists a job's steps only when the job fails.
func (r *riverEngine) runSteps(context.Context, *meter) error { return nil }

func (r *riverEngine) startWorker(ctx context.Context, started func()) (*worker, error) {
	client, _, err := r.newWorkerClient(1000, started)
	if err != nil {
		return nil, err
	}
	return &worker{submit: r.enqueue, stop: func() { r.stop(client) }}, client.Start(ctx)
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
		Logger:            errorLogger,
		Queues:            map[string]river.QueueConfig{river.QueueDefault: {MaxWorkers: 2_000}},
		Workers:           workers,
	})
	if err != nil {
		return nil, nil, err
	}
	finished, _ := client.SubscribeConfig(&river.SubscribeConfig{ChanSize: n, Kinds: []river.EventKind{river.EventKindJobCompleted}})
	return client, finished, nil
}

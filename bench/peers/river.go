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

// riverEngine runs river.
type riverEngine struct {
	pool     *pgxpool.Pool
	settings jobs.Settings
	inserter *river.Client[pgx.Tx]
}

type riverJob struct {
	jobs.Payload
	Left int `json:"left"` // number of steps after this job
}

func (riverJob) Kind() string { return "job" }

func openRiver(ctx context.Context, uri string, settings jobs.Settings) (jobs.Engine, error) {
	pool, err := pgxpool.New(ctx, uri)
	if err != nil {
		return nil, err
	}
	r := &riverEngine{pool: pool, settings: settings}
	migrator, err := rivermigrate.New(riverpgxv5.New(pool), &rivermigrate.Config{Logger: jobs.ErrorLogger})
	if err != nil {
		return nil, err
	}
	if _, err := migrator.Migrate(ctx, rivermigrate.DirectionUp, nil); err != nil {
		return nil, err
	}
	r.inserter, err = r.newClient(nil)
	return r, err
}

// newClient returns a client with the engine's settings. Without workers, it only inserts jobs. Such a client needs
// the settings too, because it notifies workers at most once per FetchCooldown.
func (r *riverEngine) newClient(workers *river.Workers) (*river.Client[pgx.Tx], error) {
	config := &river.Config{Logger: jobs.ErrorLogger, Workers: workers}
	maxWorkers := 100 // river has no default, and its documentation uses this value
	switch {
	case r.settings.IsTuned: // as in river's own benchmark
		maxWorkers = 2_000
		config.FetchCooldown = 2 * time.Millisecond
		config.FetchPollInterval = 20 * time.Millisecond
	case r.settings.Workers != 0:
		// river fetches only as many jobs as it has free workers, so its default intervals would leave workers idle.
		maxWorkers = r.settings.Workers
		config.FetchCooldown = river.FetchCooldownMin
		config.FetchPollInterval = river.FetchPollIntervalMin
	}
	if workers != nil {
		config.Queues = map[string]river.QueueConfig{river.QueueDefault: {MaxWorkers: maxWorkers}}
	}
	return river.NewClient(riverpgxv5.New(r.pool), config)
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
	return m.Measure(ctx, func() error { return jobs.RunConcurrently(ctx, m.Jobs(), r.insertInTransaction) })
}

func (r *riverEngine) insertInTransaction(ctx context.Context) error {
	return pgx.BeginFunc(ctx, r.pool, func(tx pgx.Tx) error {
		_, err := r.inserter.InsertTx(ctx, tx, riverJob{Payload: jobs.SamplePayload}, nil)
		return err
	})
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

// RunChains has each job insert the job for the next step. It ends when the last handler starts, because river
// reports completions only with a delay, which would distort a short measurement.
func (r *riverEngine) RunChains(ctx context.Context, m jobs.Meter) error {
	steps := m.Jobs() * jobs.StepsPerWorkflow
	started := make(chan struct{}, steps)
	client, _, err := r.newWorkerClient(steps, func() { started <- struct{}{} })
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
		return jobs.ReceiveN(ctx, steps, started)
	})
}

func (r *riverEngine) StartWorker(ctx context.Context, started func()) (func(), error) {
	client, _, err := r.newWorkerClient(1000, started)
	if err != nil {
		return nil, err
	}
	return func() { r.stop(client) }, client.Start(ctx)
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
	client, err := r.newClient(workers)
	if err != nil {
		return nil, nil, err
	}
	finished, _ := client.SubscribeConfig(&river.SubscribeConfig{ChanSize: n, Kinds: []river.EventKind{river.EventKindJobCompleted}})
	return client, finished, nil
}

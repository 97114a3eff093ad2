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

// riverOn is river with the settings of its own benchmark.
type riverOn struct {
	pool     *pgxpool.Pool
	inserter *river.Client[pgx.Tx]
}

type riverJob struct {
	payload
	Left int `json:"left"` // steps that follow this one
}

func (riverJob) Kind() string { return "job" }

func openRiver(ctx context.Context, uri string) (engine, error) { return connectRiver(ctx, uri) }

func connectRiver(ctx context.Context, uri string) (*riverOn, error) {
	pool, err := pgxpool.New(ctx, uri)
	if err != nil {
		return nil, err
	}
	r := &riverOn{pool: pool}
	migrator, err := rivermigrate.New(riverpgxv5.New(pool), &rivermigrate.Config{Logger: errorsOnly})
	if err != nil {
		return nil, err
	}
	if _, err := migrator.Migrate(ctx, rivermigrate.DirectionUp, nil); err != nil {
		return nil, err
	}
	r.inserter, err = river.NewClient(riverpgxv5.New(pool), &river.Config{Logger: errorsOnly})
	return r, err
}

func (r *riverOn) close() { r.pool.Close() }

func (r *riverOn) insert(ctx context.Context, left int) error {
	_, err := r.inserter.Insert(ctx, riverJob{aPayload, left}, nil)
	return err
}

func (r *riverOn) enqueue(ctx context.Context) error { return r.insert(ctx, 0) }

func (r *riverOn) drain(ctx context.Context, m *meter) error {
	client, finished, err := r.worker(m.jobs, func() {})
	if err != nil {
		return err
	}
	defer r.stop(client)
	return m.measure(ctx, func() error {
		if err := client.Start(ctx); err != nil {
			return err
		}
		return await(ctx, m.jobs, finished)
	})
}

// chain has each job insert the next one.
func (r *riverOn) chain(ctx context.Context, m *meter) error {
	client, finished, err := r.worker(m.jobs*steps, func() {})
	if err != nil {
		return err
	}
	if err := client.Start(ctx); err != nil {
		return err
	}
	defer r.stop(client)
	return m.measure(ctx, func() error {
		if err := each(ctx, m.jobs, func(ctx context.Context) error { return r.insert(ctx, steps-1) }); err != nil {
			return err
		}
		return await(ctx, m.jobs*steps, finished)
	})
}

// steps measures nothing: a job of river stores its steps only when it fails.
func (r *riverOn) steps(context.Context, *meter) error { return nil }

func (r *riverOn) work(ctx context.Context, started func()) (*worker, error) {
	client, _, err := r.worker(1000, started)
	if err != nil {
		return nil, err
	}
	return &worker{begin: r.enqueue, stop: func() { r.stop(client) }}, client.Start(ctx)
}

func (r *riverOn) stop(client *river.Client[pgx.Tx]) {
	_ = client.Stop(context.Background()) // all jobs are finished, or the run has failed
}

// worker makes a client that tells which jobs are finished, up to n of them.
func (r *riverOn) worker(n int, started func()) (*river.Client[pgx.Tx], <-chan *river.Event, error) {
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
		Logger:            errorsOnly,
		Queues:            map[string]river.QueueConfig{river.QueueDefault: {MaxWorkers: 2_000}},
		Workers:           workers,
	})
	if err != nil {
		return nil, nil, err
	}
	finished, _ := client.SubscribeConfig(&river.SubscribeConfig{ChanSize: n, Kinds: []river.EventKind{river.EventKindJobCompleted}})
	return client, finished, nil
}

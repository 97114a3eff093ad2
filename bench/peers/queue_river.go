package main

import (
	"context"
	"time"

	"github.com/riverqueue/river"
	"github.com/riverqueue/river/riverdriver/riverpgxv5"

	"github.com/execstore/mongostore/bench/peers/internal/jobs"
)

// river fetches only as many jobs as it has free workers, so its defaults (100 ms between fetches, one poll
// per second) would leave workers idle. These are the lowest values that river accepts.
const (
	riverFetchCooldown     = river.FetchCooldownMin
	riverFetchPollInterval = river.FetchPollIntervalMin
)

type riverQueue struct{ *riverEngine }

func openRiverQueue(ctx context.Context, uri string) (queue, error) {
	r, err := connectRiver(ctx, uri)
	return riverQueue{r}, err
}

// fill relies on river running jobs with the same scheduled time in the order of their IDs.
func (q riverQueue) close() { q.Close() }

func (q riverQueue) fill(ctx context.Context, backlog []sleepJob) error {
	params := make([]river.InsertManyParams, len(backlog))
	for i, job := range backlog {
		params[i].Args = job
	}
	_, err := q.inserter.InsertMany(ctx, params)
	return err
}

func (q riverQueue) work(ctx context.Context, handle func(sleepJob)) error {
	workers := river.NewWorkers()
	river.AddWorker(workers, river.WorkFunc(func(_ context.Context, job *river.Job[sleepJob]) error {
		handle(job.Args)
		return nil
	}))
	client, err := river.NewClient(riverpgxv5.New(q.pool), &river.Config{
		FetchCooldown:     riverFetchCooldown,
		FetchPollInterval: riverFetchPollInterval,
		Logger:            jobs.ErrorLogger,
		Queues:            map[string]river.QueueConfig{river.QueueDefault: {MaxWorkers: workersPerProcess}},
		Workers:           workers,
	})
	if err != nil {
		return err
	}
	// Cancelling the context of Start would be a hard stop.
	detached := context.WithoutCancel(ctx)
	if err := client.Start(detached); err != nil {
		return err
	}
	<-ctx.Done()
	stopping, cancel := context.WithTimeout(detached, time.Minute)
	defer cancel()
	return client.Stop(stopping)
}

func (q riverQueue) countUnfinished(ctx context.Context) (n int, err error) {
	err = q.pool.QueryRow(ctx, "SELECT count(*) FROM river_job WHERE state <> 'completed'").Scan(&n)
	return n, err
}

package main

import (
	"context"
	"time"

	"github.com/riverqueue/river"

	"github.com/execstore/mongostore/bench/peers/internal/jobs"
)

var _ jobs.Queue = (*riverEngine)(nil)

// Fill relies on river running jobs with the same scheduled time in the order of their IDs.
func (r *riverEngine) Fill(ctx context.Context, backlog []jobs.SleepJob) error {
	params := make([]river.InsertManyParams, len(backlog))
	for i, job := range backlog {
		params[i].Args = job
	}
	_, err := r.inserter.InsertMany(ctx, params)
	return err
}

func (r *riverEngine) Work(ctx context.Context, handle func(jobs.SleepJob)) error {
	workers := river.NewWorkers()
	river.AddWorker(workers, river.WorkFunc(func(_ context.Context, job *river.Job[jobs.SleepJob]) error {
		handle(job.Args)
		return nil
	}))
	client, err := r.newClient(workers)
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

func (r *riverEngine) CountUnfinished(ctx context.Context) (n int, err error) {
	err = r.pool.QueryRow(ctx, "SELECT count(*) FROM river_job WHERE state <> 'completed'").Scan(&n)
	return n, err
}

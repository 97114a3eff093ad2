package main

import (
	"context"
	"slices"
	"sync"

	"github.com/riverqueue/river"

	"github.com/execstore/mongostore/bench/peers/internal/jobs"
)

var _ jobs.Services = (*riverEngine)(nil)

func (r *riverEngine) OpenJobService(context.Context) (jobs.Service, error) {
	return jobs.Service{Submit: r.Enqueue, Fill: r.insertMany, StartWorker: r.startReportingWorker, CountUnfinished: r.CountUnfinished}, nil
}

func (r *riverEngine) OpenOutboxService(context.Context) (jobs.Service, error) {
	return jobs.Service{
		Submit:           r.insertInTransaction,
		SubmitWithNewKey: r.insertInTransaction, // river has no ordering keys
		StartWorker:      r.startReportingWorker,
		CountUnfinished:  r.CountUnfinished,
	}, nil
}

func (r *riverEngine) insertMany(ctx context.Context, n int) error {
	const batchSize = 5_000
	all := slices.Repeat([]river.InsertManyParams{{Args: riverJob{Payload: jobs.SamplePayload}}}, n)
	for batch := range slices.Chunk(all, batchSize) {
		if _, err := r.inserter.InsertMany(ctx, batch); err != nil {
			return err
		}
	}
	return nil
}

// startReportingWorker calls finished for river's completion events, because its handlers can be thousands of jobs
// ahead of the database.
func (r *riverEngine) startReportingWorker(ctx context.Context, started, finished func()) (stop func(), err error) {
	client, completions, err := r.newWorkerClient(fullSustainedPlan.backlog, started) // river drops events that do not fit
	if err != nil {
		return nil, err
	}
	if err := client.Start(ctx); err != nil {
		return nil, err
	}
	var reporting sync.WaitGroup
	reporting.Go(func() {
		for range completions { // stopping the client closes the channel
			finished()
		}
	})
	return func() { r.stop(client); reporting.Wait() }, nil
}

package main

import (
	"context"
	"time"
)

// queue is the interface of an engine in the scenarios with slow handlers.
type queue interface {
	// fill enqueues the jobs in order.
	fill(ctx context.Context, jobs []sleepJob) error
	// work runs workersPerProcess workers until ctx is done, and then stops gracefully.
	work(ctx context.Context, handle func(sleepJob)) error
	// countUnfinished returns the number of jobs that the database does not record as complete.
	countUnfinished(ctx context.Context) (int, error)
	close()
}

var queueOpeners = map[string]func(ctx context.Context, uri string) (queue, error){
	mongostoreName: openMongostoreQueue, "river": openRiverQueue,
}

// sleepJob is a job whose handler sleeps for the given duration.
type sleepJob struct {
	payload
	Index int           `json:"index"`
	Sleep time.Duration `json:"sleep"`
}

// Kind implements river.JobArgs.
func (sleepJob) Kind() string { return "sleep" }

func sleepJobs(durations []time.Duration) []sleepJob {
	jobs := make([]sleepJob, len(durations))
	for i, d := range durations {
		jobs[i] = sleepJob{samplePayload, i, d}
	}
	return jobs
}

package main

import (
	"context"
	"time"

	"github.com/execstore/mongostore/bench/peers/internal/jobs"
)

// queue is the interface of an engine in the scenarios with slow handlers.
type queue interface {
	// fill enqueues the jobs in order.
	fill(ctx context.Context, backlog []sleepJob) error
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
	jobs.Payload
	Index int           `json:"index"`
	Sleep time.Duration `json:"sleep"`
}

// Kind implements river.JobArgs.
func (sleepJob) Kind() string { return "sleep" }

func sleepJobs(durations []time.Duration) []sleepJob {
	backlog := make([]sleepJob, len(durations))
	for i, d := range durations {
		backlog[i] = sleepJob{jobs.SamplePayload, i, d}
	}
	return backlog
}

package main

import (
	"context"
	"time"
)

// queue is an engine as the scenarios with slow handlers use it.
type queue interface {
	// fill enqueues the jobs in order.
	fill(ctx context.Context, jobs []sleepJob) error
	// work runs workersPerProcess workers until ctx ends, and stops gracefully.
	work(ctx context.Context, handle func(sleepJob)) error
	// unfinished counts the jobs that the database does not record as complete.
	unfinished(ctx context.Context) (int, error)
	close()
}

var queueOpeners = map[string]func(ctx context.Context, uri string) (queue, error){
	ours: openOurQueue, "river": openRiverQueue,
}

// sleepJob tells its handler how long to sleep.
type sleepJob struct {
	payload
	Index int           `json:"index"`
	Sleep time.Duration `json:"sleep"`
}

// Kind is the name that river requires.
func (sleepJob) Kind() string { return "sleep" }

func sleepJobs(durations []time.Duration) []sleepJob {
	jobs := make([]sleepJob, len(durations))
	for i, d := range durations {
		jobs[i] = sleepJob{aPayload, i, d}
	}
	return jobs
}

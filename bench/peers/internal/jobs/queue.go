package jobs

import (
	"context"
	"time"
)

// Queue is the interface of an engine in the scenarios with slow handlers.
type Queue interface {
	// Fill enqueues the jobs in order.
	Fill(ctx context.Context, backlog []SleepJob) error
	// Work runs the engine's workers until ctx is done, and then stops gracefully.
	Work(ctx context.Context, handle func(SleepJob)) error
	// CountUnfinished returns the number of jobs that the database does not record as complete.
	CountUnfinished(ctx context.Context) (int, error)
	Close()
}

// SleepJob is a job whose handler sleeps for the given duration.
type SleepJob struct {
	Payload
	Index int           `json:"index"`
	Sleep time.Duration `json:"sleep"`
}

// Kind implements river.JobArgs.
func (SleepJob) Kind() string { return "sleep" }

// SleepJobs returns a job for each duration.
func SleepJobs(durations []time.Duration) []SleepJob {
	backlog := make([]SleepJob, len(durations))
	for i, d := range durations {
		backlog[i] = SleepJob{SamplePayload, i, d}
	}
	return backlog
}

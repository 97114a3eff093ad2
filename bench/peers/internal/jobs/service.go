package jobs

import (
	"context"
	"time"
)

// Services is the interface of an engine under sustained load.
type Services interface {
	// OpenJobService returns a service for the jobs of Engine.Enqueue.
	OpenJobService(ctx context.Context) (Service, error)
	// OpenOutboxService returns a service for the jobs of Engine.Publish.
	OpenOutboxService(ctx context.Context) (Service, error)
}

// Service stores and finishes one kind of job.
type Service struct {
	// Submit stores one job.
	Submit func(ctx context.Context) error
	// SubmitWithNewKey is like Submit, with a new ordering key if the engine has keys. Only an outbox service has it.
	SubmitWithNewKey func(ctx context.Context) error
	// SubmitInDriverTransaction is like Submit, with InDriverTransaction. Only mongostore's outbox service has it.
	SubmitInDriverTransaction func(ctx context.Context) (commitStart time.Time, err error)
	// Fill stores n jobs as quickly as possible. An outbox service need not have it.
	Fill func(ctx context.Context, n int) error
	// StartWorker starts a worker that calls started and then finished for each job. Neither may block.
	StartWorker func(ctx context.Context, started, finished func()) (stop func(), err error)
	// CountUnfinished returns the number of jobs that the database does not record as complete.
	CountUnfinished func(ctx context.Context) (int, error)
}

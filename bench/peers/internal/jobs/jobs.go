// Package jobs defines what every engine under comparison implements, and the jobs that it runs.
package jobs

import (
	"context"
	"log/slog"
	"os"
	"strings"

	"github.com/execstore/mongostore/bench/internal/harness"
)

// Engine runs mongostore or river on its own database, and is idle between calls. Methods that take a Meter do their
// setup and cleanup outside the measurement.
type Engine interface {
	// Enqueue stores one job.
	Enqueue(ctx context.Context) error
	// Drain runs all enqueued jobs to completion with a no-op handler.
	Drain(ctx context.Context, m Meter) error
	// RunChains runs five-step workflows in which each step is triggered by the previous step's write.
	RunChains(ctx context.Context, m Meter) error
	// Publish stores each job in a transaction of its own.
	Publish(ctx context.Context, m Meter) error
	// DrainPublished is like Drain, for the jobs that Publish stored.
	DrainPublished(ctx context.Context, m Meter) error
	// StartWorker starts processing jobs, and calls started at the beginning of each job.
	StartWorker(ctx context.Context, started func()) (stop func(), err error)
	Close()
}

// Settings selects an engine's configuration. The zero value selects its defaults.
type Settings struct {
	Workers int  // if not 0, the number of workers, in a comparison with equal workers
	IsTuned bool // the engine's own configuration for throughput
}

// Meter measures one workload.
type Meter interface {
	// Jobs returns the size of the workload.
	Jobs() int
	// Measure calls run and records its cost per job.
	Measure(ctx context.Context, run func() error) error
}

const (
	// StepsPerWorkflow is the length of every workflow.
	StepsPerWorkflow = 5
	// Concurrency is the number of concurrent callers, and the connection pool size of each peer.
	Concurrency = 32
)

// Payload is the body of a job.
type Payload struct {
	Order string `json:"order"`
	Cents int    `json:"cents"`
	Text  string `json:"text"`
}

// SamplePayload is the body of every job.
var SamplePayload = Payload{Order: "order-4711", Cents: 12900, Text: strings.Repeat("a parcel ", 12)}

// RunConcurrently calls op n times, with at most Concurrency calls in flight.
func RunConcurrently(ctx context.Context, n int, op func(context.Context) error) error {
	return RunWithCallers(ctx, Concurrency, n, op)
}

// RunWithCallers is like RunConcurrently, with the given number of callers.
func RunWithCallers(ctx context.Context, callers, n int, op func(context.Context) error) error {
	return harness.RunConcurrently(ctx, callers, n, func(ctx context.Context, _, _ int) error { return op(ctx) })
}

// ReceiveN waits for n values from signals, or until ctx is done.
func ReceiveN[T any](ctx context.Context, n int, signals <-chan T) error {
	for range n {
		select {
		case <-signals:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	return nil
}

// ErrorLogger keeps the engines from logging anything but errors.
var ErrorLogger = slog.New(slog.NewTextHandler(os.Stderr, &slog.HandlerOptions{Level: slog.LevelError}))

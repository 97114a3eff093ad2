package main

import (
	"context"
	"log/slog"
	"os"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"
)

const mongostoreName = "mongostore"

// peer is an engine under comparison and its database server.
type peer struct {
	name   string
	server server
}

var engineOpeners = map[string]func(ctx context.Context, uri string) (engine, error){mongostoreName: openMongostore, "river": openRiver, "DBOS": openDBOS}

// server is a database server that can report its cumulative resource usage.
type server interface {
	recreateDatabase(ctx context.Context, database string) (uri string, err error) // drops and recreates the database
	usage(ctx context.Context) (usage, error)
}

type usage struct {
	cpu      time.Duration
	logBytes int64 // bytes written to the journal or write-ahead log
}

// engine runs one peer on its own database, and is idle between calls. Methods that take a meter do their
// setup and cleanup outside the measurement.
type engine interface {
	// enqueue stores one job.
	enqueue(ctx context.Context) error
	// drain runs all enqueued jobs to completion with a no-op handler.
	drain(ctx context.Context, m *meter) error
	// runChains runs five-step workflows in which each step is triggered by the previous step's write.
	runChains(ctx context.Context, m *meter) error
	// runSteps runs workflows as functions that persist each of their five steps.
	runSteps(ctx context.Context, m *meter) error
	// startWorker starts processing jobs, and calls started at the beginning of each job.
	startWorker(ctx context.Context, started func()) (*worker, error)
	close()
}

type worker struct {
	submit func(context.Context) error // submits a job from the worker's own process
	stop   func()
}

const (
	stepsPerWorkflow = 5
	// concurrency is the number of concurrent callers, and the connection pool size of each peer.
	concurrency = 32
)

// payload is the body of every job.
type payload struct {
	Order string `json:"order"`
	Cents int    `json:"cents"`
	Text  string `json:"text"`
}

var samplePayload = payload{Order: "order-4711", Cents: 12900, Text: strings.Repeat("a parcel ", 12)}

// runConcurrently calls op n times, with at most concurrency calls in flight.
func runConcurrently(ctx context.Context, n int, op func(context.Context) error) error {
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(concurrency)
	for range n {
		group.Go(func() error { return op(ctx) })
	}
	return group.Wait()
}

// receiveN waits for n values from signals, or until ctx is done.
func receiveN[T any](ctx context.Context, n int, signals <-chan T) error {
	for range n {
		select {
		case <-signals:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	return nil
}

// errorLogger keeps the engines from logging anything but errors.
var errorLogger = slog.New(slog.NewTextHandler(os.Stderr, &slog.HandlerOptions{Level: slog.LevelError}))

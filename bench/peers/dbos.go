package main

import (
	"context"
	"log/slog"
	"time"

	"github.com/dbos-inc/dbos-transact-golang/dbos"
	"github.com/jackc/pgx/v5/pgxpool"
)

// dbosEngine runs DBOS for Go with default settings, except that its queue is polled as often as river's.
type dbosEngine struct {
	uri     string
	pool    *pgxpool.Pool // for counting unfinished workflows
	client  dbos.Client
	started func() // called at the start of each job
}

const dbosQueue = "jobs"

// discardLogger silences DBOS, which logs its own shutdown as an error.
var discardLogger = slog.New(slog.DiscardHandler)

func openDBOS(ctx context.Context, uri string) (engine, error) {
	pool, err := pgxpool.New(ctx, uri)
	if err != nil {
		return nil, err
	}
	d := &dbosEngine{uri: uri, pool: pool}
	if err := dbos.Migrate(ctx, uri, dbos.WithMigrateLogger(discardLogger)); err != nil {
		return nil, err
	}
	if d.client, err = dbos.NewClient(ctx, dbos.ClientConfig{DatabaseURL: uri, AppName: appName, Logger: discardLogger}); err != nil {
		return nil, err
	}
	_, err = dbos.RegisterQueue(d.client, dbosQueue, dbos.WithQueueBasePollingInterval(20*time.Millisecond))
	return d, err
}

func (d *dbosEngine) close() {
	_ = dbos.Shutdown(d.client, time.Second)
	d.pool.Close()
}

const appName = "peers"

// newRuntime returns a DBOS context that is ready for Launch. Each job calls started.
func (d *dbosEngine) newRuntime(ctx context.Context, started func()) (dbos.Context, error) {
	running, err := dbos.NewContext(ctx, dbos.Config{DatabaseURL: d.uri, AppName: appName, ApplicationVersion: "1", Logger: discardLogger})
	if err != nil {
		return nil, err
	}
	d.started = started
	dbos.RegisterWorkflow(running, d.job, dbos.WithWorkflowName("job"))
	dbos.RegisterWorkflow(running, fiveStepWorkflow)
	return running, nil
}

func stopDBOS(running dbos.Context) {
	_ = dbos.Shutdown(running, 10*time.Second) // all workflows have finished, or the run has already failed
}

func (d *dbosEngine) job(dbos.Context, payload) (int, error) {
	d.started()
	return 0, nil
}

func fiveStepWorkflow(ctx dbos.Context, input payload) (done int, err error) {
	for range stepsPerWorkflow {
		if _, err := dbos.RunAsStep(ctx, func(context.Context) (payload, error) { return input, nil }); err != nil {
			return done, err
		}
		done++
	}
	return done, nil
}

func (d *dbosEngine) enqueue(ctx context.Context) error {
	_, err := dbos.Enqueue[int](d.client, dbosQueue, "job", samplePayload)
	return err
}

func (d *dbosEngine) drain(ctx context.Context, m *meter) error {
	begun := make(chan struct{}, m.jobs)
	running, err := d.newRuntime(ctx, func() { begun <- struct{}{} })
	if err != nil {
		return err
	}
	defer stopDBOS(running)
	return m.measure(ctx, func() error {
		if err := dbos.Launch(running); err != nil {
			return err
		}
		if err := receiveN(ctx, m.jobs, begun); err != nil {
			return err
		}
		return d.waitUntilFinished(ctx)
	})
}

// waitUntilFinished polls until the database records every workflow as successful.
func (d *dbosEngine) waitUntilFinished(ctx context.Context) error {
	for left := 1; left > 0; {
		err := d.pool.QueryRow(ctx, "SELECT count(*) FROM dbos.workflow_status WHERE status <> 'SUCCESS'").Scan(&left)
		if err != nil {
			return err
		}
	}
	return nil
}

// runChains is the same as runSteps, because DBOS stores a step's result before it starts the next step.
func (d *dbosEngine) runChains(ctx context.Context, m *meter) error { return d.runSteps(ctx, m) }

func (d *dbosEngine) runSteps(ctx context.Context, m *meter) error {
	running, err := d.newRuntime(ctx, func() {})
	if err != nil {
		return err
	}
	defer stopDBOS(running)
	if err := dbos.Launch(running); err != nil {
		return err
	}
	one := func(context.Context) error {
		handle, err := dbos.RunWorkflow(running, fiveStepWorkflow, samplePayload)
		if err != nil {
			return err
		}
		_, err = handle.GetResult()
		return err
	}
	return m.measure(ctx, func() error { return runConcurrently(ctx, m.jobs, one) })
}

// startWorker starts local workflows with a direct call, as DBOS programs do. Other processes use the queue.
func (d *dbosEngine) startWorker(ctx context.Context, started func()) (*worker, error) {
	running, err := d.newRuntime(ctx, started)
	if err != nil {
		return nil, err
	}
	begin := func(context.Context) error {
		_, err := dbos.RunWorkflow(running, d.job, samplePayload)
		return err
	}
	return &worker{submit: begin, stop: func() { stopDBOS(running) }}, dbos.Launch(running)
}

package main

import (
	"context"
	"log/slog"
	"time"

	"github.com/dbos-inc/dbos-transact-golang/dbos"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/execstore/mongostore/bench/peers/internal/jobs"
)

const dbosPollInterval = 20 * time.Millisecond

// dbosEngine runs DBOS for Go with default settings, except that its queue is polled as often as tuned river's.
type dbosEngine struct {
	uri     string
	pool    *pgxpool.Pool // for counting unfinished workflows
	client  dbos.Client
	started func() // called at the start of each job

	notifyInterval time.Duration // at which a runtime notifies other processes of its events; 0 is the default
}

const dbosQueue = "jobs"

// discardLogger silences DBOS, which logs its own shutdown as an error.
var discardLogger = slog.New(slog.DiscardHandler)

func openDBOS(ctx context.Context, uri string, settings jobs.Settings) (jobs.Engine, error) {
	pool, err := pgxpool.New(ctx, uri)
	if err != nil {
		return nil, err
	}
	d := &dbosEngine{uri: uri, pool: pool}
	if err := migrateDBOS(ctx, uri); err != nil {
		return nil, err
	}
	if d.client, err = dbos.NewClient(ctx, dbos.ClientConfig{DatabaseURL: uri, AppName: appName, Logger: discardLogger}); err != nil {
		return nil, err
	}
	if settings.IsTuned { // the rows with a limit register their own
		_, err = dbos.RegisterQueue(d.client, dbosQueue, dbos.WithQueueBasePollingInterval(dbosPollInterval))
	}
	return d, err
}

// migrateDBOS saves time by not waiting for a standby after each of DBOS's many migrations. Other connections still wait.
func migrateDBOS(ctx context.Context, uri string) error {
	return dbos.Migrate(ctx, uri+"&synchronous_commit=local", dbos.WithMigrateLogger(discardLogger))
}

func (d *dbosEngine) Close() {
	_ = dbos.Shutdown(d.client, time.Second)
	d.pool.Close()
}

const (
	appName      = "peers"
	fiveStepName = "ship"
)

// newRuntime returns a DBOS context that is ready for Launch. Each job calls started.
func (d *dbosEngine) newRuntime(ctx context.Context, started func()) (dbos.Context, error) {
	running, err := dbos.NewContext(ctx, dbos.Config{
		DatabaseURL: d.uri, AppName: appName, ApplicationVersion: "1", Logger: discardLogger,
		NotificationCoalesceInterval: d.notifyInterval,
	})
	if err != nil {
		return nil, err
	}
	d.started = started
	dbos.RegisterWorkflow(running, d.job, dbos.WithWorkflowName("job"))
	dbos.RegisterWorkflow(running, fiveStepWorkflow, dbos.WithWorkflowName(fiveStepName))
	dbos.RegisterWorkflow(running, sleepingWorkflow)
	dbos.RegisterWorkflow(running, parentWorkflow)
	dbos.RegisterWorkflow(running, childWorkflow)
	dbos.RegisterWorkflow(running, timedWorkflow, dbos.WithWorkflowName(timedName))
	dbos.RegisterWorkflow(running, answeringWorkflow, dbos.WithWorkflowName(answeringName))
	return running, nil
}

func stopDBOS(running dbos.Context) {
	_ = dbos.Shutdown(running, 10*time.Second) // all workflows have finished, or the run has already failed
}

func (d *dbosEngine) job(dbos.Context, jobs.Payload) (int, error) {
	d.started()
	return 0, nil
}

func fiveStepWorkflow(ctx dbos.Context, input jobs.Payload) (done int, err error) {
	for range jobs.StepsPerWorkflow {
		if _, err := dbos.RunAsStep(ctx, func(context.Context) (jobs.Payload, error) { return input, nil }); err != nil {
			return done, err
		}
		done++
	}
	return done, nil
}

func runFiveSteps(running dbos.Context) (int, error) {
	return runAndWait(running, fiveStepWorkflow, jobs.SamplePayload)
}

// runAndWait starts a child if ctx belongs to a workflow.
func runAndWait[P any](ctx dbos.Context, workflow dbos.Workflow[P, int], input P) (int, error) {
	handle, err := dbos.RunWorkflow(ctx, workflow, input)
	if err != nil {
		return 0, err
	}
	return handle.GetResult()
}

func (d *dbosEngine) Enqueue(ctx context.Context) error {
	_, err := dbos.Enqueue[int](d.client, dbosQueue, "job", jobs.SamplePayload)
	return err
}

func (d *dbosEngine) Drain(ctx context.Context, m jobs.Meter) error {
	begun := make(chan struct{}, m.Jobs())
	running, err := d.newRuntime(ctx, func() { begun <- struct{}{} })
	if err != nil {
		return err
	}
	defer stopDBOS(running)
	return m.Measure(ctx, func() error {
		if err := dbos.Launch(running); err != nil {
			return err
		}
		if err := jobs.ReceiveN(ctx, m.Jobs(), begun); err != nil {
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

// RunChains measures nothing, because DBOS links the steps of a workflow without its queue.
func (d *dbosEngine) RunChains(context.Context, jobs.Meter) error { return nil }

func (d *dbosEngine) RunSteps(ctx context.Context, m jobs.Meter) error {
	running, err := d.newRuntime(ctx, func() {})
	if err != nil {
		return err
	}
	defer stopDBOS(running)
	if err := dbos.Launch(running); err != nil {
		return err
	}
	one := func(context.Context) error {
		_, err := runFiveSteps(running)
		return err
	}
	return m.Measure(ctx, func() error { return jobs.RunConcurrently(ctx, m.Jobs(), one) })
}

// Publish and DrainPublished measure nothing, because the outbox is compared only with river.
func (d *dbosEngine) Publish(context.Context, jobs.Meter) error        { return nil }
func (d *dbosEngine) DrainPublished(context.Context, jobs.Meter) error { return nil }

// StartWorker starts local workflows with a direct call, as DBOS programs do. Other processes use the queue.
func (d *dbosEngine) StartWorker(ctx context.Context, started func()) (*jobs.Worker, error) {
	running, err := d.newRuntime(ctx, started)
	if err != nil {
		return nil, err
	}
	begin := func(context.Context) error {
		_, err := dbos.RunWorkflow(running, d.job, jobs.SamplePayload)
		return err
	}
	return &jobs.Worker{Submit: begin, Stop: func() { stopDBOS(running) }}, dbos.Launch(running)
}

package main

import (
	"context"
	"log/slog"
	"time"

	"github.com/dbos-inc/dbos-transact-golang/dbos"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/execstore/mongostore/bench/peers/internal/jobs"
)

// dbosEngine is a client of DBOS for Go.
type dbosEngine struct {
	pool   *pgxpool.Pool // for queries that verify the work
	client dbos.Client
}

const dbosQueue = "jobs"

// discardLogger silences DBOS, which logs its own shutdown as an error.
var discardLogger = slog.New(slog.DiscardHandler)

func openDBOS(ctx context.Context, uri string) (*dbosEngine, error) {
	pool, err := pgxpool.New(ctx, uri)
	if err != nil {
		return nil, err
	}
	if err := migrateDBOS(ctx, uri); err != nil {
		return nil, err
	}
	client, err := dbos.NewClient(ctx, dbos.ClientConfig{DatabaseURL: uri, AppName: appName, Logger: discardLogger})
	return &dbosEngine{pool, client}, err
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

// newDBOSRuntime returns a DBOS context that is ready for Launch. notifyInterval is as dbosPolls.notify.
func newDBOSRuntime(ctx context.Context, uri string, notifyInterval time.Duration) (dbos.Context, error) {
	running, err := dbos.NewContext(ctx, dbos.Config{
		DatabaseURL: uri, AppName: appName, ApplicationVersion: "1", Logger: discardLogger,
		NotificationCoalesceInterval: notifyInterval,
	})
	if err != nil {
		return nil, err
	}
	dbos.RegisterWorkflow(running, fiveStepWorkflow, dbos.WithWorkflowName(fiveStepName))
	dbos.RegisterWorkflow(running, parentWorkflow)
	dbos.RegisterWorkflow(running, childWorkflow)
	dbos.RegisterWorkflow(running, timedWorkflow, dbos.WithWorkflowName(timedName))
	dbos.RegisterWorkflow(running, answeringWorkflow, dbos.WithWorkflowName(answeringName))
	return running, nil
}

func stopDBOS(running dbos.Context) {
	_ = dbos.Shutdown(running, 10*time.Second) // all workflows have finished, or the run has already failed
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

// runAndWait starts a child if ctx belongs to a workflow.
func runAndWait[P any](ctx dbos.Context, workflow dbos.Workflow[P, int], input P) (int, error) {
	handle, err := dbos.RunWorkflow(ctx, workflow, input)
	if err != nil {
		return 0, err
	}
	return handle.GetResult()
}

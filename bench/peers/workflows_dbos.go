package main

import (
	"context"
	"time"

	"github.com/dbos-inc/dbos-transact-golang/dbos"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/execstore/mongostore/bench/peers/internal/jobs"
)

// dbosWorkflows runs DBOS for Go with default settings and without a queue.
type dbosWorkflows struct {
	uri     string
	running dbos.Context
}

// withDBOSWorkflows calls use with a running engine on a fresh database.
func withDBOSWorkflows(ctx context.Context, p peer, use func(jobs.LocalWorkflows) error) error {
	uri, err := p.recreateDatabase(ctx, "flow")
	if err != nil {
		return err
	}
	if err := migrateDBOS(ctx, uri); err != nil {
		return err
	}
	return withRunningDBOS(ctx, uri, 0, use)
}

func withRunningDBOS(ctx context.Context, uri string, notifyInterval time.Duration, use func(jobs.LocalWorkflows) error) error {
	running, err := newDBOSRuntime(ctx, uri, notifyInterval)
	if err != nil {
		return err
	}
	d := &dbosWorkflows{uri, running}
	defer d.Stop()
	if err := dbos.Launch(running); err != nil {
		return err
	}
	return use(d)
}

func (d *dbosWorkflows) RunWorkflow(context.Context) (int, error) {
	return runAndWait(d.running, fiveStepWorkflow, jobs.SamplePayload)
}

func (d *dbosWorkflows) CountStored(ctx context.Context) (workflows, checkpoints int64, err error) {
	pool, err := pgxpool.New(ctx, d.uri)
	if err != nil {
		return 0, 0, err
	}
	defer pool.Close()
	return countStoredDBOS(ctx, pool)
}

func countStoredDBOS(ctx context.Context, pool *pgxpool.Pool) (workflows, checkpoints int64, err error) {
	err = pool.QueryRow(ctx, `SELECT
		(SELECT count(*) FROM dbos.workflow_status WHERE status = 'SUCCESS'),
		(SELECT count(*) FROM dbos.operation_outputs WHERE output IS NOT NULL)`).Scan(&workflows, &checkpoints)
	return workflows, checkpoints, err
}

func (d *dbosWorkflows) Stop() { stopDBOS(d.running) }

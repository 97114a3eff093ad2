package main

import (
	"context"

	"github.com/dbos-inc/dbos-transact-golang/dbos"
	"github.com/jackc/pgx/v5/pgxpool"
)

// dbosWorkflows runs DBOS for Go with default settings and without a queue.
type dbosWorkflows struct {
	uri     string
	running dbos.Context
}

func startDBOSWorkflows(ctx context.Context, uri string) (workflowEngine, error) {
	if err := dbos.Migrate(ctx, uri, dbos.WithMigrateLogger(discardLogger)); err != nil {
		return nil, err
	}
	running, err := (&dbosEngine{uri: uri}).newRuntime(ctx, func() {})
	if err != nil {
		return nil, err
	}
	return &dbosWorkflows{uri, running}, dbos.Launch(running)
}

func (d *dbosWorkflows) runWorkflow(context.Context) (int, error) { return runFiveSteps(d.running) }

func (d *dbosWorkflows) countStored(ctx context.Context) (workflows, checkpoints int64, err error) {
	pool, err := pgxpool.New(ctx, d.uri)
	if err != nil {
		return 0, 0, err
	}
	defer pool.Close()
	err = pool.QueryRow(ctx, `SELECT
		(SELECT count(*) FROM dbos.workflow_status WHERE status = 'SUCCESS'),
		(SELECT count(*) FROM dbos.operation_outputs WHERE output IS NOT NULL)`).Scan(&workflows, &checkpoints)
	return workflows, checkpoints, err
}

func (d *dbosWorkflows) stop() { stopDBOS(d.running) }

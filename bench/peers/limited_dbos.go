package main

import (
	"context"
	"time"

	"github.com/dbos-inc/dbos-transact-golang/dbos"

	"github.com/execstore/mongostore/bench/peers/internal/jobs"
)

// fastestPollInterval replaces DBOS's default of a second. There is no batch size to raise: each poll fills all free slots.
const fastestPollInterval = 2 * time.Millisecond

// limitedDBOS is a DBOS queue with a global concurrency limit.
type limitedDBOS struct {
	*dbosEngine
	running dbos.Context
}

func openLimitedDBOS(ctx context.Context, uri string, step jobs.Step, poll time.Duration) (*limitedDBOS, error) {
	engine, err := openDBOS(ctx, uri, jobs.Settings{})
	if err != nil {
		return nil, err
	}
	d := &limitedDBOS{dbosEngine: engine.(*dbosEngine)}
	if d.running, err = d.newRuntime(ctx, func() {}); err != nil {
		return nil, err
	}
	dbos.RegisterWorkflow(d.running, func(c dbos.Context, _ jobs.Payload) (int, error) {
		_, err := dbos.RunAsStep(c, step)
		return 1, err
	}, dbos.WithWorkflowName("limited"))
	_, err = dbos.RegisterQueue(d.client, dbosQueue,
		dbos.WithGlobalConcurrency(jobs.LimitedConcurrency), dbos.WithQueueBasePollingInterval(poll))
	return d, err
}

func (d *limitedDBOS) EnqueueLimited(context.Context) error {
	_, err := dbos.Enqueue[int](d.client, dbosQueue, "limited", jobs.SamplePayload)
	return err
}

func (d *limitedDBOS) Launch(context.Context) error { return dbos.Launch(d.running) }

func (d *limitedDBOS) CountSucceeded(ctx context.Context) (n int64, err error) {
	err = d.pool.QueryRow(ctx, "SELECT count(*) FROM dbos.workflow_status WHERE status = 'SUCCESS'").Scan(&n)
	return n, err
}

func (d *limitedDBOS) CountStored(ctx context.Context) (workflows, checkpoints int64, err error) {
	return countStoredDBOS(ctx, d.pool)
}

func (d *limitedDBOS) close() {
	stopDBOS(d.running)
	d.Close()
}

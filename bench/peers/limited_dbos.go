package main

import (
	"context"
	"time"

	"github.com/dbos-inc/dbos-transact-golang/dbos"

	"github.com/execstore/mongostore/bench/peers/internal/jobs"
)

// fastestPollInterval replaces DBOS's default of a second. Under a limit, it was faster than 1, 5, 10 or 20 ms. There is no batch size
// to raise: each poll fills all free slots.
const fastestPollInterval = 2 * time.Millisecond

// limitedDBOS is a DBOS queue with a global concurrency limit. It runs in one process, so its dequeuing transactions never contend.
type limitedDBOS struct {
	*dbosEngine
	running dbos.Context
}

func openLimitedDBOS(ctx context.Context, uri string, step jobs.Step) (*limitedDBOS, error) {
	engine, err := openDBOS(ctx, uri)
	if err != nil {
		return nil, err
	}
	d := &limitedDBOS{dbosEngine: engine}
	if d.running, err = newDBOSRuntime(ctx, uri, 0); err != nil {
		return nil, err
	}
	dbos.RegisterWorkflow(d.running, func(c dbos.Context, _ jobs.Payload) (int, error) {
		_, err := dbos.RunAsStep(c, step)
		return 1, err
	}, dbos.WithWorkflowName("limited"))
	_, err = dbos.RegisterQueue(d.client, dbosQueue,
		dbos.WithGlobalConcurrency(jobs.LimitedConcurrency), dbos.WithQueueBasePollingInterval(fastestPollInterval))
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

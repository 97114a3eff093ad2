package main

import (
	"context"
	"time"

	"github.com/dbos-inc/dbos-transact-golang/dbos"

	"github.com/execstore/mongostore/bench/peers/internal/jobs"
)

// dbosPolls are the intervals at which DBOS polls its queue and the result of each workflow. Both default to a second.
type dbosPolls struct{ queue, result time.Duration }

// dbosQueueClient enqueues workflows for another process, and polls for their results.
type dbosQueueClient struct {
	*dbosEngine
	polls dbosPolls
}

// withDBOSQueue calls use with a client whose workflows a flow worker executes, on a fresh database.
func withDBOSQueue(ctx context.Context, p peer, polls dbosPolls, m *meter, use func(jobs.Workflows) error) error {
	uri, err := p.recreateDatabase(ctx, "flow")
	if err != nil {
		return err
	}
	engine, err := openDBOS(ctx, uri, jobs.Settings{})
	if err != nil {
		return err
	}
	d := dbosQueueClient{engine.(*dbosEngine), polls}
	defer d.Stop()
	if _, err := dbos.RegisterQueue(d.client, dbosQueue, dbos.WithQueueBasePollingInterval(polls.queue)); err != nil {
		return err
	}
	return withFlowWorkers(ctx, 1, p.name, uri, m, func() error { return use(d) })
}

func (d dbosQueueClient) RunWorkflow(context.Context) (int, error) {
	handle, err := dbos.Enqueue[int](d.client, dbosQueue, fiveStepName, jobs.SamplePayload)
	if err != nil {
		return 0, err
	}
	return handle.GetResult(dbos.WithHandlePollingInterval(d.polls.result))
}

func (d dbosQueueClient) CountStored(ctx context.Context) (workflows, checkpoints int64, err error) {
	return countStoredDBOS(ctx, d.pool)
}

func (d dbosQueueClient) Stop() { d.Close() }

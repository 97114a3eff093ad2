package main

import (
	"context"
	"time"

	"github.com/dbos-inc/dbos-transact-golang/dbos"

	"github.com/execstore/mongostore/bench/peers/internal/jobs"
)

// dbosPolls are the intervals of DBOS's background work.
type dbosPolls struct {
	queue, result time.Duration // between polls of the queue and of a workflow's result; both default to a second
	notify        time.Duration // between the worker's notifications of events; 0 selects the default, 10 ms
}

// Of nine pairs of intervals from 1 to 100 ms, sparsePolls was the fastest with 32 callers, and frequentPolls with one.
var (
	sparsePolls   = dbosPolls{queue: 50 * time.Millisecond, result: 20 * time.Millisecond}
	frequentPolls = dbosPolls{queue: fastestPollInterval, result: fastestPollInterval}
	// A request waits for no poll, but its reply waits for a notification. DBOS allows no interval below 1 ms.
	requestPolls = dbosPolls{queue: sparsePolls.queue, result: sparsePolls.result, notify: time.Millisecond}
)

// dbosQueueClient enqueues workflows for another process, and polls for their results.
type dbosQueueClient struct {
	*dbosEngine
	polls dbosPolls
}

// withDBOSQueue calls use with a client whose workflows a flow worker executes, on a fresh database.
func withDBOSQueue(ctx context.Context, p peer, polls dbosPolls, m *meter, use func(jobs.RemoteWorkflows) error) error {
	uri, err := p.recreateDatabase(ctx, "flow")
	if err != nil {
		return err
	}
	engine, err := openDBOS(ctx, uri)
	if err != nil {
		return err
	}
	d := dbosQueueClient{engine, polls}
	defer d.Stop()
	if _, err := dbos.RegisterQueue(d.client, dbosQueue, dbos.WithQueueBasePollingInterval(polls.queue)); err != nil {
		return err
	}
	return withFlowWorker(ctx, p.name, uri, m, func() error { return use(d) }, envNotifyInterval+"="+polls.notify.String())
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

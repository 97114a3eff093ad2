package main

import (
	"context"
	"fmt"
	"strconv"
	"time"

	"github.com/dbos-inc/dbos-transact-golang/dbos"

	"github.com/execstore/mongostore/bench/peers/internal/jobs"
)

const (
	timedName     = "timed"
	answeringName = "answer"
	dbosTopic     = "message"
)

func timedWorkflow(ctx dbos.Context, _ jobs.Payload) (time.Time, error) {
	if _, err := dbos.Recv[jobs.Payload](ctx, dbosTopic, rowTimeout); err != nil {
		return time.Time{}, err
	}
	return dbos.RunAsStep(ctx, jobs.ReadClock)
}

func (d dbosQueueClient) StartTimed(ctx context.Context) (jobs.TimedRun, error) {
	handle, err := dbos.Enqueue[time.Time](d.client, dbosQueue, timedName, jobs.SamplePayload)
	if err != nil {
		return jobs.TimedRun{}, err
	}
	id := handle.GetWorkflowID()
	return jobs.TimedRun{
		Signal: func(context.Context) error { return dbos.Send(d.client, id, jobs.SamplePayload, dbosTopic) },
		StepStart: func(context.Context) (time.Time, error) {
			return handle.GetResult(dbos.WithHandlePollingInterval(d.polls.result))
		},
	}, d.waitUntilReceiving(ctx, id)
}

// answeringWorkflow publishes each reply as an event whose key is the request.
func answeringWorkflow(ctx dbos.Context, _ jobs.Payload) (int, error) {
	for {
		n, err := dbos.Recv[int](ctx, dbosTopic, rowTimeout)
		if err == nil {
			err = dbos.SetEvent(ctx, strconv.Itoa(n), 2*n)
		}
		if err != nil {
			return 0, err
		}
	}
}

func (d dbosQueueClient) StartAnswering(ctx context.Context) (ask jobs.Call, err error) {
	handle, err := dbos.Enqueue[int](d.client, dbosQueue, answeringName, jobs.SamplePayload)
	if err != nil {
		return nil, err
	}
	id := handle.GetWorkflowID()
	sent := 0
	return func(context.Context) error {
		sent++
		if err := dbos.Send(d.client, id, sent, dbosTopic); err != nil {
			return err
		}
		reply, err := dbos.GetEvent[int](d.client, id, strconv.Itoa(sent), time.Minute)
		if err == nil && reply != 2*sent {
			err = fmt.Errorf("a workflow replied %d, want %d", reply, 2*sent)
		}
		return err
	}, d.waitUntilReceiving(ctx, id)
}

// waitUntilReceiving polls for the checkpoint of Recv's deadline, which is the last write before Recv waits.
func (d dbosQueueClient) waitUntilReceiving(ctx context.Context, id string) error {
	const query = "SELECT EXISTS (SELECT FROM dbos.operation_outputs WHERE workflow_uuid = $1 AND function_name = 'DBOS.sleep')"
	for {
		var isReceiving bool
		if err := d.pool.QueryRow(ctx, query, id).Scan(&isReceiving); err != nil || isReceiving {
			return err
		}
		time.Sleep(5 * time.Millisecond)
	}
}

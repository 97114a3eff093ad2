package main

import (
	"context"
	"errors"
	"time"

	"github.com/execstore/mongostore/bench/peers/internal/jobs"
)

// envChildOutbox makes a child process handle the outbox's events instead of jobs.
const envChildOutbox = "MONGOSTORE_PEERS_OUTBOX"

// outboxLatency measures the time from the start of a transaction until a child process handles its event.
func outboxLatency(ctx context.Context, p openPeer, m *meter) error {
	service, err := p.engine.(jobs.Services).OpenOutboxService(ctx)
	if err != nil {
		return err
	}
	child, err := startChild(ctx, p, envChildOutbox+"=1")
	if err != nil {
		return err
	}
	err = m.measureLatency(ctx, idlePause, service.SubmitWithNewKey, child.readStartTime)
	if err == nil {
		err = waitUntilHandled(ctx, service)
	}
	return errors.Join(err, child.stop())
}

// waitUntilHandled polls until the database records every event as handled.
func waitUntilHandled(ctx context.Context, service jobs.Service) error {
	for {
		n, err := service.CountUnfinished(ctx)
		if err != nil || n == 0 {
			return err
		}
		time.Sleep(10 * time.Millisecond)
	}
}

func startOutboxWorker(ctx context.Context, engine jobs.Engine, started func()) (*jobs.Worker, error) {
	service, err := engine.(jobs.Services).OpenOutboxService(ctx)
	if err != nil {
		return nil, err
	}
	stop, err := service.StartWorker(ctx, started, func() {})
	return &jobs.Worker{Submit: service.Submit, Stop: stop}, err
}

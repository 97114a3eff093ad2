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
	return withOutboxChild(ctx, p, func(service jobs.Service, handled endFunc) error {
		return m.measureLatency(ctx, idlePause, service.SubmitWithNewKey, handled)
	})
}

// publishDelay measures the time from the commit of a driver's transaction until a child process handles its event.
func publishDelay(ctx context.Context, p openPeer, m *meter) error {
	return withOutboxChild(ctx, p, func(service jobs.Service, handled endFunc) error {
		return m.measureDelay(ctx, idlePause, func(ctx context.Context) (time.Duration, error) {
			commitStart, err := service.SubmitInDriverTransaction(ctx)
			if err != nil {
				return 0, err
			}
			at, err := handled()
			return at.Sub(commitStart), err
		})
	})
}

// withOutboxChild calls use while a child process handles the events of the service.
func withOutboxChild(ctx context.Context, p openPeer, use func(service jobs.Service, handled endFunc) error) error {
	service, err := p.engine.(jobs.Services).OpenOutboxService(ctx)
	if err != nil {
		return err
	}
	child, err := startChild(ctx, p, envChildOutbox+"=1")
	if err != nil {
		return err
	}
	err = use(service, child.readStartTime)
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

func startOutboxWorker(ctx context.Context, engine jobs.Engine, started func()) (func(), error) {
	service, err := engine.(jobs.Services).OpenOutboxService(ctx)
	if err != nil {
		return nil, err
	}
	return service.StartWorker(ctx, started, func() {})
}

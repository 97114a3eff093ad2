package main

import (
	"context"
	"log/slog"
	"time"

	"github.com/execstore/mongostore"
)

const (
	concurrency   = 8                      // executions that a worker process handles concurrently
	leaseDuration = 2 * time.Second        // a killed worker's executions are taken over after this time
	pollInterval  = 100 * time.Millisecond // maximum delay before a worker sees another worker's commit
	stopTimeout   = 5 * time.Second
)

// newRelay returns the relay that creates children, delivers events and fires timers. Any worker can claim
// any execution. The lease excludes the other workers, and if its holder is killed, they take over when it
// expires. An entry may then be redelivered, and is deduplicated by its ID.
//
// Failed deliveries are retried without limit, because none may be lost. An order's timeout fires even
// while its charge is backing off; the void event is then delivered after the charge.
func newRelay(e *Engine, ledger *Ledger, log *slog.Logger) (*mongostore.Relay, error) {
	return e.Store.NewRelay(newHandlers(e, ledger), mongostore.RelayConfig{
		Workers: concurrency, LeaseFor: leaseDuration, PollEvery: pollInterval, StopTimeout: stopTimeout, MaxAttempts: -1,
		TimersPassBackoff: true, Backoff: func(int) time.Duration { return pollInterval },
		Observe: func(ev mongostore.RelayEvent) {
			switch ev.What {
			case "retried":
				e.Stats.Failures.Add(1)
				log.Warn("delivery failed and will be retried", "entry", ev.ID, "error", ev.Err)
			case "lease_lost":
				e.Stats.LostLeases.Add(1)
			}
		},
	})
}

func newHandlers(e *Engine, ledger *Ledger) mongostore.Handlers {
	d := &dispatcher{engine: e, ledger: ledger}
	return mongostore.Handlers{Outbox: d.handleEvent, Spawn: d.handleSpawn, Timer: d.handleTimer}
}

// dispatcher implements the relay's handlers.
type dispatcher struct {
	engine *Engine
	ledger *Ledger
}

func (d *dispatcher) handleSpawn(ctx context.Context, s mongostore.SpawnEntry) error {
	first, err := d.engine.CreateChild(ctx, s)
	return d.recordResult(first, err)
}

func (d *dispatcher) handleEvent(ctx context.Context, e mongostore.OutboxEntry) error {
	ev, err := decodeEvent(e)
	if err != nil {
		return mongostore.Permanent(err)
	}
	var first bool
	if e.TargetID == "" {
		first, err = d.ledger.Record(ctx, e.EntryID(), ev)
	} else {
		first, err = d.engine.Deliver(ctx, e.TargetID, e.EntryID(), ev)
	}
	return d.recordResult(first, err)
}

// handleTimer delivers a timeout event to the timer's own execution, so one commit both handles and acknowledges
// the timer. That commit fails if the worker has lost its lease.
func (d *dispatcher) handleTimer(ctx context.Context, t mongostore.Timer) error {
	first, err := d.engine.Deliver(ctx, t.ExecutionID, t.EntryID(), Event{Name: timeoutEvent(t.Path)}, t)
	return d.recordResult(first, err)
}

func (d *dispatcher) recordResult(first bool, err error) error {
	if err == nil {
		d.engine.Stats.countDelivery(first)
	}
	return err
}

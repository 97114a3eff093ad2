package main

import (
	"context"
	"errors"
	"fmt"
	"hash/fnv"
	"os"
	"sync/atomic"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/outbox"
)

const (
	slowLease   = 2 * time.Second
	slowWorkers = 3
	slowPoll    = 100 * time.Millisecond
)

// receiver is a slow and unreliable handler. It logs each call to a journal file shared by all peers, which
// orders the calls without a clock. Each line is "PEER KIND KEY NUMBER".
type receiver struct {
	name    string
	journal *os.File
	hang    atomic.Bool // makes the next call block until the process is killed
}

func (r *receiver) openJournal(path string) (err error) {
	r.journal, err = os.OpenFile(path, os.O_WRONLY|os.O_APPEND, 0)
	return err
}

func (r *receiver) log(kind, key string, number int) {
	if _, err := fmt.Fprintln(r.journal, r.name, kind, key, number); err != nil {
		fatal(err)
	}
}

func (r *receiver) handle(ctx context.Context, key string, number, attempt int) error {
	r.log("start", key, number)
	if r.hang.CompareAndSwap(true, false) {
		r.log("hang", key, number)
		select {}
	}
	duration, fails := planCall(key, number)
	began := time.Now()
	select {
	case <-ctx.Done():
	case <-time.After(duration):
	}
	outcome := "ok"
	switch {
	case time.Since(began) > duration+slowLease/4:
		outcome = "stalled" // the process was starved of CPU and may have lost its lease without noticing
	case ctx.Err() != nil:
		outcome = "cancelled"
	case fails && attempt == 1:
		outcome = "failed"
	}
	r.log(outcome, key, number)
	if outcome != "ok" {
		return errors.New(outcome)
	}
	return nil
}

// planCall returns a call's duration and whether its first attempt fails. All peers compute the same plan.
func planCall(key string, number int) (duration time.Duration, fails bool) {
	hash := fnv.New32a()
	fmt.Fprint(hash, number, key)
	n := hash.Sum32()
	switch percent := n % 100; {
	case percent < 5:
		duration = 1100 * time.Millisecond
	case percent < 35:
		duration = time.Duration(100+n/100%300) * time.Millisecond
	}
	return duration, n/100%8 == 0
}

// serve starts a relay that delivers to r until ctx is done.
func (e *executionWorker) serve(ctx context.Context, r *receiver) error {
	relay, err := e.store.NewRelay(mongostore.Handlers{
		Outbox: func(ctx context.Context, entry mongostore.OutboxEntry) error {
			var number int
			if err := entry.Decode(&number); err != nil {
				return mongostore.Permanent(err)
			}
			return r.handle(ctx, entry.ExecutionID, number, entry.Attempt)
		},
		Spawn: e.handleSpawn, Timer: e.handleTimer,
	}, mongostore.RelayConfig{Workers: slowWorkers, Batch: slowWorkers, LeaseFor: slowLease, PollEvery: slowPoll})
	if err != nil {
		return err
	}
	go runOrExit(ctx, relay.Run)
	return nil
}

// serve starts a bus that delivers to r until ctx is done.
func (p *outboxWorker) serve(ctx context.Context, r *receiver) error {
	bus, err := outbox.NewBus(p.store, outbox.BusConfig{LeaseFor: slowLease, PollEvery: slowPoll})
	if err != nil {
		return err
	}
	err = outbox.Subscribe(bus, "receiver", func(ctx context.Context, e outbox.Event[Placed]) error {
		return r.handle(ctx, e.Key, int(e.Sequence), e.Attempt)
	}, outbox.SubscribeOptions{Concurrency: slowWorkers})
	if err != nil {
		return err
	}
	go runOrExit(ctx, bus.Run)
	return nil
}

func runOrExit(ctx context.Context, run func(context.Context) error) {
	if err := run(ctx); err != nil {
		fatal(err)
	}
}

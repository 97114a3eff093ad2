package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"sync"
	"sync/atomic"
	"time"

	driverevent "go.mongodb.org/mongo-driver/v2/event"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
)

// backlogTimeout ends a run in which an entry is never delivered.
const backlogTimeout = 2 * time.Minute

// commandsMeasurement compares the number of commands that eight relays and one relay send for a backlog.
func commandsMeasurement(b *benchRun, work backlog) measurement {
	relays := func(name string, n int) variant {
		return backlogVariant(name, work, func(ctx context.Context) (float64, error) { return countCommands(ctx, work, n) })
	}
	return measurement{workers: 1, ops: 1, rounds: b.size(3, 1), variants: []variant{relays("eight", 8), relays("one", 1)}}
}

// countCommands delivers a backlog with n relays, each with its own client and Store.
func countCommands(ctx context.Context, work backlog, n int) (float64, error) {
	running, stop := context.WithTimeout(ctx, backlogTimeout)
	defer stop()
	var deliveries atomic.Int64
	deliver := func() {
		if deliveries.Add(1) == int64(work.size) {
			stop()
		}
	}
	handlers := noopHandlers()
	handlers.Outbox = func(context.Context, mongostore.OutboxEntry) error { deliver(); return nil }
	handlers.Timer = func(context.Context, mongostore.Timer) error { deliver(); return nil }

	sent := &commandCounter{byName: map[string]int{}}
	relays := make([]*mongostore.Relay, n)
	for i := range relays {
		own, err := newTestbed(work.testbed.topology, work.testbed.uri, options.Client().SetMonitor(sent.monitor()))
		if err != nil {
			return 0, err
		}
		defer own.close()
		store, err := mongostore.New(own.client, mongostore.Config{Database: work.database})
		if err != nil {
			return 0, err
		}
		if relays[i], err = store.NewRelay(handlers, mongostore.RelayConfig{}); err != nil {
			return 0, err
		}
	}
	if err := runRelays(running, relays); err != nil {
		return 0, err
	}
	if os.Getenv("BENCH_VERBOSE") != "" {
		fmt.Printf("  relays: %d, commands: %s\n", n, sent)
	}
	return float64(sent.total()), work.checkDrained(ctx, int(deliveries.Load()))
}

func runRelays(ctx context.Context, relays []*mongostore.Relay) error {
	errs := make([]error, len(relays))
	var wg sync.WaitGroup
	for i, relay := range relays {
		wg.Go(func() { errs[i] = relay.Run(ctx) })
	}
	wg.Wait()
	return errors.Join(errs...)
}

// commandCounter counts every command that the driver reports. mongotest.Commands would omit some commands
// and copy the bodies of the rest.
type commandCounter struct {
	mu     sync.Mutex
	byName map[string]int
}

func (c *commandCounter) monitor() *driverevent.CommandMonitor {
	return &driverevent.CommandMonitor{Started: func(_ context.Context, e *driverevent.CommandStartedEvent) {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.byName[e.CommandName]++
	}}
}

func (c *commandCounter) total() (n int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, count := range c.byName {
		n += count
	}
	return n
}

func (c *commandCounter) String() string {
	c.mu.Lock()
	defer c.mu.Unlock()
	return fmt.Sprint(c.byName)
}

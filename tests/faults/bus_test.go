package faults_test

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/outbox"
)

// eventID is the payload of the events that the workloads publish.
type eventID string

func (eventID) EventType() string { return "t" }

// newBus returns a bus that delivers the workload's events to slow handlers.
func (e *outboxWorkload) newBus(t *testing.T, store *outbox.Store, slow *slowHandlers, workers int) *outbox.Bus {
	t.Helper()
	observe := func(event mongostore.RelayEvent) {
		slow.observe(event.What, event.Handler+":"+event.Key, event.ID)
		if event.What == "delivered" {
			e.recordBusCompletion(event.ID)
		}
	}
	bus, err := outbox.NewBus(store, outbox.BusConfig{LeaseFor: leaseTime, PollEvery: 100 * time.Millisecond, Observe: observe})
	require.NoError(t, err)
	for _, name := range eventHandlers {
		opts := outbox.SubscribeOptions{Concurrency: workers, MaxAttempts: -1, Backoff: shortBackoff}
		require.NoError(t, outbox.Subscribe(bus, name, e.handler(name, slow), opts))
	}
	return bus
}

func (e *outboxWorkload) handler(name string, slow *slowHandlers) func(context.Context, outbox.Event[eventID]) error {
	return func(ctx context.Context, event outbox.Event[eventID]) error {
		lane, id := name+":"+event.Key, name+":"+event.ID
		defer slow.enter(ctx, lane, id)()
		e.recordFirstDelivery(lane, firstDelivery{id, event.Sequence})
		if slow.random(lane).IntN(3) > 0 { // fast keys raise the prefetch count; slow keys then delay the prefetched deliveries
			return nil
		}
		return slow.delay(ctx, id)
	}
}

func (e *outboxWorkload) recordBusCompletion(id string) {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.completed[id]++
	e.record.Acknowledged++
}

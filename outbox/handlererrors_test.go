package outbox_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/outbox"
)

// A handler's ErrLeaseLost or ErrUnknownOutcome is an ordinary failed attempt, because only the store knows
// whether the lease is still held.
func TestHandlerErrorsDoNotSignalALostLease(t *testing.T) {
	t.Parallel()
	for name, mine := range map[string]func(id string) error{
		"an unknown outcome of another write": func(string) error { return fmt.Errorf("book it: %w", mongostore.ErrUnknownOutcome) },
		"its own lease lost":                  func(id string) error { return &mongostore.LeaseLostError{IDs: []string{"h:" + id}} },
	} {
		for _, transactional := range []bool{false, true} {
			t.Run(fmt.Sprintf("%s, transactional: %v", name, transactional), func(t *testing.T) {
				t.Parallel()
				b := newBundle(t)
				var seen recorder
				bus := b.newBus(t, outbox.BusConfig{Observe: seen.observe})
				subscribe(t, bus, "h", func(_ context.Context, e outbox.Event[placed]) error {
					if e.ID == "hopeless" {
						return mongostore.Permanent(mine(e.ID))
					}
					return mine(e.ID)
				},
					outbox.SubscribeOptions{Transactional: transactional, MaxAttempts: 2})
				b.publish(t, bus, outbox.PublishOptions{ID: "e"}, placed{})
				require.Zero(t, drain(t, bus))
				require.Empty(t, seen.eventsOf("lease_lost"))
				require.Len(t, seen.eventsOf("retried"), 1)
				require.Equal(t, "pending", b.status(t, "h:e"), "the retry is scheduled without waiting for the lease to expire")
				b.clock.Advance(time.Second)
				require.Zero(t, drain(t, bus))
				require.Equal(t, "dead", b.status(t, "h:e"), "each run counted as an attempt")

				b.publish(t, bus, outbox.PublishOptions{ID: "hopeless"}, placed{})
				require.Zero(t, drain(t, bus))
				require.Equal(t, "dead", b.status(t, "h:hopeless"), "a permanent error dead-letters immediately")
				require.Empty(t, seen.eventsOf("lease_lost"))
			})
		}
	}
}

func TestLongErrorIsTruncatedInTheLog(t *testing.T) {
	t.Parallel()
	b := newBundle(t)
	long := strings.Repeat("long ", 100_000)
	store, log := b.loggingStore(t, b.client)
	bus := newBusOn(t, store, outbox.BusConfig{})
	subscribe(t, bus, "h", func(_ context.Context, e outbox.Event[placed]) error {
		if e.Attempt == 2 {
			panic(long)
		}
		return errors.New(long)
	}, outbox.SubscribeOptions{MaxAttempts: 3})
	b.publish(t, bus, outbox.PublishOptions{ID: "e"}, placed{})
	for range 3 {
		require.Zero(t, drain(t, bus))
		require.True(t, strings.HasSuffix(b.doc(t, "h:e").Lookup("last_error").StringValue(), "..."))
		b.clock.Advance(time.Minute)
	}
	require.Equal(t, "dead", b.status(t, "h:e"))
	stored := b.doc(t, "h:e").Lookup("last_error").StringValue()
	require.Equal(t, long[:4096]+"...", stored)
	lines := log.String()
	require.Less(t, len(lines), 50_000)
	require.GreaterOrEqual(t, strings.Count(lines, stored), 3, "each failure and the panic are logged")
}

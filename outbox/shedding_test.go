package outbox_test

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

func TestSheddingDoesNotFailATransaction(t *testing.T) {
	t.Parallel()
	for _, command := range []string{"update", "find", "insert", "commitTransaction"} {
		t.Run(command, func(t *testing.T) {
			t.Parallel()
			b := newBundle(t)
			s, proxy := b.storeBehindProxy(t)
			proxy.OnRequest(mongotest.ShedNext(1, command))
			require.NoError(t, appendInTxn(t.Context(), s, msg("e-1", "k")))
			require.Equal(t, "h:e-1", b.claimOne(t).ID)
		})
	}
}

func TestSheddingLosesNoResultOfAHandler(t *testing.T) {
	t.Parallel()
	for status, result := range map[string]error{"completed": nil, "pending": errCallback, "dead": mongostore.Permanent(errCallback)} {
		t.Run(status, func(t *testing.T) {
			t.Parallel()
			b := newBundle(t)
			b.publish(t, b.publisher(t, "h"), outbox.PublishOptions{ID: "e-1"}, placed{})
			s, proxy := b.storeBehindProxy(t)
			bus := newBusOn(t, s, outbox.BusConfig{})
			subscribe(t, bus, "h", func(context.Context, outbox.Event[placed]) error {
				proxy.OnRequest(mongotest.ShedNext(2, "update"))
				return result
			}, outbox.SubscribeOptions{})
			drain(t, bus)
			require.Equal(t, status, b.status(t, "h:e-1"))
		})
	}
}

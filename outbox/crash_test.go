package outbox_test

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

// A worker crashes right after the write that completes a delivery. The next delivery of the key
// must not have to wait for the sweep, which runs every five minutes.
func TestACrashAfterCompleteBlocksNoKey(t *testing.T) {
	run(t, tests{
		"NextAppendedBeforeTheClaim": func(t *testing.T, b *bundle) {
			b.store.SetWallClock(b.clock.Now)
			b.append(t, msg("e-1", "k"), msg("e-2", "k"))
			requireNextAfterCrash(t, b, b.claimOne(t), true)
		},
		"NextAppendedAfterTheClaim": func(t *testing.T, b *bundle) {
			b.store.SetWallClock(b.clock.Now)
			b.append(t, msg("e-1", "k"))
			first := b.claimOne(t)
			b.append(t, msg("e-2", "k"))
			requireNextAfterCrash(t, b, first, false)
		},
	})
}

func requireNextAfterCrash(t *testing.T, b *bundle, first *outbox.Delivery, knowsSuccessor bool) {
	t.Helper()
	worker, proxy := b.storeBehindProxy(t)
	ctx, crash := context.WithCancel(t.Context())
	defer crash()
	updates := 1
	if mongotest.WantsSharded() && knowsSuccessor {
		updates = 2 // behind a router, the successor is unblocked by a command of its own
	}
	proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
		if m.Command == "update" && m.N <= updates {
			return mongotest.Pass
		}
		crash()
		return mongotest.Drop
	})
	_ = worker.Complete(ctx, first) // a crashed worker sees no result
	require.Equal(t, "completed", b.status(t, first.ID))
	b.clock.Advance(2 * time.Second) // a repair is due, a sweep is not
	require.Equal(t, []string{"h:e-2"}, idsOf(b.claim(t, 10)), "the key is blocked")
}

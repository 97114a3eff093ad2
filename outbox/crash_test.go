package outbox_test

import (
	"context"
	"fmt"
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

func TestAttemptLimitIsExact(t *testing.T) {
	t.Parallel()
	for _, limit := range []int{1, 2} {
		t.Run(fmt.Sprint(limit), func(t *testing.T) {
			t.Parallel()
			b := newBundle(t)
			b.publish(t, b.publisher(t, "h"), outbox.PublishOptions{ID: "poison"}, placed{})
			for calls := 0; calls <= limit; calls++ {
				process := b.newCrashableStore(t)
				bus := newBusOn(t, process.Store, stopAtOnce)
				crash := func(context.Context, outbox.Event[placed]) error { process.Crash(); return nil }
				subscribe(t, bus, "h", crash, outbox.SubscribeOptions{MaxAttempts: limit})
				require.Equal(t, calls < limit, b.drainUntilCrash(t, process, bus), "after %d calls", calls)
			}
			require.Equal(t, "dead", b.status(t, "h:poison"))
			require.EqualValues(t, limit, b.doc(t, "h:poison").Lookup("attempts").AsInt64())
		})
	}
}

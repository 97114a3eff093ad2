package outbox_test

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

// lastAttempt makes any failed attempt a dead letter. Its Timeout is what the tests below wait for.
var lastAttempt = outbox.SubscribeOptions{Transactional: true, MaxAttempts: 1, Timeout: 3 * time.Second}

// loseCommits drops every commit. Behind a router no abort follows a commit, so the delivery would stay locked until the
// server ends the transaction after 60 to 90 s. There, loseCommits ends the transaction in the server's place.
func loseCommits(b *bundle, p *mongotest.Proxy) {
	p.OnRequest(func(m *mongotest.Message) mongotest.Action {
		if m.Command != "commitTransaction" {
			return mongotest.Pass
		}
		if b.server.IsSharded() {
			_ = b.client.Database("admin").RunCommand(context.Background(), kv("killSessions", bson.A{m.Request.Lookup("lsid")})).Err()
		}
		return mongotest.Drop
	})
}

func TestOutageAfterATransactionalHandlerHasSucceededCostsNoAttempt(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "waits for timeouts")
	for name, inject := range map[string]func(*bundle, *mongotest.Proxy){
		"TheCommitIsLost":  loseCommits,
		"ItsReplyIsLost":   func(_ *bundle, p *mongotest.Proxy) { p.OnReply(mongotest.Always(mongotest.Drop, "commitTransaction")) },
		"TheRetryTimesOut": func(_ *bundle, p *mongotest.Proxy) { p.OnRequest(mongotest.Once(mongotest.Cut, "update")) },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			b := newBundle(t)
			proxy := mongotest.NewProxy(t, b.server.Addr(t))
			client := b.server.Client(t, b.through(t, proxy))
			own := client.Database(b.db.Name()).Collection(b.business().Name())
			bus := newBusOn(t, b.newStore(t, client), outbox.BusConfig{})
			var calls atomic.Int64
			var isRestored atomic.Bool
			subscribe(t, bus, "h", func(ctx context.Context, _ outbox.Event[placed]) error {
				if calls.Add(1) == 1 {
					defer inject(b, proxy)
				} else if !isRestored.Load() {
					<-ctx.Done()
				}
				return insert(ctx, own, "once")
			}, lastAttempt)
			b.publish(t, b.publisher(t, "h"), outbox.PublishOptions{ID: "e"}, placed{})

			drain(t, bus)
			proxy.OnRequest(nil)
			proxy.OnReply(nil)
			isRestored.Store(true)
			b.clock.Advance(time.Hour)
			drain(t, bus)

			require.Equal(t, "completed", b.status(t, "h:e"))
			require.Equal(t, []string{"once"}, idsIn(t, b.business()))
		})
	}
}

func TestHandlerThatIgnoresAServerErrorUsesUpItsAttempts(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "waits for a timeout")
	b := newBundle(t)
	require.NoError(t, insert(t.Context(), b.business(), "taken"))
	bus := b.newBus(t, outbox.BusConfig{})
	subscribe(t, bus, "h", func(ctx context.Context, _ outbox.Event[placed]) error {
		_ = insert(ctx, b.business(), "taken")
		return nil
	}, lastAttempt)
	b.publish(t, bus, outbox.PublishOptions{ID: "e"}, placed{})

	calls := maxPostponements / 2 // a timeout that happens to interrupt the completion looks like an outage
	if b.server.IsSharded() {
		calls = maxPostponements + 1 // if the error was on another shard than the delivery, only the commit fails, as in an outage
	}
	for range calls {
		drain(t, bus)
		b.clock.Advance(time.Minute)
	}

	require.Equal(t, "dead", b.status(t, "h:e"))
}

package store_test

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	driverevent "go.mongodb.org/mongo-driver/v2/event"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/wait"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

const shortOpTimeout = 500 * time.Millisecond

// withShortOpTimeout returns a bundle that has the execution e at version 1. Its proxied store has shortOpTimeout.
func withShortOpTimeout(t *testing.T) *proxiedBundle {
	t.Helper()
	mongotest.SkipIfShort(t, "waits for timeouts")
	t.Parallel()
	b := newHarness(t, mongotest.AnyServer(t)).withIndexes(t)
	b.create(t, "e", mongostore.Changes{Processed: "seen"})
	return b.withProxy(t, func(c *mongostore.Config) { c.OpTimeout, c.OutcomeTimeout = shortOpTimeout, shortOpTimeout/5 })
}

// distantDeadline returns a context whose deadline is an hour away. A hang cancels it, and so fails the test.
func distantDeadline(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
	t.Cleanup(cancel)
	hang := time.AfterFunc(mongotest.Timeout, cancel)
	t.Cleanup(func() { require.True(t, hang.Stop(), "the call has hung") }) // even a cancelled commit may still succeed
	return ctx
}

func updateOnce(t *testing.T, b *proxiedBundle) {
	var o order
	_, err := b.store.Update(distantDeadline(t), "e", &o, mongostore.UpdateOptions{}, func(*mongostore.Changes) error { return nil })
	require.NoError(t, err)
	require.EqualValues(t, 2, o.Version)
	require.EqualValues(t, 2, b.load(t, "e").Version)
}

// retriedCalls maps a name to a call, and to one of the commands that the call sends.
var retriedCalls = map[string]struct {
	command string
	call    func(*testing.T, *proxiedBundle)
}{
	"UpdateRead":  {"find", updateOnce},
	"UpdateWrite": {"update", updateOnce},
	"FirstCommit": {"insert", func(t *testing.T, b *proxiedBundle) {
		_, err := b.store.Commit(distantDeadline(t), newOrder("new"), mongostore.Changes{})
		require.NoError(t, err)
		require.EqualValues(t, 1, b.load(t, "new").Version)
	}},
	"LoadForEvent": {"update", func(t *testing.T, b *proxiedBundle) {
		seen, err := b.store.LoadForEvent(distantDeadline(t), "e", "seen", &order{})
		require.NoError(t, err)
		require.True(t, seen)
	}},
	"IsProcessed": {"find", func(t *testing.T, b *proxiedBundle) {
		seen, err := b.store.IsProcessed(distantDeadline(t), "e", "seen")
		require.NoError(t, err)
		require.True(t, seen)
	}},
	"Inspect": {"find", func(t *testing.T, b *proxiedBundle) {
		_, err := b.store.Inspect(distantDeadline(t), "e")
		require.NoError(t, err)
	}},
	"Delete": {"delete", func(t *testing.T, b *proxiedBundle) {
		require.NoError(t, b.store.Delete(distantDeadline(t), "e", 1))
		require.Zero(t, b.count(t))
	}},
	"Pause": {"update", func(t *testing.T, b *proxiedBundle) {
		paused, err := b.store.Pause(distantDeadline(t), "e")
		require.NoError(t, err)
		require.True(t, paused)
	}},
}

func TestRetriedCommandSurvivesADeadConnection(t *testing.T) {
	t.Parallel()
	for name, c := range retriedCalls {
		for fault, inject := range map[string]func(*mongotest.Proxy){
			"LostRequest": func(p *mongotest.Proxy) { p.OnRequest(mongotest.Once(mongotest.Drop, c.command)) },
			"LostReply":   func(p *mongotest.Proxy) { p.OnReply(mongotest.Once(mongotest.Drop, c.command)) },
			"SlowReplies": func(p *mongotest.Proxy) { p.OnReply(mongotest.Always(mongotest.Delay(shortOpTimeout*3/2), c.command)) },
		} {
			t.Run(name+"/"+fault, func(t *testing.T) {
				b := withShortOpTimeout(t)
				inject(b.proxy)
				c.call(t, b)
				require.Positive(t, b.proxy.Seen(c.command))
			})
		}
	}
}

// During an election, a command times out before it is sent. A distant deadline must still outlast that.
func TestRetriedCommandOutlastsAnOutage(t *testing.T) {
	t.Parallel()
	for name, c := range retriedCalls {
		t.Run(name, func(t *testing.T) {
			b := withShortOpTimeout(t)
			b.proxy.Refuse(true)
			b.proxy.CutAll()
			for !mongox.IsNotSent(b.store.Load(t.Context(), "e", &order{})) { // until the driver has noticed the outage
				require.NoError(t, t.Context().Err())
			}
			defer time.AfterFunc(5*shortOpTimeout, func() { b.proxy.Refuse(false) }).Stop()
			c.call(t, b)
		})
	}
}

func TestSequenceNumbersSurviveADeadConnection(t *testing.T) {
	b := withShortOpTimeout(t)
	b.proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
		if m.Command == "findAndModify" && m.N <= 2 { // the allocator itself retries once
			return mongotest.Drop
		}
		return mongotest.Pass
	})
	_, err := b.store.Commit(distantDeadline(t), b.load(t, "e"), emit("event"))
	require.NoError(t, err)
	require.Len(t, b.outbox(t, 10), 1)
	require.Equal(t, 2, b.proxy.Requests().Dropped)
}

func TestRelayWithADistantDeadlineSurvivesADeadConnection(t *testing.T) {
	b := withShortOpTimeout(t)
	delivered, dropped := make(chan bool, 1), make(chan bool, 1)
	handler := func(context.Context, mongostore.OutboxEntry) error {
		wait.TrySend(delivered, true)
		return nil
	}
	store := b.newStoreOn(t, b.proxiedClient, func(c *mongostore.Config) {
		c.OpTimeout, c.RelayKinds = shortOpTimeout, mongostore.KindOutbox
	})
	relay, err := store.NewRelay(mongostore.Handlers{Outbox: handler}, mongostore.RelayConfig{PollEvery: 100 * time.Millisecond})
	require.NoError(t, err)
	b.proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
		if _, err := m.Request.LookupErr("filter", "due_at", "$gt"); err != nil || b.proxy.Requests().Dropped > 0 {
			return mongotest.Pass
		}
		dropped <- true // the query for the next due time, which an idle relay sends
		return mongotest.Drop
	})
	ctx, cancel := context.WithTimeout(context.Background(), time.Hour)
	ended := make(chan error, 1)
	go func() { ended <- relay.Run(ctx) }()
	defer func() {
		cancel()
		require.NoError(t, mongotest.Receive(t, ended))
	}()
	mongotest.Receive(t, dropped)
	b.commit(t, b.load(t, "e"), emit("event"))
	mongotest.Receive(t, delivered)
}

func TestCommandThatIsNotRetriedKeepsItsDeadline(t *testing.T) {
	b := withShortOpTimeout(t)
	b.proxy.OnReply(mongotest.Always(mongotest.Delay(2*shortOpTimeout), "find", "aggregate"))
	page, err := b.store.List(distantDeadline(t), mongostore.ListOptions{})
	require.NoError(t, err)
	require.Len(t, page.Items, 1)
	require.Equal(t, 1, b.proxy.Seen("find")+b.proxy.Seen("aggregate"))
}

// After the timeout, the store looks for dead connections with pings, which get no reply either.
func TestCloseEndsTheSearchForDeadConnections(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "waits for timeouts")
	b := newHarness(t, mongotest.AnyServer(t)).withIndexes(t)
	var inUse atomic.Int64
	monitor := &driverevent.PoolMonitor{Event: func(e *driverevent.PoolEvent) {
		inUse.Add(map[string]int64{driverevent.ConnectionCheckedOut: 1, driverevent.ConnectionCheckedIn: -1}[e.Type])
	}}
	p := b.withProxyOptions(t, options.Client().SetPoolMonitor(monitor), func(c *mongostore.Config) { c.OpTimeout = 30 * time.Second })
	p.proxy.ShowHousekeeping(true)
	p.proxy.OnRequest(mongotest.Always(mongotest.Drop, "find", "ping"))
	pingsBefore := p.proxy.Seen("ping")
	ctx, cancel := context.WithTimeout(t.Context(), 4*time.Second)
	defer cancel()
	require.Error(t, p.store.Load(ctx, "e", &order{}))
	require.Eventually(t, func() bool { return p.proxy.Seen("ping") > pingsBefore }, mongotest.Timeout, time.Millisecond)

	require.NoError(t, p.store.Close(t.Context()))

	require.Zero(t, inUse.Load(), "a ping still has a connection")
}

// The driver ends its sessions before it disconnects, and would wait for that reply without a limit.
func TestCloseDoesNotWaitForeverOnADeadConnection(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "waits for a timeout")
	server := mongotest.AnyServer(t)
	_, database := server.Database(t)
	proxy := mongotest.NewProxy(t, server.Addr(t))
	store, err := mongostore.Connect(t.Context(), proxy.URI(), mongostore.Config{Database: database, OpTimeout: 2 * time.Second})
	require.NoError(t, err)
	proxy.ShowHousekeeping(true)
	proxy.OnRequest(mongotest.Always(mongotest.Drop, "endSessions"))
	closed := make(chan error, 1)

	go func() { closed <- store.Close(t.Context()) }()

	require.NoError(t, mongotest.Receive(t, closed))
	require.Positive(t, proxy.Seen("endSessions"))
}

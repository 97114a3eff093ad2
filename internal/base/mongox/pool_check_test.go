package mongox_test

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/event"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// checkedClient is a client behind a proxy, which counts the connections that its commands ask for, and those that it closes.
type checkedClient struct {
	*mongo.Client
	pool              *mongox.Pool
	checkouts, closed atomic.Int64
}

func newCheckedClient(t *testing.T, proxy *mongotest.Proxy, poolSize uint64, opts ...*options.ClientOptions) *checkedClient {
	c := &checkedClient{}
	monitor := &event.PoolMonitor{Event: func(e *event.PoolEvent) {
		switch e.Type {
		case event.ConnectionCheckOutStarted:
			c.checkouts.Add(1)
		case event.ConnectionClosed:
			c.closed.Add(1)
		}
	}}
	c.Client = mongotest.Connect(t, proxy.URI(), append(opts, options.Client().SetPoolMonitor(monitor).SetMaxPoolSize(poolSize))...)
	c.pool = mongox.PoolOf(c.Client)
	t.Cleanup(func() { require.NoError(t, c.pool.StopConnectionCheck(context.Background())) })
	return c
}

// timeOut imitates a command that uses up the shortest deadline that starts a check.
func (c *checkedClient) timeOut(t *testing.T, opTimeout time.Duration) {
	ctx, cancel := context.WithTimeout(t.Context(), opTimeout/9)
	defer cancel()
	ctx, cancel = c.pool.WithOpTimeout(ctx, opTimeout)
	<-time.After(opTimeout / 9)
	<-ctx.Done()
	cancel()
}

func TestConnectionCheckClosesDeadConnections(t *testing.T) {
	t.Parallel()
	nat := mongotest.NewNAT(t, mongotest.AnyServer(t).Addr(t))
	c := newCheckedClient(t, nat.Proxies[0], 100)
	nat.Forget(t, c.Client, 20)
	c.timeOut(t, 5*time.Second)
	require.Eventually(t, func() bool { return c.closed.Load() >= 20 }, mongotest.Timeout, 10*time.Millisecond)
	require.NoError(t, c.Ping(t.Context(), nil))
}

// A NAT forgets only idle connections, and the driver reuses the latest connection first.
func TestConnectionCheckReachesDeadConnectionsBelowALiveOne(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "waits for timeouts")
	nat := mongotest.NewNAT(t, mongotest.AnyServer(t).Addr(t))
	c := newCheckedClient(t, nat.Proxies[0], 100)
	nat.Forget(t, c.Client, 21)
	nat.RememberNext()
	require.NoError(t, c.Ping(t.Context(), nil))
	nat.Proxies[0].OnReply(mongotest.Always(mongotest.Delay(100*time.Millisecond), "ping")) // a round trip in which the other pings begin
	c.timeOut(t, 10*time.Second)
	require.Eventually(t, func() bool { return c.closed.Load() >= 20 }, mongotest.Timeout, 10*time.Millisecond)
}

func TestConnectionCheckIgnoresAShortTimeoutOfTheClient(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "waits for timeouts")
	nat := mongotest.NewNAT(t, mongotest.AnyServer(t).Addr(t))
	c := newCheckedClient(t, nat.Proxies[0], 100, options.Client().SetTimeout(900*time.Millisecond))
	nat.Forget(t, c.Client, 40)
	c.timeOut(t, 10*time.Second)
	require.Eventually(t, func() bool { return c.closed.Load() >= 40 }, mongotest.Timeout, 10*time.Millisecond)
}

// All connections are busy, and 50 commands time out.
func TestConnectionCheckUnderOverloadSendsNoPing(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "waits for timeouts")
	proxy := mongotest.NewProxy(t, mongotest.AnyServer(t).Addr(t))
	proxy.OnRequest(mongotest.Always(mongotest.Drop, "listDatabases"))
	c := newCheckedClient(t, proxy, 2)
	for range 2 {
		go func() { _, _ = c.ListDatabaseNames(t.Context(), map[string]any{}) }()
	}
	require.Eventually(t, func() bool { return proxy.Seen("listDatabases") == 2 }, mongotest.Timeout, 10*time.Millisecond)
	before := proxy.Seen("ping")
	checkoutsBefore := c.checkouts.Load()

	mongotest.Concurrently(50, func(int) { c.timeOut(t, 10*time.Second) })
	c.pool.AwaitConnectionCheck()

	require.EqualValues(t, 7*16, c.checkouts.Load()-checkoutsBefore, "one check waits for connections")
	require.Equal(t, before, proxy.Seen("ping"))
	require.Zero(t, c.closed.Load())
}

// Each reply comes just after the next round has begun.
func TestConnectionCheckOfASlowServerClosesNothing(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "waits for slow replies")
	proxy := mongotest.NewProxy(t, mongotest.AnyServer(t).Addr(t))
	c := newCheckedClient(t, proxy, 100)
	proxy.ShowHousekeeping(true)
	proxy.OnReply(mongotest.Always(mongotest.Delay(3100*time.Millisecond), "ping"))
	before := proxy.Seen("ping")

	for range 3 {
		c.pool.StartConnectionCheck(30 * time.Second)
		c.pool.AwaitConnectionCheck()
	}

	require.Equal(t, 2*16, proxy.Seen("ping")-before)
	require.Zero(t, c.closed.Load())
}

func TestConnectionCheckOfAVerySlowServerClosesNothing(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "waits for slow replies")
	proxy := mongotest.NewProxy(t, mongotest.AnyServer(t).Addr(t))
	c := newCheckedClient(t, proxy, 200)
	proxy.ShowHousekeeping(true)
	proxy.OnReply(mongotest.Always(mongotest.Delay(6*time.Second), "ping"))

	c.pool.StartConnectionCheck(10 * time.Second)
	c.pool.AwaitConnectionCheck()

	require.Zero(t, c.closed.Load())
}

func TestConnectionCheckOfAHealthyPoolIsOneRound(t *testing.T) {
	t.Parallel()
	proxy := mongotest.NewProxy(t, mongotest.AnyServer(t).Addr(t))
	c := newCheckedClient(t, proxy, 100)
	before := proxy.Seen("ping")

	c.pool.StartConnectionCheck(time.Hour)
	c.pool.AwaitConnectionCheck()

	require.Equal(t, 16, proxy.Seen("ping")-before)
	require.Zero(t, c.closed.Load())
}

func TestConnectionCheckEndsOnALossyNetwork(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "waits for timeouts")
	proxy := mongotest.NewProxy(t, mongotest.AnyServer(t).Addr(t))
	c := newCheckedClient(t, proxy, 100)
	proxy.ShowHousekeeping(true)
	var pings atomic.Int64
	proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
		if m.Command == "ping" && pings.Add(1)%16 == 0 {
			return mongotest.Drop
		}
		return mongotest.Pass
	})

	c.pool.StartConnectionCheck(time.Second)
	c.pool.AwaitConnectionCheck()

	require.Eventually(t, func() bool { return c.closed.Load() > 0 }, mongotest.Timeout, 10*time.Millisecond)
	require.LessOrEqual(t, pings.Load(), int64(10*7*16))
}

package costs_test

import (
	"context"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// slowSetup has two stores with default settings on one database. Only slow goes through the proxy.
type slowSetup struct {
	fast, slow *mongostore.Store
	proxy      *mongotest.Proxy
	slowClient *mongo.Client
	database   string
}

func TestSlowServerGetsFewCommands(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "waits for slow writes")
	var scenarios sync.WaitGroup // the scenarios mostly sleep, so they should not use up -parallel slots
	defer scenarios.Wait()
	for name, scenario := range map[string]func(t *testing.T, s slowSetup){
		"Claims":                  func(t *testing.T, s slowSetup) { testSlowClaims(t, s, 0) },
		"ClaimsWithBatch":         func(t *testing.T, s slowSetup) { testSlowClaims(t, s, 200) },
		"ClaimsAfterSlowerWrites": testClaimsAfterSlowerWrites,
		"ClaimsThatTimeOut":       testClaimsThatTimeOut,
		"CompletionsAreSlow": func(t *testing.T, s slowSetup) {
			testLateCompletions(t, s, mongotest.Always(mongotest.Delay(3*time.Second)))
		},
		"CompletionsAreSlowForTheirSize": testCompletionsThatAreSlowForTheirSize,
		"CompletionsStayBlocked":         testCompletionsThatStayBlocked,
		"LoneCompletionIsLost":           testLostLoneCompletion,
		"CompletionIsLost":               func(t *testing.T, s slowSetup) { testLateCompletions(t, s, mongotest.Once(mongotest.Drop)) },
		"CommitsAndLoads":                testSlowCommitsAndLoads,
	} {
		scenarios.Go(func() { t.Run(name, func(t *testing.T) { scenario(t, newSlowSetup(t)) }) })
	}
}

func newSlowSetup(t *testing.T, opts ...*options.ClientOptions) slowSetup {
	server := mongotest.ReplicaSet(t)
	client, database := server.Database(t)
	s := slowSetup{fast: newStore(t, client, database, mongostore.Config{}), proxy: mongotest.NewProxy(t, server.Addr(t))}
	s.slowClient, s.database = server.Client(t, append(opts, mongotest.Through(s.proxy))...), database
	var err error
	s.slow, err = mongostore.New(s.slowClient, mongostore.Config{Database: database})
	require.NoError(t, err)
	return s
}

func (s slowSetup) writes() int { return s.proxy.Seen("update") + s.proxy.Seen("findAndModify") }

// createOrders creates n executions with one event each.
func (s slowSetup) createOrders(t *testing.T, n int) []*order {
	orders := make([]*order, n)
	mongotest.Concurrently(20, func(first int) {
		for i := first; i < n; i += 20 {
			orders[i] = newOrder(fmt.Sprint("o-", i))
			_, err := s.fast.Commit(t.Context(), orders[i], mongostore.Changes{Emits: []mongostore.Emit{{Event: i}}})
			assert.NoError(t, err)
		}
	})
	return orders
}

func (s slowSetup) newRelay(t *testing.T, cfg mongostore.RelayConfig, handle func()) *mongostore.Relay {
	relay, err := s.slow.NewRelay(mongostore.Handlers{
		Outbox: func(context.Context, mongostore.OutboxEntry) error { handle(); return nil },
		Spawn:  func(context.Context, mongostore.SpawnEntry) error { return nil },
		Timer:  func(context.Context, mongostore.Timer) error { return nil },
	}, cfg)
	require.NoError(t, err)
	return relay
}

// drain delivers n events, and checks that each is delivered once and acknowledged.
func (s slowSetup) drain(t *testing.T, n int, cfg mongostore.RelayConfig, handle func()) {
	var calls atomic.Int64
	_, err := s.newRelay(t, cfg, func() { calls.Add(1); handle() }).Drain(t.Context())
	require.NoError(t, err)
	require.EqualValues(t, n, calls.Load())
	stats, err := s.fast.Stats(t.Context())
	require.NoError(t, err)
	require.Zero(t, stats.Pending)
	t.Logf("%d writes", s.writes())
}

func testSlowClaims(t *testing.T, s slowSetup, batch int) {
	s.createOrders(t, 1000)
	admin.ForStore(s.slow).ExtendNextClaimTimeout() // a slow machine must not make the first claim time out
	s.proxy.OnRequest(mongotest.Always(mongotest.Delay(600*time.Millisecond), "update", "findAndModify"))
	s.drain(t, 1000, mongostore.RelayConfig{Batch: batch}, func() {})
	require.LessOrEqual(t, s.writes(), 20)
}

func testClaimsAfterSlowerWrites(t *testing.T, s slowSetup) {
	s.createOrders(t, 1000)
	admin.ForStore(s.slow).ExtendNextClaimTimeout()
	s.proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
		switch {
		case m.Command != "update":
			return mongotest.Pass
		case m.N <= 10:
			return mongotest.Delay(600 * time.Millisecond)
		}
		return mongotest.Delay(300 * time.Millisecond)
	})
	s.drain(t, 1000, mongostore.RelayConfig{Batch: 100}, func() {})
	require.LessOrEqual(t, s.writes(), 40)
}

// Only writes that change a document are slow, so no cheap command shows that the server is slow.
func testClaimsThatTimeOut(t *testing.T, s slowSetup) {
	s.createOrders(t, 100)
	s.proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
		if changesDocuments(m) && m.Request.Lookup("maxTimeMS").AsInt64() < 2500 {
			return mongotest.Drop
		}
		return mongotest.Pass
	})
	leases, err := s.slow.Claim(t.Context(), mongostore.ClaimOptions{Limit: 100, LeaseFor: time.Minute})
	if err == nil {
		require.Len(t, leases, 100)
	}
	require.LessOrEqual(t, s.proxy.Seen("findAndModify"), 20)
}

// testLateCompletions applies a hook to the writes that complete leases, other than the first.
func testLateCompletions(t *testing.T, s slowSetup, hook mongotest.Hook) {
	const n = 100
	s.createOrders(t, n)
	var started, completions atomic.Int64
	firstSent := make(chan struct{})
	s.proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
		switch {
		case m.Command != "update" || started.Load() < n:
			return mongotest.Pass
		case completions.Add(1) == 1:
			close(firstSent)
			return mongotest.Delay(500 * time.Millisecond) // lets the other completions form a batch
		}
		return hook(m)
	})
	s.drain(t, n, mongostore.RelayConfig{Workers: n, LeaseFor: time.Minute}, func() {
		if started.Add(1) < n {
			<-firstSent
		}
	})
	require.LessOrEqual(t, completions.Load(), int64(24))
}

// As with an unavailable shard, no completion is answered. Waiting for each in turn would outlast a default lease.
func testCompletionsThatStayBlocked(t *testing.T, s slowSetup) {
	const n = 200
	s.createOrders(t, n)
	var started, completions atomic.Int64
	allStarted := make(chan struct{})
	s.proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
		if started.Load() < n || m.Command != "update" || !strings.Contains(m.Request.String(), `"o-`) {
			return mongotest.Pass
		}
		completions.Add(1)
		return mongotest.Drop
	})
	observe := func(e mongostore.RelayEvent) { assert.NotErrorIs(t, e.Err, context.Canceled, "the cause is a timeout") }
	_, err := s.newRelay(t, mongostore.RelayConfig{Workers: n, LeaseFor: time.Hour, Observe: observe}, func() {
		if started.Add(1) == n {
			close(allStarted)
		}
		<-allStarted
	}).Drain(t.Context())
	require.ErrorContains(t, err, "store the outcome")
	t.Logf("%d completions", completions.Load())
	require.Less(t, completions.Load(), int64(n))
}

// The repeat must come soon, because a relay that is stopping has little time for it.
func testLostLoneCompletion(t *testing.T, s slowSetup) {
	s.createOrders(t, 1)
	var timeoutMS atomic.Int64
	s.drain(t, 1, mongostore.RelayConfig{LeaseFor: time.Hour}, func() {
		s.proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
			if m.Command == "update" && timeoutMS.CompareAndSwap(0, m.Request.Lookup("maxTimeMS").AsInt64()) {
				return mongotest.Drop
			}
			return mongotest.Pass
		})
	})
	require.LessOrEqual(t, timeoutMS.Load(), int64(5000))
}

// Each execution in a write delays it, as on a server that lacks CPU. With a long OpTimeout, the batch is not overdue.
func testCompletionsThatAreSlowForTheirSize(t *testing.T, s slowSetup) {
	var err error
	s.slow, err = mongostore.New(s.slowClient, mongostore.Config{Database: s.database, OpTimeout: time.Minute})
	require.NoError(t, err)
	orderID := regexp.MustCompile(`"o-\d+"`)
	testLateCompletions(t, s, func(m *mongotest.Message) mongotest.Action {
		ids := orderID.FindAllString(m.Request.String(), -1)
		slices.Sort(ids)
		return mongotest.Delay(time.Duration(len(slices.Compact(ids))) * 35 * time.Millisecond)
	})
}

func testSlowCommitsAndLoads(t *testing.T, s slowSetup) {
	const n = 1000
	orders := s.createOrders(t, n)
	ctx, cancel := context.WithTimeout(t.Context(), mongotest.Timeout)
	defer cancel()
	s.proxy.OnRequest(mongotest.Always(mongotest.Delay(time.Second)))
	for command, call := range map[string]func(i int) error{
		"find":   func(i int) error { return s.slow.Load(ctx, orders[i].ID, new(order)) },
		"update": func(i int) error { _, err := s.slow.Commit(ctx, orders[i], mongostore.Changes{}); return err },
		"insert": func(i int) error {
			_, err := s.slow.Commit(ctx, newOrder(fmt.Sprint("new-", i)), mongostore.Changes{})
			return err
		},
	} {
		before := s.proxy.Seen(command)
		mongotest.Concurrently(n, func(i int) { assert.NoError(t, call(i)) })
		sent := s.proxy.Seen(command) - before
		t.Logf("%d %s commands", sent, command)
		require.Less(t, sent, n/5, command)
	}
}

// Large commits are sent alone. The proxy holds them, so they would keep every connection.
func TestRenewalDoesNotQueueBehindCommits(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "waits for a renewal")
	s := newSlowSetup(t, options.Client().SetMaxPoolSize(10))
	s.createOrders(t, 1)
	renewed := make(chan struct{})
	release := sync.OnceFunc(func() { close(renewed) })
	s.proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
		if m.Command == "insert" {
			return mongotest.Hold(renewed)
		}
		if m.Command == "update" && s.proxy.Seen("insert") >= 8 {
			release()
		}
		return mongotest.Pass
	})
	s.drain(t, 1, mongostore.RelayConfig{LeaseFor: 12 * time.Second}, sync.OnceFunc(func() { s.commitLargeExecutions(t) }))
}

func (s slowSetup) commitLargeExecutions(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), mongotest.Timeout)
	defer cancel()
	mongotest.Concurrently(30, func(i int) {
		large := &struct {
			mongostore.Header
			Text string
		}{mongostore.Header{ID: fmt.Sprint("large-", i)}, strings.Repeat("x", 70<<10)}
		_, err := s.slow.Commit(ctx, large, mongostore.Changes{})
		assert.NoError(t, err)
	})
}

// The first completion is lost. Its repeat has no priority, and commits keep the pool busy for longer than OpTimeout.
func TestRepeatedCompletionDoesNotTimeOutBehindCommits(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "waits for OpTimeout")
	s := newSlowSetup(t, options.Client().SetMaxPoolSize(10))
	s.createOrders(t, 1)
	var commits sync.WaitGroup
	defer commits.Wait()
	var dropped atomic.Bool
	full, released := make(chan struct{}), make(chan struct{})
	s.drain(t, 1, mongostore.RelayConfig{LeaseFor: time.Hour}, func() {
		s.proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
			switch {
			case m.Command == "insert":
				if m.N == 8 {
					close(full)
				}
				return mongotest.Hold(released)
			case m.Command == "update" && !dropped.Swap(true):
				time.AfterFunc(14*time.Second, func() { close(released) })
				return mongotest.Drop
			}
			return mongotest.Pass
		})
		commits.Go(func() { s.commitLargeExecutions(t) })
		<-full
	})
}

func TestIdleRelayStopsWithFewCommandsIfItsNotificationIsRefused(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "starts a server for its fail point")
	node := mongotest.Start(t, mongotest.Options{}).Node(0)
	sent := mongotest.Commands{IncludeNotifier: true}
	store := newStore(t, node.Client(options.Client().SetAppName("refused").SetMonitor(sent.Monitor())), "refused", mongostore.Config{})
	relay := newEventRelay(t, store, acceptEvent)
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	ended := make(chan error)
	go func() { ended <- relay.Run(ctx) }()
	isWaiting := func() bool { return slices.Contains(sent.Names(), "getMore") }
	require.Eventually(t, isWaiting, mongotest.Timeout, time.Millisecond)
	mongotest.FailCommand(t, node.Client(), mongotest.FailPoint{Commands: []string{"aggregate"}, AppName: "refused", ErrorCode: 13})
	sent.Reset()
	stop()
	require.NoError(t, <-ended)
	t.Logf("%d commands", len(sent.Names()))
	require.LessOrEqual(t, len(sent.Names()), 25)
}

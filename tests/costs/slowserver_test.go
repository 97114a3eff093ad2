package costs_test

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/event"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// TestSlowServer uses the default settings on a server with a round trip of 300 ms and writes of 2 s.
func TestSlowServer(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "waits for slow writes")
	node := mongotest.Start(t, mongotest.Options{ReplicaSet: true}).Node(0)
	mongotest.FailCommand(t, node.Client(), mongotest.FailPoint{
		Commands: []string{"insert", "update", "findAndModify"}, AppName: "slow", Block: 2 * time.Second,
	})
	var scenarios sync.WaitGroup // the scenarios mostly sleep, so they should not use up -parallel slots
	for name, scenario := range map[string]func(t *testing.T, fast, slow *mongostore.Store, proxy *mongotest.Proxy){
		"Drain": testSlowDrain, "Run": testSlowRun, "CancelledTimer": testSlowCancelledTimer, "LostReply": testSlowLostReply,
	} {
		scenarios.Go(func() {
			t.Run(name, func(t *testing.T) {
				fast := newStore(t, node.Client(), name, mongostore.Config{})
				proxy := mongotest.NewProxy(t, node.Addr())
				proxy.OnReply(mongotest.Always(mongotest.Delay(300 * time.Millisecond)))
				proxy.ShowHousekeeping(true)
				slow, err := mongostore.New(node.Client(mongotest.Through(proxy).SetAppName("slow").SetRetryWrites(false)), mongostore.Config{Database: name})
				require.NoError(t, err)
				scenario(t, fast, slow, proxy)
			})
		})
	}
	scenarios.Wait()
}

// commitEvents creates n executions with one event each.
func commitEvents(t *testing.T, store *mongostore.Store, n int) {
	t.Helper()
	for i := range n {
		_, err := store.Commit(t.Context(), newOrder(fmt.Sprint("o-", i)), mongostore.Changes{Emits: []mongostore.Emit{{Event: i}}})
		require.NoError(t, err)
	}
}

// newEventRelay returns a relay with default settings that delivers events to handle.
func newEventRelay(t *testing.T, store *mongostore.Store, handle func(context.Context, mongostore.OutboxEntry) error) *mongostore.Relay {
	t.Helper()
	relay, err := store.NewRelay(mongostore.Handlers{
		Outbox: handle,
		Spawn:  func(context.Context, mongostore.SpawnEntry) error { return nil },
		Timer:  func(context.Context, mongostore.Timer) error { return nil },
	}, mongostore.RelayConfig{})
	require.NoError(t, err)
	return relay
}

func acceptEvent(context.Context, mongostore.OutboxEntry) error { return nil }

func testSlowDrain(t *testing.T, fast, slow *mongostore.Store, _ *mongotest.Proxy) {
	commitEvents(t, fast, 3)
	n, err := newEventRelay(t, slow, acceptEvent).Drain(t.Context())
	require.NoError(t, err)
	require.Equal(t, 3, n)
}

func testSlowRun(t *testing.T, fast, slow *mongostore.Store, _ *mongotest.Proxy) {
	commitEvents(t, fast, 3)
	mongotest.RunInBackground(t, newEventRelay(t, slow, acceptEvent).Run)
	require.Eventually(t, func() bool {
		stats, err := fast.Stats(t.Context())
		return err == nil && stats.Pending == 0
	}, time.Minute, 100*time.Millisecond)
}

func testSlowCancelledTimer(t *testing.T, fast, slow *mongostore.Store, _ *mongotest.Proxy) {
	o := newOrder("o")
	for _, op := range []mongostore.TimerOp{{Path: "p", FireAt: time.Unix(1, 0)}, {Path: "p", Cancel: true}} {
		_, err := fast.Commit(t.Context(), o, mongostore.Changes{Timers: []mongostore.TimerOp{op}})
		require.NoError(t, err)
	}
	leases, err := slow.Claim(t.Context(), mongostore.ClaimOptions{})
	require.NoError(t, err)
	require.Empty(t, leases)
}

func testSlowLostReply(t *testing.T, _, slow *mongostore.Store, proxy *mongotest.Proxy) {
	proxy.OnReply(mongotest.Once(mongotest.Cut, "insert"))
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	_, err := slow.Commit(ctx, newOrder("o"), mongostore.Changes{})
	require.NoError(t, err)
}

// The proxy drops the writes that take a lease, and passes all other commands.
func TestClaimTimeoutReturnsError(t *testing.T) {
	t.Parallel()
	server := mongotest.Standalone(t)
	client, database := server.Database(t)
	commitEvents(t, newStore(t, client, database, mongostore.Config{}), 3)
	proxy := mongotest.NewProxy(t, server.Addr(t))
	proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
		if changesDocuments(m) {
			return mongotest.Drop
		}
		return mongotest.Pass
	})
	store, err := mongostore.New(server.Client(t, mongotest.Through(proxy)), mongostore.Config{Database: database, OpTimeout: 500 * time.Millisecond})
	require.NoError(t, err)
	_, err = store.Claim(t.Context(), mongostore.ClaimOptions{})
	require.True(t, mongo.IsTimeout(err), "Claim: %v", err)
	_, err = newEventRelay(t, store, acceptEvent).Drain(t.Context())
	require.True(t, mongo.IsTimeout(err), "Drain: %v", err)
}

func TestClaimWaitsAgainForAConnection(t *testing.T) {
	t.Parallel()
	leases, err := claimWithBusyPool(t, mongostore.ClaimOptions{})
	require.NoError(t, err)
	require.Len(t, leases, 3)
}

func TestClaimDoesNotWaitForAConnectionUntilItsLeaseEnds(t *testing.T) {
	t.Parallel()
	leases, err := claimWithBusyPool(t, mongostore.ClaimOptions{LeaseFor: time.Second})
	require.True(t, mongo.IsTimeout(err), "%v", err)
	require.Empty(t, leases)
}

// claimWithBusyPool holds the client's only connection from the claim's query until its write has timed out.
func claimWithBusyPool(t *testing.T, opts mongostore.ClaimOptions) ([]*mongostore.Lease, error) {
	t.Helper()
	server := mongotest.Standalone(t)
	direct, database := server.Database(t)
	commitEvents(t, newStore(t, direct, database, mongostore.Config{}), 3)
	var client *mongo.Client
	var hasQueried atomic.Bool
	isTaken := make(chan struct{})
	held, release := context.WithCancel(t.Context())
	defer release()
	client = server.Client(t, options.Client().SetMaxPoolSize(1).
		SetMonitor(&event.CommandMonitor{Started: func(_ context.Context, e *event.CommandStartedEvent) {
			if hasQueried.Store(e.CommandName == "find" && held.Err() == nil); e.DatabaseName == "busy" {
				close(isTaken)
				<-held.Done()
			}
		}}).
		SetPoolMonitor(&event.PoolMonitor{Event: func(e *event.PoolEvent) {
			switch {
			case e.Type == event.ConnectionCheckOutStarted && hasQueried.Swap(false):
				go client.Database("busy").RunCommand(t.Context(), bson.M{"ping": 1})
				<-isTaken
			case e.Type == event.ConnectionCheckOutFailed:
				release()
			}
		}}))
	store, err := mongostore.New(client, mongostore.Config{Database: database})
	require.NoError(t, err)
	leases, err := store.Claim(t.Context(), opts)
	require.Error(t, held.Err(), "the claim never waited for the connection")
	return leases, err
}

// Only writes that change a document are slow here, so no cheap command shows how slow the server is.
func TestClaimAdaptsToSlowWrites(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "waits for slow writes")
	const slow = 3 * time.Second
	for name, interruptible := range map[string]bool{"AppliedAfterTheirTimeout": false, "InterruptedAtTheirTimeout": true} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			server := mongotest.Standalone(t)
			client, database := server.Database(t)
			commitEvents(t, newStore(t, client, database, mongostore.Config{}), 3)
			proxy := mongotest.NewProxy(t, server.Addr(t))
			proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
				switch {
				case !changesDocuments(m):
					return mongotest.Pass
				case interruptible && m.Request.Lookup("maxTimeMS").AsInt64() < slow.Milliseconds():
					return mongotest.Drop
				}
				return mongotest.Delay(slow)
			})
			store, err := mongostore.New(server.Client(t, mongotest.Through(proxy)), mongostore.Config{Database: database, OpTimeout: 20 * time.Second})
			require.NoError(t, err)
			n, err := newEventRelay(t, store, func(_ context.Context, e mongostore.OutboxEntry) error {
				assert.Equal(t, 1, e.Attempt)
				return nil
			}).Drain(t.Context())
			require.NoError(t, err)
			require.Equal(t, 3, n)
		})
	}
}

// changesDocuments reports whether a command is a write, other than one that only waits for the journal.
func changesDocuments(m *mongotest.Message) bool {
	return m.Command == "findAndModify" || m.Command == "update" && !slices.Equal(lookupKeys(m.Request, "updates", "0", "q"), []string{"_id"})
}

// lookupKeys returns the keys of the subdocument at path in a command.
func lookupKeys(command bson.Raw, path ...string) (keys []string) {
	doc, _ := command.Lookup(path...).DocumentOK()
	elements, _ := doc.Elements()
	for _, e := range elements {
		keys = append(keys, e.Key())
	}
	return keys
}

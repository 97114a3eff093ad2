package mongotest

import (
	"context"
	"errors"
	"os"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/testenv/mongod"
	"github.com/execstore/mongostore/internal/testenv/proxy"
)

// Server is a running MongoDB server that tests share. It is safe for concurrent use.
type Server struct {
	uri     string
	sharded bool
	stop    func() // nil if this process did not start the server

	mu     sync.Mutex
	client *mongo.Client                // shared client that Database returns
	idle   map[string][]*pooledDatabase // unused databases by schema name, for IndexedDatabase
}

// sharedServers holds the shared server of each topology, which is started on first use.
var sharedServers = map[mongod.Topology]*lazyServer{
	mongod.StandaloneServer: {}, mongod.ReplicaSetOfOne: {}, mongod.ShardedServer: {},
}

type lazyServer struct {
	mu     sync.Mutex
	server *Server
	err    error
}

// Standalone returns the standalone server that all tests of this process share. It fails the test if no
// server is available.
func Standalone(tb testing.TB) *Server {
	tb.Helper()
	return sharedServer(tb, mongod.StandaloneServer)
}

// ReplicaSet returns the single-node replica set that all tests of this process share. It fails the test if
// no server is available.
func ReplicaSet(tb testing.TB) *Server {
	tb.Helper()
	return sharedServer(tb, mongod.ReplicaSetOfOne)
}

// Sharded returns the cluster of two shards and two routers that all tests of this process share. It fails
// the test if no cluster is available. A collection stays on one shard until [mongod.ShardCollection] is called.
func Sharded(tb testing.TB) *Server {
	tb.Helper()
	return sharedServer(tb, mongod.ShardedServer)
}

// AnyServer returns a shared server for a test that works on every topology. That is the [Standalone], which is the
// cheapest, unless [WantsSharded] or [WantsReplicaSet].
func AnyServer(tb testing.TB) *Server {
	tb.Helper()
	switch {
	case WantsSharded():
		return Sharded(tb)
	case WantsReplicaSet():
		return ReplicaSet(tb)
	default:
		return Standalone(tb)
	}
}

func sharedServer(tb testing.TB, topology mongod.Topology) *Server {
	tb.Helper()
	server, err := Shared(topology)
	if err != nil {
		tb.Fatal(err)
	}
	return server
}

// Shared is like [Standalone], [ReplicaSet] and [Sharded] but returns an error, for runnable examples, which
// have no testing.TB.
func Shared(topology mongod.Topology) (*Server, error) {
	s := sharedServers[topology]
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.server == nil && s.err == nil {
		// Do not use a test's context, because the server outlives the test.
		s.server, s.err = Open(context.Background(), topology, mongod.OpenOptions{CacheGB: 1, Memory: true})
	}
	return s.server, s.err
}

// checkSharedServers calls CheckBeforeStop for each shared server that this process started, except the
// sharded cluster, whose members keep cursors and sessions open on each other.
func checkSharedServers() error {
	var errs []error
	for _, s := range sharedServers {
		s.mu.Lock()
		if CheckBeforeStop != nil && s.server != nil && s.server.stop != nil && !s.server.sharded {
			errs = append(errs, CheckBeforeStop(s.server.uri))
		}
		s.mu.Unlock()
	}
	return errors.Join(errs...)
}

// stopShared stops the shared servers. The next use starts them again.
func stopShared() {
	for _, s := range sharedServers {
		s.mu.Lock()
		if s.server != nil {
			s.server.Stop()
			s.server = nil
		}
		s.mu.Unlock()
	}
}

// Stop disconnects the shared client, and stops the server if this process started it.
func (s *Server) Stop() {
	s.mu.Lock()
	client := s.client
	idle := s.idle
	s.client = nil
	s.idle = nil
	s.mu.Unlock()
	if client != nil {
		ctx, cancel := context.WithTimeout(context.Background(), Timeout)
		defer cancel()
		for _, databases := range idle {
			for _, pooled := range databases {
				_ = pooled.db.Drop(ctx) // the server may outlive this process
			}
		}
		_ = client.Disconnect(ctx) // best effort during shutdown
	}
	if s.stop != nil {
		s.stop()
	}
}

// URI returns the connection string.
func (s *Server) URI() string { return s.uri }

// IsOwned reports whether this process started the server, so that no other program knows it.
func (s *Server) IsOwned() bool { return s.stop != nil }

// IsSharded reports whether the URI leads to the routers of a sharded cluster.
func (s *Server) IsSharded() bool { return s.sharded }

// Addr returns the host:port of the server, the primary of a replica set, or the first router, for use with
// [NewProxy]. With several routers, connect to the proxy's URI: a client with [Through] also uses the others.
func (s *Server) Addr(tb testing.TB) string {
	tb.Helper()
	addr, err := proxy.AddrOf(tb.Context(), s.uri)
	require.NoError(tb, err)
	return addr
}

// Client returns a new client, with opts applied in order after the server's URI. The client is disconnected
// when the test ends.
func (s *Server) Client(tb testing.TB, opts ...*options.ClientOptions) *mongo.Client {
	tb.Helper()
	return Connect(tb, s.uri, opts...)
}

// Connect returns a client for uri, with opts applied in order after it. The client is disconnected when the
// test ends.
func Connect(tb testing.TB, uri string, opts ...*options.ClientOptions) *mongo.Client {
	tb.Helper()
	// The driver sometimes discovers a server only on the second heartbeat, by default after 10 s.
	base := options.Client().ApplyURI(uri).SetHeartbeatInterval(time.Second).SetServerMonitor(preventSecondPoolClear())
	client, err := mongo.Connect(append([]*options.ClientOptions{base}, opts...)...)
	require.NoError(tb, err)
	tb.Cleanup(func() {
		ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
		defer cancel()
		_ = client.Disconnect(ctx) // the test may have killed the server
	})
	return client
}

// Database returns a shared client and the name of a database that is private to the test and dropped when
// the test ends.
func (s *Server) Database(tb testing.TB) (*mongo.Client, string) {
	tb.Helper()
	client, err := s.sharedClient()
	require.NoError(tb, err)
	name := mongod.DatabaseName(tb.Name())
	tb.Cleanup(func() {
		ctx, cancel := context.WithTimeout(context.Background(), Timeout)
		defer cancel()
		if err := client.Database(name).Drop(ctx); err != nil {
			tb.Errorf("cannot drop test database: %v", err)
		}
	})
	return client, name
}

func (s *Server) sharedClient() (*mongo.Client, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.client != nil {
		return s.client, nil
	}
	client, err := mongo.Connect(options.Client().ApplyURI(s.uri))
	if err != nil {
		return nil, err
	}
	s.client = client
	return client, nil
}

// WantsSharded reports whether the store contract and the outbox suite must run on the [Sharded] cluster. That is
// so if its URI is set in the environment, as make test/sharded does.
func WantsSharded() bool { return os.Getenv(mongod.EnvShardedURI) != "" }

// WantsReplicaSet reports whether the tests that work on every topology must use the [ReplicaSet], as under make test/race.
func WantsReplicaSet() bool { return os.Getenv("MONGOSTORE_TEST_TOPOLOGY") == "replicaset" }

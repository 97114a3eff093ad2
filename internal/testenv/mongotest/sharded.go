package mongotest

import (
	"context"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/testenv/mongod"
)

// ShardedOptions configures the private cluster that [StartSharded] creates.
type ShardedOptions struct {
	Shards    int      // defaults to 2
	Routers   int      // defaults to 2
	Members   int      // members of each shard; defaults to 1
	ShardArgs []string // additional arguments for each shard member
}

// ShardedCluster is a sharded cluster that is private to one test, which may move its chunks and kill,
// restart and pause its shards and routers. It is stopped when the test ends. Its methods fail the test on
// error, and those that deal with chunks need a shard key of one field.
type ShardedCluster struct {
	tb      testing.TB
	uri     string
	admin   *mongo.Client
	shards  []*Cluster
	routers []*Node
}

var findShardedBinary = sync.OnceValues(func() (string, error) { return sources().ShardedBinary(context.Background()) })

// StartSharded starts a private sharded cluster with its balancer stopped. Like [Start], it skips the test if
// there is no local mongod, or no mongos beside it.
func StartSharded(tb testing.TB, opts ShardedOptions) *ShardedCluster {
	tb.Helper()
	deferElections(tb, opts.Members)
	RequireMongod(tb)
	binary, err := findShardedBinary()
	if err != nil {
		tb.Skipf("this test needs a local mongos executable: %v", err)
	}
	ctx, cancel := context.WithTimeout(context.Background(), mongod.ShardedStartTimeout)
	defer cancel()
	started, err := mongod.StartSharded(ctx, mongod.ShardedConfig{
		Binary: binary, Shards: opts.Shards, Routers: opts.Routers, Members: opts.Members, ShardArgs: opts.ShardArgs, Memory: true,
	})
	require.NoError(tb, err)
	tb.Cleanup(started.Stop)
	c := &ShardedCluster{tb: tb, uri: started.URI(), admin: Connect(tb, started.URI())}
	for _, members := range started.Shards() {
		shard := &Cluster{tb: tb, opts: Options{ReplicaSet: true}}
		for _, p := range members {
			shard.nodes = append(shard.nodes, &Node{shard, p})
		}
		c.shards = append(c.shards, shard)
	}
	for _, p := range started.Routers() {
		router := &Cluster{tb: tb, router: true}
		router.nodes = []*Node{{router, p}}
		c.routers = append(c.routers, router.nodes[0])
	}
	return c
}

// URI returns a connection string that names all routers.
func (c *ShardedCluster) URI() string { return c.uri }

// Client returns a client for all routers, with opts applied in order after the URI. The client is
// disconnected when the test ends.
func (c *ShardedCluster) Client(opts ...*options.ClientOptions) *mongo.Client {
	c.tb.Helper()
	return Connect(c.tb, c.uri, opts...)
}

// Server returns the cluster as a [Server], for fixtures that take one.
func (c *ShardedCluster) Server() *Server {
	server := &Server{uri: c.uri, sharded: true}
	c.tb.Cleanup(server.Stop)
	return server
}

// Shard returns the replica set of the shard with index i. Its clients bypass the routers.
func (c *ShardedCluster) Shard(i int) *Cluster { return c.shards[i] }

// Router returns the mongos with index i.
func (c *ShardedCluster) Router(i int) *Node { return c.routers[i] }

// Database creates a database with the given primary shard and returns its name.
func (c *ShardedCluster) Database(primaryShard int) string {
	c.tb.Helper()
	name := mongod.DatabaseName(c.tb.Name())
	c.must(func(ctx context.Context) error {
		return mongod.CreateDatabase(ctx, c.admin, name, mongod.ShardName(primaryShard))
	})
	return name
}

// ShardCollection is [mongod.ShardCollection].
func (c *ShardedCluster) ShardCollection(db, coll string, key bson.D) {
	c.tb.Helper()
	c.must(func(ctx context.Context) error { return mongod.ShardCollection(ctx, c.admin, db+"."+coll, key) })
}

// Distribute is [mongod.Distribute].
func (c *ShardedCluster) Distribute(db, coll string, boundaries ...string) {
	c.tb.Helper()
	c.must(func(ctx context.Context) error { return mongod.Distribute(ctx, c.admin, db+"."+coll, boundaries...) })
}

// ShardOf is [mongod.ShardOf], but returns the shard's index.
func (c *ShardedCluster) ShardOf(db, coll, keyValue string) int {
	c.tb.Helper()
	var name string
	c.must(func(ctx context.Context) (err error) {
		name, err = mongod.ShardOf(ctx, c.admin, db+"."+coll, keyValue)
		return err
	})
	for i := range c.shards {
		if mongod.ShardName(i) == name {
			return i
		}
	}
	c.tb.Fatalf("%q is on the unknown shard %q", keyValue, name)
	return 0
}

// ValuesOn is [mongod.ValuesOn].
func (c *ShardedCluster) ValuesOn(db, coll string, shard, n int) (values []string) {
	c.tb.Helper()
	c.must(func(ctx context.Context) (err error) {
		values, err = mongod.ValuesOn(ctx, c.admin, db+"."+coll, mongod.ShardName(shard), n)
		return err
	})
	return values
}

// MoveChunkOf is [mongod.MoveChunkOf].
func (c *ShardedCluster) MoveChunkOf(db, coll, keyValue string, to int) {
	c.tb.Helper()
	c.must(func(ctx context.Context) error {
		return mongod.MoveChunkOf(ctx, c.admin, db+"."+coll, keyValue, mongod.ShardName(to))
	})
}

// MoveRandomChunk is [mongod.MoveRandomChunk]. It returns its error, so that a goroutine can call it in a
// loop while the test injects faults.
func (c *ShardedCluster) MoveRandomChunk(db, coll string) error {
	ctx, cancel := context.WithTimeout(context.Background(), Timeout)
	defer cancel()
	return mongod.MoveRandomChunk(ctx, c.admin, db+"."+coll)
}

func (c *ShardedCluster) must(run func(context.Context) error) {
	c.tb.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), Timeout)
	defer cancel()
	require.NoError(c.tb, run(ctx))
}

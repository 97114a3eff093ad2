package mongostore_test

import (
	"context"
	"fmt"
	"testing"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// exampleStore returns a Store on a fresh database. A real program calls mongostore.Connect, or
// mongostore.New with an existing client.
func exampleStore(cfg mongostore.Config) (store *mongostore.Store, done func()) {
	tb := &exampleTB{}
	store, _ = newExampleStore(tb, mongotest.Standalone(tb), cfg)
	return store, tb.cleanUp
}

// exampleReplicaSet is like exampleStore, but supports transactions and also returns the client.
func exampleReplicaSet() (store *mongostore.Store, client *mongo.Client, done func()) {
	tb := &exampleTB{}
	store, client = newExampleStore(tb, mongotest.ReplicaSet(tb), mongostore.Config{})
	return store, client, tb.cleanUp
}

func newExampleStore(tb *exampleTB, server *mongotest.Server, cfg mongostore.Config) (*mongostore.Store, *mongo.Client) {
	client, database := server.Database(tb)
	cfg.Database = database
	store, err := mongostore.New(client, cfg)
	check(err)
	check(store.Setup(context.Background()))
	return store, client
}

// exampleProxy is like exampleStore, but connects through a proxy that can drop replies.
func exampleProxy(cfg mongostore.Config) (store *mongostore.Store, proxy *mongotest.Proxy, done func()) {
	tb := &exampleTB{}
	server := mongotest.Standalone(tb)
	_, cfg.Database = server.Database(tb)
	proxy = mongotest.NewProxy(tb, server.Addr(tb))
	store, err := mongostore.New(mongotest.Connect(tb, proxy.URI()), cfg)
	check(err)
	return store, proxy, tb.cleanUp
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}

// exampleTB is a minimal testing.TB, because package mongotest needs one and examples have none.
type exampleTB struct {
	testing.TB
	cleanups []func()
}

func (tb *exampleTB) Helper()                   {}
func (tb *exampleTB) Name() string              { return "Example" }
func (tb *exampleTB) Context() context.Context  { return context.Background() }
func (tb *exampleTB) Cleanup(f func())          { tb.cleanups = append(tb.cleanups, f) }
func (tb *exampleTB) Logf(string, ...any)       {}
func (tb *exampleTB) Errorf(f string, a ...any) { panic(fmt.Sprintf(f, a...)) }
func (tb *exampleTB) Fatal(a ...any)            { panic(fmt.Sprint(a...)) }
func (tb *exampleTB) FailNow()                  { panic("failed") }

func (tb *exampleTB) cleanUp() {
	for i := len(tb.cleanups) - 1; i >= 0; i-- {
		tb.cleanups[i]()
	}
}

// This example shards the executions of a store that is connected to the routers of a sharded cluster.
func ExampleStore_Shard() {
	ctx := context.Background()
	store, err := mongostore.Connect(ctx, "mongodb://router1:27017,router2:27017", mongostore.Config{Database: "orders"})
	check(err)
	defer func() { check(store.Close(ctx)) }()

	check(store.Shard(ctx, mongostore.ShardOptions{}))
}

// This example gives each of four shards a quarter of the executions, whose IDs are random lowercase UUIDs.
func ExampleStore_Shard_ranges() {
	ctx := context.Background()
	store, err := mongostore.Connect(ctx, "mongodb://router1:27017,router2:27017", mongostore.Config{Database: "orders"})
	check(err)
	defer func() { check(store.Close(ctx)) }()

	check(store.Shard(ctx, mongostore.ShardOptions{SplitAt: []string{"4", "8", "c"}}))
}

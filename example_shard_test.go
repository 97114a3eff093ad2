package mongostore_test

import (
	"context"

	"github.com/execstore/mongostore"
)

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

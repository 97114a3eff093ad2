package mongod

import (
	"context"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"strings"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/base/mongox"
)

// The functions in this file take a client of a router and a namespace ns of the form "database.collection".

// CreateDatabase creates a database whose unsharded collections are on the given shard.
func CreateDatabase(ctx context.Context, client *mongo.Client, name, primaryShard string) error {
	return runAdmin(ctx, client, bson.D{{Key: "enableSharding", Value: name}, {Key: "primaryShard", Value: primaryShard}})
}

// ShardCollection shards a collection. An empty collection with a hashed key gets chunks on all shards; any
// other stays on the primary shard until [Distribute] is called.
func ShardCollection(ctx context.Context, client *mongo.Client, ns string, key bson.D) error {
	db, name, _ := strings.Cut(ns, ".")
	coll := client.Database(db).Collection(name)
	err := coll.FindOne(ctx, bson.D{}).Err()
	if err == nil { // the server creates the key's index only for an empty collection
		_, err = coll.Indexes().CreateOne(ctx, mongo.IndexModel{Keys: key})
	}
	if err != nil && !errors.Is(err, mongo.ErrNoDocuments) {
		return fmt.Errorf("cannot index the shard key of %s: %w", ns, err)
	}
	return runAdmin(ctx, client, bson.D{{Key: "shardCollection", Value: ns}, {Key: "key", Value: key}})
}

// Distribute splits a collection into ranges and moves range i to shard i, wrapping around after the last
// shard. A hashed key takes no boundaries and is split evenly. A ranged key is split at the boundaries, which
// must be ascending and leave a range for every shard.
func Distribute(ctx context.Context, client *mongo.Client, ns string, boundaries ...string) error {
	r, err := readRouting(ctx, client, ns)
	if err != nil {
		return err
	}
	shards, err := listShards(ctx, client)
	if err != nil {
		return err
	}
	points, err := r.splitPoints(len(shards), boundaries)
	if err != nil {
		return err
	}
	for _, point := range points {
		if err := r.splitAt(ctx, point); err != nil {
			return err
		}
	}
	chunks, err := r.chunks(ctx)
	if err != nil {
		return err
	}
	share := 0
	for _, c := range chunks {
		if share < len(points) && c.startsAt(points[share]) {
			share++
		}
		if err := r.move(ctx, c, shards[share%len(shards)]); err != nil {
			return err
		}
	}
	return nil
}

// MoveChunkOf moves the chunk that holds a value of the shard key to the named shard, unless it is there. It
// waits until the old copies are deleted, so the chunk can move back at once.
func MoveChunkOf(ctx context.Context, client *mongo.Client, ns, keyValue, to string) error {
	r, err := readRouting(ctx, client, ns)
	if err != nil {
		return err
	}
	c, err := r.chunkOf(ctx, keyValue)
	if err != nil {
		return err
	}
	return r.move(ctx, c, to)
}

// MoveRandomChunk moves a random chunk to a random other shard, and waits like [MoveChunkOf].
func MoveRandomChunk(ctx context.Context, client *mongo.Client, ns string) error {
	r, err := readRouting(ctx, client, ns)
	if err != nil {
		return err
	}
	chunks, err := r.chunks(ctx)
	if err != nil {
		return err
	}
	shards, err := listShards(ctx, client)
	if err != nil {
		return err
	}
	if len(chunks) == 0 || len(shards) < 2 {
		return fmt.Errorf("no chunk of %s can move: there are %d chunks and %d shards", ns, len(chunks), len(shards))
	}
	c := chunks[rand.IntN(len(chunks))]
	others := slices.DeleteFunc(shards, func(shard string) bool { return shard == c.Shard })
	return r.move(ctx, c, others[rand.IntN(len(others))])
}

// splitPoints returns the values of the shard key at which [Distribute] splits the collection.
func (r *routing) splitPoints(shards int, boundaries []string) (points []any, err error) {
	switch {
	case r.hashed && len(boundaries) > 0:
		return nil, fmt.Errorf("%s has a hashed key, which takes no boundaries", r.ns)
	case r.hashed:
		halfShare := math.MaxInt64 / int64(shards)
		for i := 1; i < shards; i++ {
			points = append(points, int64(2*i-shards)*halfShare)
		}
		return points, nil
	case len(boundaries) < shards-1 || !slices.IsSorted(boundaries):
		return nil, fmt.Errorf("%s has a ranged key, which needs at least %d ascending boundaries", r.ns, shards-1)
	}
	for _, boundary := range slices.Compact(slices.Clone(boundaries)) {
		points = append(points, boundary)
	}
	return points, nil
}

func (r *routing) splitAt(ctx context.Context, point any) error {
	c, err := r.chunkAt(ctx, point)
	if err != nil || c.startsAt(point) {
		return err
	}
	return runAdmin(ctx, r.client, bson.D{{Key: "split", Value: r.ns}, {Key: "middle", Value: bson.D{{Key: r.field, Value: point}}}})
}

// move names the chunk by its bounds, because that works for both hashed and ranged keys.
func (r *routing) move(ctx context.Context, c chunk, to string) error {
	if c.Shard == to {
		return nil
	}
	return runAdmin(ctx, r.client, bson.D{
		{Key: "moveChunk", Value: r.ns},
		{Key: "bounds", Value: bson.A{c.Min, c.Max}},
		{Key: "to", Value: to},
		{Key: "_waitForDelete", Value: true},
	})
}

// Server error codes of a command that met another change of the cluster's metadata.
const (
	codeLockBusy             = 46
	codeConflictingOperation = 117
)

// runAdmin runs a command on the admin database. It waits for its turn, because a shard takes part in only
// one migration at a time and tests share clusters.
func runAdmin(ctx context.Context, client *mongo.Client, command bson.D) error {
	for {
		err := client.Database("admin").RunCommand(ctx, command).Err()
		if err == nil {
			return nil
		}
		busy := mongox.HasCode(err, codeLockBusy) || mongox.HasCode(err, codeConflictingOperation)
		if !busy || ctx.Err() != nil {
			return fmt.Errorf("%s %v: %w", command[0].Key, command[0].Value, err)
		}
		time.Sleep(50 * time.Millisecond)
	}
}

package shardkey

import (
	"context"
	"errors"
	"fmt"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/wait"
	"github.com/execstore/mongostore/internal/storage/indexes"
)

// Request asks for a collection to be sharded.
type Request struct {
	// Collection need not exist before the setup.
	Collection *mongo.Collection
	// Key has one field.
	Key Key
	// SplitAt optionally lists ascending values of a ranged key. The ranges between them go to the shards in turn.
	SplitAt []string
}

// Shard checks the requests, calls setUp, and shards the collections. Every step is skipped if its result
// exists, so concurrent and repeated calls are safe. withTimeout limits the checks. Only ctx limits the rest,
// because index builds and migrations can take hours.
//
// It returns an *indexes.MismatchError, and changes nothing, if the server is not a router, or if a collection
// has another shard key or a unique index that prevents sharding.
func Shard(ctx context.Context, withTimeout func(context.Context) (context.Context, context.CancelFunc), setUp func(context.Context) error, requests ...Request) error {
	checkCtx, cancel := withTimeout(ctx)
	defer cancel()
	if err := requireRouter(checkCtx, requests[0].Collection.Database().Client()); err != nil {
		return err
	}
	for _, r := range requests {
		if err := r.check(checkCtx); err != nil {
			return err
		}
	}
	if err := setUp(ctx); err != nil {
		return err
	}
	for _, r := range requests {
		if err := r.apply(ctx); err != nil {
			return err
		}
	}
	return nil
}

func requireRouter(ctx context.Context, client *mongo.Client) error {
	server, err := mongox.Hello(ctx, client)
	if err == nil && !server.Router {
		return &indexes.MismatchError{Name: "client", Reason: "must be connected to a router (mongos); call Setup on a replica set or standalone"}
	}
	return err
}

func (r Request) check(ctx context.Context) error {
	if done, err := r.isSharded(ctx); done || err != nil {
		return err
	}
	existing, err := r.Collection.Indexes().ListSpecifications(ctx)
	if err != nil {
		return err
	}
	for _, index := range existing {
		if index.Unique != nil && *index.Unique && index.Name != "_id_" && index.KeysDocument.Index(0).Key() != r.Key.Field() {
			reason := fmt.Sprintf("is a unique index, which shards cannot enforce with the shard key %s; drop it or make it non-unique", r.Key)
			return &indexes.MismatchError{Name: r.Collection.Name() + "." + index.Name, Reason: reason}
		}
	}
	return nil
}

// isSharded reports whether the collection has the requested key. Any other key is an error.
func (r Request) isSharded(ctx context.Context) (bool, error) {
	layout, err := Read(ctx, r.Collection)
	if err != nil || layout.Key == nil {
		return false, err
	}
	if layout.Key.String() != r.Key.String() {
		reason := fmt.Sprintf("is already sharded by %s, but this call needs the shard key %s", layout.Key, r.Key)
		return false, &indexes.MismatchError{Name: r.Collection.Name(), Reason: reason + reshardAdvice}
	}
	return true, nil
}

func (r Request) apply(ctx context.Context) error {
	if err := ensure(ctx, r.isSharded, r.shardCollection); err != nil || len(r.SplitAt) == 0 {
		return err
	}
	layout, err := Read(ctx, r.Collection)
	if err == nil {
		err = layout.split(ctx, r.SplitAt)
	}
	if err == nil {
		err = layout.distribute(ctx, r.SplitAt)
	}
	return err
}

// shardCollection creates the index for the shard key, and then shards the collection. The server creates that index itself only
// for an empty collection. The store's own index on the same field may not qualify, because a partial index cannot support a shard
// key.
func (r Request) shardCollection(ctx context.Context) error {
	if r.Key.IsHashed() { // the only ranged key is _id, which always has an index
		_, err := r.Collection.Indexes().CreateOne(ctx, mongo.IndexModel{Keys: bson.D(r.Key)})
		if err != nil && !mongox.HasCode(err, mongox.CodeIndexOptionsConflict) { // the index exists under another name
			return err
		}
	}
	return runAdmin(ctx, r.Collection, "shardCollection", bson.D{{Key: "key", Value: bson.D(r.Key)}})
}

// busyCodes mean that a command conflicted with another change to the cluster, or with an open transaction: LockTimeout, LockBusy,
// ConflictingOperationInProgress and StaleConfig.
var busyCodes = []int{24, 46, 117, 13388}

// ensure calls the function change unless isDone reports true, and repeats the call while the cluster is busy. The call may fail
// because another process has just made the same change, so ensure checks isDone again before it returns that error.
func ensure(ctx context.Context, isDone func(context.Context) (bool, error), change func(context.Context) error) error {
	var changeErr error
	for {
		if done, err := isDone(ctx); done || err != nil {
			return err
		}
		if changeErr != nil && !mongox.HasCode(changeErr, busyCodes...) {
			return changeErr
		}
		if changeErr = change(ctx); changeErr == nil {
			return nil
		}
		if !wait.For(ctx, 100*time.Millisecond) {
			return errors.Join(ctx.Err(), changeErr)
		}
	}
}

// runAdmin runs a sharding command on coll.
func runAdmin(ctx context.Context, coll *mongo.Collection, name string, args bson.D) error {
	command := append(bson.D{{Key: name, Value: namespace(coll)}}, args...)
	return coll.Database().Client().Database("admin").RunCommand(ctx, command).Err()
}

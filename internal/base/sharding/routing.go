// Package sharding holds everything that the stores do differently behind a router (mongos). A store chooses
// its Routing once, from the server's hello reply.
package sharding

import (
	"context"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/base/rawbson"
)

// Routing builds and sends commands in the way that is safe for a topology. It is safe for concurrent use.
type Routing interface {
	KeyedRouting

	// Updates returns the statements that update the documents of n items. build returns the filter and update
	// for the items from index from up to, but excluding, index to. Its filter must select by _id, and should
	// include the shard key. hint may be nil.
	Updates(n int, hint any, build func(from, to int) (filter bson.D, update any)) []mongo.WriteModel
	// Barrier returns updates that match nothing. Once they are acknowledged, earlier writes to the documents
	// that the filters select are as durable as the write concern requires. An open transaction does not block
	// them. Each filter should hold the shard key.
	Barrier(filters []bson.D) []mongo.WriteModel
	// WriteError returns the error of a write, wrapped in an *UnconfirmedError if the write may have been
	// applied although the server reports that a statement failed.
	WriteError(err error) error

	// Poll runs a query for work. If partial is true, a shard did not answer in time and docs lacks its documents. So
	// never conclude from the result that a document does not exist. Accepting partial results lets delivery continue on the healthy shards
	// while one shard is down.
	Poll(ctx context.Context, q Poll) (docs []bson.Raw, partial bool, err error)
	// IsDegraded reports whether the latest Poll was partial.
	IsDegraded() bool
	// WholeTransactionReader returns coll with a read concern that shows the writes of every committed
	// transaction, and no write that can be rolled back. Do not use the result in a session.
	WholeTransactionReader(coll *mongo.Collection) *mongo.Collection

	// IsSharded reports whether commands go through a router. One command can then reach several shards, which work in
	// parallel and fail independently. A database's unsharded collections all put their load on one shard.
	IsSharded() bool
}

// For returns a new Routing for a router, or else Direct.
func For(isRouter bool) Routing {
	if isRouter {
		return newRouter()
	}
	return Direct
}

// Direct is the Routing for a standalone or a replica set.
var Direct Routing = direct{}

type direct struct{}

func (direct) Updates(n int, hint any, build func(from, to int) (bson.D, any)) []mongo.WriteModel {
	if n == 0 {
		return nil
	}
	filter, update := build(0, n)
	return []mongo.WriteModel{mongo.NewUpdateManyModel().SetFilter(filter).SetUpdate(update).SetHint(hint)}
}

func (direct) Barrier([]bson.D) []mongo.WriteModel {
	return []mongo.WriteModel{noOpUpdate(bson.D{{Key: "_id", Value: ""}})} // no document has an empty ID
}

func noOpUpdate(filter bson.D) mongo.WriteModel {
	return mongo.NewUpdateOneModel().SetFilter(filter).SetUpdate(rawbson.NoChange())
}

func (direct) WriteError(err error) error { return err }

func (direct) Poll(ctx context.Context, q Poll) (docs []bson.Raw, partial bool, err error) {
	docs, err = q.ReadAll(ctx)
	return docs, false, err
}

func (direct) IsDegraded() bool { return false }

func (direct) WholeTransactionReader(coll *mongo.Collection) *mongo.Collection { return coll }

func (direct) IsSharded() bool { return false }

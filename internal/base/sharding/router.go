package sharding

import (
	"slices"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
	"go.mongodb.org/mongo-driver/v2/mongo/readconcern"

	"github.com/execstore/mongostore/internal/base/rawbson"
)

// router is the Routing behind a mongos.
type router struct{ pollTimeouts pollTimeouts }

func newRouter() *router { return &router{pollTimeouts: pollTimeouts{now: time.Now}} }

// Updates uses one statement per document. A router broadcasts an updateMany without checking which shard owns each
// document, so a document in a migrating chunk can be missed or updated twice (SERVER-20361).
func (*router) Updates(n int, hint any, build func(from, to int) (bson.D, any)) []mongo.WriteModel {
	models := make([]mongo.WriteModel, n)
	for i := range models {
		filter, update := build(i, i+1)
		models[i] = mongo.NewUpdateOneModel().SetFilter(filter).SetUpdate(update).SetHint(hint)
	}
	return models
}

// Barrier returns one update per filter, because each shard replicates its writes independently of the others.
func (*router) Barrier(filters []bson.D) []mongo.WriteModel {
	models := make([]mongo.WriteModel, len(filters))
	for i, filter := range filters {
		models[i] = noOpUpdate(append(slices.Clip(filter), bson.E{Key: rawbson.AbsentField, Value: true}))
	}
	return models
}

// WholeTransactionReader uses linearizable reads. Shards commit their parts of a transaction at different times, so a local
// or majority read could miss a part that its shard is still committing. A snapshot read would wait for that part. But it
// reads at its router's time, and so can miss a write that another router has just acknowledged.
//
// MongoDB's manual guarantees a linearizable read only for a filter that identifies one document. Batched reads rely on the
// implementation, which does not examine the filter: see waitForLinearizableReadConcern in the server's
// read_concern_mongod.cpp. For any find or getMore, a shard reads its latest data, waits for prepared transactions, and
// then has a majority confirm a no-op write.
//
// Each document is therefore current, but the documents of one reply need not be from one instant. That is enough, because
// the loads in a batch are independent of each other, and checkpoints never change.
func (*router) WholeTransactionReader(coll *mongo.Collection) *mongo.Collection {
	return coll.Clone(options.Collection().SetReadConcern(readconcern.Linearizable()))
}

func (*router) IsSharded() bool { return true }

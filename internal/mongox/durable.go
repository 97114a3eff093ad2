package mongox

import (
	"context"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
	"go.mongodb.org/mongo-driver/v2/mongo/writeconcern"
)

// DurableCollection is a collection whose majority writes are journaled before they are acknowledged, on any
// topology. It is safe for concurrent use.
//
// On a standalone server, it writes with w: 1 instead of w: "majority". A MongoDB 8 standalone acknowledges a
// majority write before journaling it, even with j: true, so a crash can lose the write. With w: 1 the server
// does wait for the journal. Replica sets keep majority, because they can roll back a w: 1 write.
type DurableCollection struct {
	*mongo.Collection // for reads, and for writes to servers other than a standalone

	standaloneColl *mongo.Collection // has the write concern for a standalone server
	topology       *topologyCache    // nil if the write concern is the same on every topology
}

// DurableDatabase creates DurableCollections that share one topology cache.
type DurableDatabase struct {
	db                     *mongo.Database
	standaloneWriteConcern *writeconcern.WriteConcern
	topology               *topologyCache
}

// NewDurableDatabase wraps db. concern must be the write concern that db is configured with.
func NewDurableDatabase(db *mongo.Database, concern *writeconcern.WriteConcern) DurableDatabase {
	d := DurableDatabase{db: db, standaloneWriteConcern: standaloneWriteConcern(concern)}
	if d.standaloneWriteConcern != concern {
		d.topology = &topologyCache{client: db.Client()}
	}
	return d
}

// Collection returns the named collection.
func (d DurableDatabase) Collection(name string) *DurableCollection {
	return &DurableCollection{
		Collection: d.db.Collection(name), topology: d.topology,
		standaloneColl: d.db.Collection(name, options.Collection().SetWriteConcern(d.standaloneWriteConcern)),
	}
}

// standaloneWriteConcern returns the write concern to use on a standalone server. Majority becomes w: 1 with
// j: true, unless concern explicitly disables journaling. Other write concerns are returned unchanged.
func standaloneWriteConcern(concern *writeconcern.WriteConcern) *writeconcern.WriteConcern {
	if concern.W != writeconcern.WCMajority {
		return concern
	}
	journal := concern.Journal == nil || *concern.Journal
	return &writeconcern.WriteConcern{W: 1, Journal: &journal}
}

// MayReadUnjournaled reports whether a read may see a write that is not yet journaled, although the
// collection has majority write concern. This happens on a standalone server.
func (c *DurableCollection) MayReadUnjournaled(ctx context.Context) (bool, error) {
	if c.topology == nil {
		return false, nil
	}
	return c.topology.isStandalone(ctx)
}

// collectionForWrite returns the collection whose write concern suits the current topology. It returns
// [ErrNotSent] if the topology cannot be determined.
func (c *DurableCollection) collectionForWrite(ctx context.Context) (*mongo.Collection, error) {
	if c.topology == nil || mongo.SessionFromContext(ctx) != nil { // inside a transaction, only the write concern of the commit matters
		return c.Collection, nil
	}
	standalone, err := c.topology.isStandalone(ctx)
	if standalone {
		return c.standaloneColl, nil
	}
	return c.Collection, err
}

// InsertOne calls [mongo.Collection.InsertOne] with the durable write concern.
func (c *DurableCollection) InsertOne(ctx context.Context, doc any, opts ...options.Lister[options.InsertOneOptions]) (*mongo.InsertOneResult, error) {
	coll, err := c.collectionForWrite(ctx)
	if err != nil {
		return nil, err
	}
	return coll.InsertOne(ctx, doc, opts...)
}

// UpdateOne calls [mongo.Collection.UpdateOne] with the durable write concern.
func (c *DurableCollection) UpdateOne(ctx context.Context, filter, update any, opts ...options.Lister[options.UpdateOneOptions]) (*mongo.UpdateResult, error) {
	coll, err := c.collectionForWrite(ctx)
	if err != nil {
		return nil, err
	}
	return coll.UpdateOne(ctx, filter, update, opts...)
}

// UpdateMany calls [mongo.Collection.UpdateMany] with the durable write concern.
func (c *DurableCollection) UpdateMany(ctx context.Context, filter, update any, opts ...options.Lister[options.UpdateManyOptions]) (*mongo.UpdateResult, error) {
	coll, err := c.collectionForWrite(ctx)
	if err != nil {
		return nil, err
	}
	return coll.UpdateMany(ctx, filter, update, opts...)
}

// FindOneAndUpdate calls [mongo.Collection.FindOneAndUpdate] with the durable write concern.
func (c *DurableCollection) FindOneAndUpdate(ctx context.Context, filter, update any, opts ...options.Lister[options.FindOneAndUpdateOptions]) *mongo.SingleResult {
	coll, err := c.collectionForWrite(ctx)
	if err != nil {
		return mongo.NewSingleResultFromDocument(bson.D{}, err, nil)
	}
	return coll.FindOneAndUpdate(ctx, filter, update, opts...)
}

// DeleteOne calls [mongo.Collection.DeleteOne] with the durable write concern.
func (c *DurableCollection) DeleteOne(ctx context.Context, filter any, opts ...options.Lister[options.DeleteOneOptions]) (*mongo.DeleteResult, error) {
	coll, err := c.collectionForWrite(ctx)
	if err != nil {
		return nil, err
	}
	return coll.DeleteOne(ctx, filter, opts...)
}

// DeleteMany calls [mongo.Collection.DeleteMany] with the durable write concern.
func (c *DurableCollection) DeleteMany(ctx context.Context, filter any, opts ...options.Lister[options.DeleteManyOptions]) (*mongo.DeleteResult, error) {
	coll, err := c.collectionForWrite(ctx)
	if err != nil {
		return nil, err
	}
	return coll.DeleteMany(ctx, filter, opts...)
}

// BulkWrite calls [mongo.Collection.BulkWrite] with the durable write concern.
func (c *DurableCollection) BulkWrite(ctx context.Context, models []mongo.WriteModel, opts ...options.Lister[options.BulkWriteOptions]) (*mongo.BulkWriteResult, error) {
	coll, err := c.collectionForWrite(ctx)
	if err != nil {
		return nil, err
	}
	return coll.BulkWrite(ctx, models, opts...)
}

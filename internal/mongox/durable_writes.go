package mongox

import (
	"context"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
)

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

package mongox

import (
	"context"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
)

// InsertOne is [mongo.Collection.InsertOne].
func (c *DurableCollection) InsertOne(ctx context.Context, doc any, opts ...options.Lister[options.InsertOneOptions]) (*mongo.InsertOneResult, error) {
	coll, err := c.writer(ctx)
	if err != nil {
		return nil, err
	}
	return coll.InsertOne(ctx, doc, opts...)
}

// UpdateOne is [mongo.Collection.UpdateOne].
func (c *DurableCollection) UpdateOne(ctx context.Context, filter, update any, opts ...options.Lister[options.UpdateOneOptions]) (*mongo.UpdateResult, error) {
	coll, err := c.writer(ctx)
	if err != nil {
		return nil, err
	}
	return coll.UpdateOne(ctx, filter, update, opts...)
}

// UpdateMany is [mongo.Collection.UpdateMany].
func (c *DurableCollection) UpdateMany(ctx context.Context, filter, update any, opts ...options.Lister[options.UpdateManyOptions]) (*mongo.UpdateResult, error) {
	coll, err := c.writer(ctx)
	if err != nil {
		return nil, err
	}
	return coll.UpdateMany(ctx, filter, update, opts...)
}

// FindOneAndUpdate is [mongo.Collection.FindOneAndUpdate].
func (c *DurableCollection) FindOneAndUpdate(ctx context.Context, filter, update any, opts ...options.Lister[options.FindOneAndUpdateOptions]) *mongo.SingleResult {
	coll, err := c.writer(ctx)
	if err != nil {
		return mongo.NewSingleResultFromDocument(bson.D{}, err, nil)
	}
	return coll.FindOneAndUpdate(ctx, filter, update, opts...)
}

// DeleteOne is [mongo.Collection.DeleteOne].
func (c *DurableCollection) DeleteOne(ctx context.Context, filter any, opts ...options.Lister[options.DeleteOneOptions]) (*mongo.DeleteResult, error) {
	coll, err := c.writer(ctx)
	if err != nil {
		return nil, err
	}
	return coll.DeleteOne(ctx, filter, opts...)
}

// DeleteMany is [mongo.Collection.DeleteMany].
func (c *DurableCollection) DeleteMany(ctx context.Context, filter any, opts ...options.Lister[options.DeleteManyOptions]) (*mongo.DeleteResult, error) {
	coll, err := c.writer(ctx)
	if err != nil {
		return nil, err
	}
	return coll.DeleteMany(ctx, filter, opts...)
}

// BulkWrite is [mongo.Collection.BulkWrite].
func (c *DurableCollection) BulkWrite(ctx context.Context, models []mongo.WriteModel, opts ...options.Lister[options.BulkWriteOptions]) (*mongo.BulkWriteResult, error) {
	coll, err := c.writer(ctx)
	if err != nil {
		return nil, err
	}
	return coll.BulkWrite(ctx, models, opts...)
}

package mongox

import (
	"context"
	"errors"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
)

// InsertOne calls [mongo.Collection.InsertOne] with the durable write concern.
func (c *DurableCollection) InsertOne(ctx context.Context, doc any, opts ...options.Lister[options.InsertOneOptions]) (res *mongo.InsertOneResult, err error) {
	err = c.write(ctx, func(ctx context.Context, coll *mongo.Collection) (err error) {
		res, err = coll.InsertOne(ctx, doc, opts...)
		return err
	})
	return res, err
}

// UpdateOne calls [mongo.Collection.UpdateOne] with the durable write concern.
func (c *DurableCollection) UpdateOne(ctx context.Context, filter, update any, opts ...options.Lister[options.UpdateOneOptions]) (res *mongo.UpdateResult, err error) {
	err = c.write(ctx, func(ctx context.Context, coll *mongo.Collection) (err error) {
		res, err = coll.UpdateOne(ctx, filter, update, opts...)
		return err
	})
	return res, err
}

// UpdateUnordered sends updates in one unordered bulk write. If only the write concern fails, it converts the error to a
// [mongo.WriteException]. [mongo.IsTimeout] does not recognize a write concern timeout in a [mongo.BulkWriteException].
func (c *DurableCollection) UpdateUnordered(ctx context.Context, updates []mongo.WriteModel) (*mongo.BulkWriteResult, error) {
	res, err := c.BulkWrite(ctx, updates, options.BulkWrite().SetOrdered(false))
	var bulk mongo.BulkWriteException
	if errors.As(err, &bulk) && len(bulk.WriteErrors) == 0 {
		err = mongo.WriteException{WriteConcernError: bulk.WriteConcernError, Labels: bulk.Labels}
	}
	return res, err
}

// DeleteOne calls [mongo.Collection.DeleteOne] with the durable write concern.
func (c *DurableCollection) DeleteOne(ctx context.Context, filter any, opts ...options.Lister[options.DeleteOneOptions]) (res *mongo.DeleteResult, err error) {
	err = c.write(ctx, func(ctx context.Context, coll *mongo.Collection) (err error) {
		res, err = coll.DeleteOne(ctx, filter, opts...)
		return err
	})
	return res, err
}

// DeleteMany calls [mongo.Collection.DeleteMany] with the durable write concern.
func (c *DurableCollection) DeleteMany(ctx context.Context, filter any, opts ...options.Lister[options.DeleteManyOptions]) (res *mongo.DeleteResult, err error) {
	err = c.write(ctx, func(ctx context.Context, coll *mongo.Collection) (err error) {
		res, err = coll.DeleteMany(ctx, filter, opts...)
		return err
	})
	return res, err
}

// BulkWrite calls [mongo.Collection.BulkWrite] with the durable write concern.
func (c *DurableCollection) BulkWrite(ctx context.Context, models []mongo.WriteModel, opts ...options.Lister[options.BulkWriteOptions]) (res *mongo.BulkWriteResult, err error) {
	err = c.write(ctx, func(ctx context.Context, coll *mongo.Collection) (err error) {
		res, err = coll.BulkWrite(ctx, models, opts...)
		return err
	})
	return res, err
}

// FindOneAndUpdate calls [mongo.Collection.FindOneAndUpdate] with the durable write concern, and returns the
// document. It returns [mongo.ErrNoDocuments] if there is none.
func (c *DurableCollection) FindOneAndUpdate(ctx context.Context, filter, update any, opts ...options.Lister[options.FindOneAndUpdateOptions]) (doc bson.Raw, err error) {
	err = c.write(ctx, func(ctx context.Context, coll *mongo.Collection) (err error) {
		if doc, err = coll.FindOneAndUpdate(ctx, filter, update, opts...).Raw(); errors.Is(err, mongo.ErrNoDocuments) {
			return nil // the write succeeded
		}
		return err
	})
	if err == nil && doc == nil {
		err = mongo.ErrNoDocuments
	}
	return doc, err
}

// FindOneAndUpdateOnce is like FindOneAndUpdate with a projection, and returns the updated document. It is no retryable write, for which
// every member would store a copy of that document.
func (c *DurableCollection) FindOneAndUpdateOnce(ctx context.Context, filter, update, projection bson.D) (doc bson.Raw, err error) {
	err = c.write(ctx, func(ctx context.Context, coll *mongo.Collection) error {
		concern := c.database.concern
		if coll == c.standaloneColl {
			concern = standaloneWriteConcern(concern)
		}
		reply, err := coll.Database().RunCommand(ctx, bson.D{
			{Key: "findAndModify", Value: coll.Name()}, {Key: "query", Value: filter}, {Key: "update", Value: update},
			{Key: "new", Value: true}, {Key: "fields", Value: projection}, {Key: "hint", Value: bson.D{{Key: "_id", Value: 1}}},
			{Key: "writeConcern", Value: struct {
				W       any   `bson:"w,omitempty"`
				Journal *bool `bson:"j,omitempty"`
			}{concern.W, concern.Journal}},
		}).Raw()
		doc, _ = reply.Lookup("value").DocumentOK()
		return err
	})
	if err == nil && doc == nil {
		err = mongo.ErrNoDocuments
	}
	return doc, err
}

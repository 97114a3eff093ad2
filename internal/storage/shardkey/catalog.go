package shardkey

import (
	"context"
	"errors"
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
	"go.mongodb.org/mongo-driver/v2/mongo/readconcern"
	"go.mongodb.org/mongo-driver/v2/mongo/readpref"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/storage/indexes"
)

// Layout is a collection's entry in the cluster's catalog, the config database.
type Layout struct {
	// Key is nil if the collection is not sharded.
	Key Key

	coll *mongo.Collection
	uuid bson.Binary
}

// chunk is a range of shard key values, from Min up to but excluding Max.
type chunk struct {
	Min   bson.Raw `bson:"min"`
	Max   bson.Raw `bson:"max"`
	Shard string   `bson:"shard"`
}

// Read returns the layout of coll, which need not exist.
func Read(ctx context.Context, coll *mongo.Collection) (Layout, error) {
	var entry struct {
		Key          bson.D      `bson:"key"`
		UUID         bson.Binary `bson:"uuid"`
		Unsplittable bool        `bson:"unsplittable"` // MongoDB 8 also lists unsharded collections that were moved
	}
	err := catalog(coll.Database(), "collections").FindOne(ctx, bson.M{"_id": namespace(coll)}).Decode(&entry)
	if errors.Is(err, mongo.ErrNoDocuments) || entry.Unsplittable {
		return Layout{coll: coll}, nil
	}
	return Layout{Key: Key(entry.Key), coll: coll, uuid: entry.UUID}, err
}

// IsForbidden reports whether err means that the user lacks a privilege, such as reading the catalog.
func IsForbidden(err error) bool {
	return mongox.HasCode(err, mongox.CodeUnauthorized, mongox.CodeAtlasError)
}

// Check returns an *indexes.MismatchError if one of colls is sharded by a key that r does not allow. It returns
// nil if the user may not read the catalog.
func (r Rule) Check(ctx context.Context, colls ...*mongo.Collection) error {
	for _, coll := range colls {
		switch layout, err := Read(ctx, coll); {
		case IsForbidden(err):
			return nil
		case err != nil:
			return err
		case !r.Allows(layout.Key):
			return &indexes.MismatchError{Name: coll.Name(), Reason: r.Problem(layout.Key) + reshardAdvice}
		}
	}
	return nil
}

const reshardAdvice = "; change it with reshardCollection"

// Setup and the doctor subcommand report a sharded store without Config.SeqBlock in these words.
const (
	SeqBlockProblem = "the store is sharded but Config.SeqBlock is not above 1, so a counter on one shard limits commits that emit or spawn"
	SeqBlockAdvice  = "stop all processes, then start them with SeqBlock 1000 (but not while the Python library harel writes); " +
		"sequence numbers will then increase only within each execution"
)

// Shards returns the sorted names of the shards of db's cluster, except those that are being removed.
func Shards(ctx context.Context, db *mongo.Database) (names []string, err error) {
	result := catalog(db, "shards").Distinct(ctx, "_id", bson.M{"draining": bson.M{"$ne": true}})
	if err := result.Err(); err != nil { // Decode would hide this error
		return nil, err
	}
	err = result.Decode(&names)
	slices.Sort(names)
	return names, err
}

// chunks returns the chunks that match filter, in ascending order. A limit of 0 means all.
func (l Layout) chunks(ctx context.Context, filter bson.M, limit int64) (chunks []chunk, err error) {
	filter["uuid"] = l.uuid
	cursor, err := catalog(l.coll.Database(), "chunks").Find(ctx, filter, options.Find().SetSort(bson.M{"min": 1}).SetLimit(limit))
	if err == nil {
		err = cursor.All(ctx, &chunks)
	}
	return chunks, err
}

// catalog returns a collection of the config database, independent of the client's options.
func catalog(db *mongo.Database, name string) *mongo.Collection {
	return db.Client().Database("config").Collection(name, options.Collection().
		SetReadPreference(readpref.Primary()).SetReadConcern(readconcern.Majority()).
		SetBSONOptions(&options.BSONOptions{}).SetRegistry(bson.NewRegistry()))
}

func namespace(coll *mongo.Collection) string { return coll.Database().Name() + "." + coll.Name() }

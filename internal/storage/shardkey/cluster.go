package shardkey

import (
	"context"
	"errors"
	"slices"
	"sort"
	"strings"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/base/rawbson"
)

// Cluster describes where some collections of a database are stored.
type Cluster struct {
	// Shards lists the shards, except those that are being removed.
	Shards []string
	// Keys holds the shard key of each sharded collection.
	Keys map[string]Key
	// Probes holds a probe for each shard that stores a part of the collections, sorted by shard. A shard is omitted if no simple
	// query goes to that shard alone, for example because the shard key has several fields.
	Probes []Probe
}

// Probe is a query that matches nothing, and that a router sends to exactly one shard. It serves to test whether that shard responds.
type Probe struct {
	// Shard is the name of that shard.
	Shard string
	// Collection is the name of the collection to query.
	Collection string
	// Filter contains the whole shard key, so it can also be the filter of an update.
	Filter bson.D
}

// ReadCluster describes the named collections. It reads only the catalog, so it works while shards are down. The probe of the primary
// shard uses a sharded collection if one has a simple query that goes to that shard alone. Otherwise the probe uses the first of the
// named collections that is unsharded.
func ReadCluster(ctx context.Context, db *mongo.Database, collections []string) (*Cluster, error) {
	shards, err := Shards(ctx, db)
	if err != nil {
		return nil, err
	}
	c := &Cluster{Shards: shards, Keys: map[string]Key{}}
	for _, name := range collections {
		if err := c.addCollection(ctx, db.Collection(name)); err != nil {
			return nil, err
		}
	}
	if i := slices.IndexFunc(collections, func(name string) bool { return c.Keys[name] == nil }); i >= 0 {
		primary, err := primaryShard(ctx, db)
		if err != nil {
			return nil, err
		}
		c.addProbe(primary, collections[i], "_id", "")
	}
	slices.SortFunc(c.Probes, func(a, b Probe) int { return strings.Compare(a.Shard, b.Shard) })
	return c, nil
}

// HasProbe reports whether Probes includes the shard.
func (c *Cluster) HasProbe(shard string) bool {
	return slices.ContainsFunc(c.Probes, func(p Probe) bool { return p.Shard == shard })
}

func (c *Cluster) addProbe(shard, collection, field string, value any) {
	if shard != "" && !c.HasProbe(shard) {
		c.Probes = append(c.Probes, Probe{shard, collection, bson.D{{Key: field, Value: value}, {Key: rawbson.AbsentField, Value: true}}})
	}
}

func (c *Cluster) addCollection(ctx context.Context, coll *mongo.Collection) error {
	layout, err := Read(ctx, coll)
	if err != nil || layout.Key == nil {
		return err
	}
	c.Keys[coll.Name()] = layout.Key
	field := layout.Key.Field()
	if len(layout.Key) > 1 || field != ByID.Field && field != ByOrderingKey.Field {
		return nil
	}
	chunks, err := layout.chunks(ctx, bson.M{}, 0)
	if err != nil {
		return err
	}
	if !layout.Key.IsHashed() {
		for _, chunk := range chunks {
			c.addProbe(chunk.Shard, coll.Name(), field, chunk.start())
		}
		return nil
	}
	const samplesPerShard = 100 // enough to hit every shard that has a tenth of its fair share
	hashes, err := layout.hashesOfIntegers(ctx, samplesPerShard*len(c.Shards))
	for value, hash := range hashes {
		c.addProbe(ownerOf(hash, chunks), coll.Name(), field, value)
	}
	return err
}

// hashesOfIntegers returns the server's hashes of the integers from 0 up to n.
func (l Layout) hashesOfIntegers(ctx context.Context, n int) ([]int64, error) {
	var result struct {
		Hashes []int64 `bson:"hashes"`
	}
	hashes := bson.M{"$map": bson.M{"input": bson.M{"$range": bson.A{0, n}}, "in": bson.M{"$toHashedIndexKey": "$$this"}}}
	// The server computes the hashes in a projection, which needs some document to project. Use the collection's catalog entry,
	// because it can be read even if all shards are down.
	err := catalog(l.coll.Database(), "collections").
		FindOne(ctx, bson.M{"_id": namespace(l.coll)}, options.FindOne().SetProjection(bson.M{"hashes": hashes})).Decode(&result)
	return result.Hashes, err
}

// ownerOf returns the shard of the chunk that contains hash. The chunks must be ascending.
func ownerOf(hash int64, chunks []chunk) string {
	i := sort.Search(len(chunks), func(i int) bool {
		end, isNumber := chunks[i].Max.Index(0).Value().AsInt64OK()
		return !isNumber || hash < end // the last chunk ends at MaxKey
	})
	if i == len(chunks) {
		return ""
	}
	return chunks[i].Shard
}

// primaryShard returns the shard that stores the unsharded collections of db, or "" if db does not exist.
func primaryShard(ctx context.Context, db *mongo.Database) (string, error) {
	var entry struct {
		Primary string `bson:"primary"`
	}
	err := catalog(db, "databases").FindOne(ctx, bson.M{"_id": db.Name()}).Decode(&entry)
	if errors.Is(err, mongo.ErrNoDocuments) {
		return "", nil
	}
	return entry.Primary, err
}

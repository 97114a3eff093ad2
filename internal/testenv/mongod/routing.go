package mongod

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
)

// routing reads where the chunks of a collection are. It queries the config database, because explain would
// answer from a router's cache, which may be stale.
type routing struct {
	client *mongo.Client
	ns     string
	uuid   bson.Binary
	field  string // the only field of the shard key
	hashed bool
}

// chunk is a document of config.chunks.
type chunk struct {
	Min, Max bson.D
	Shard    string
}

func (c chunk) startsAt(point any) bool { return c.Min[0].Value == point }

var errNotSharded = errors.New("collection is not sharded")

// ShardOf returns the name of the shard that owns, or would own, a document with the given value of the shard
// key. For a collection that is not sharded, that is the database's primary shard.
func ShardOf(ctx context.Context, client *mongo.Client, ns, keyValue string) (string, error) {
	r, err := readRouting(ctx, client, ns)
	if errors.Is(err, errNotSharded) {
		db, _, _ := strings.Cut(ns, ".")
		return primaryShardOf(ctx, client, db)
	}
	if err != nil {
		return "", err
	}
	c, err := r.chunkOf(ctx, keyValue)
	return c.Shard, err
}

func primaryShardOf(ctx context.Context, client *mongo.Client, db string) (string, error) {
	var entry struct{ Primary string }
	if err := configCollection(client, "databases").FindOne(ctx, bson.D{{Key: "_id", Value: db}}).Decode(&entry); err != nil {
		return "", fmt.Errorf("cannot find the primary shard of %s: %w", db, err)
	}
	return entry.Primary, nil
}

// ValuesOn returns n distinct values of the shard key that the named shard owns. They are the same for as
// long as no chunk moves.
func ValuesOn(ctx context.Context, client *mongo.Client, ns, shard string, n int) ([]string, error) {
	r, err := readRouting(ctx, client, ns)
	if err != nil {
		return nil, err
	}
	chunks, err := r.chunks(ctx)
	if err != nil {
		return nil, err
	}
	chunks = slices.DeleteFunc(chunks, func(c chunk) bool { return c.Shard != shard })
	var values []string
	for i := 0; len(values) < n; i++ {
		if len(chunks) == 0 || i > 100*(len(values)+10) {
			return nil, fmt.Errorf("found only %d of %d values of %s on shard %s", len(values), n, ns, shard)
		}
		candidate := chunks[i%len(chunks)].candidate(i)
		owner, err := r.chunkOf(ctx, candidate)
		if err != nil {
			return nil, err
		}
		if owner.Shard == shard {
			values = append(values, candidate)
		}
	}
	return values, nil
}

// candidate returns a value that is distinct for each i and, for a ranged key, probably in the chunk.
func (c chunk) candidate(i int) string {
	prefix, _ := c.Min[0].Value.(string) // empty for MinKey and for a hash
	return fmt.Sprintf("%s-%06d", cmp.Or(prefix, "0"), i)
}

func readRouting(ctx context.Context, client *mongo.Client, ns string) (*routing, error) {
	var entry struct {
		UUID bson.Binary
		Key  bson.D
	}
	err := configCollection(client, "collections").FindOne(ctx, bson.D{{Key: "_id", Value: ns}}).Decode(&entry)
	if errors.Is(err, mongo.ErrNoDocuments) {
		err = errNotSharded
	}
	if err != nil {
		return nil, fmt.Errorf("cannot read the shard key of %s: %w", ns, err)
	}
	if len(entry.Key) != 1 {
		return nil, fmt.Errorf("the shard key of %s has %d fields, but only one is supported", ns, len(entry.Key))
	}
	return &routing{client: client, ns: ns, uuid: entry.UUID, field: entry.Key[0].Key, hashed: entry.Key[0].Value == "hashed"}, nil
}

// chunks returns all chunks in ascending order.
func (r *routing) chunks(ctx context.Context) (chunks []chunk, err error) {
	ascending := options.Find().SetSort(bson.D{{Key: "min", Value: 1}})
	cursor, err := configCollection(r.client, "chunks").Find(ctx, bson.D{{Key: "uuid", Value: r.uuid}}, ascending)
	if err == nil {
		err = cursor.All(ctx, &chunks)
	}
	return chunks, err
}

func (r *routing) chunkOf(ctx context.Context, keyValue string) (chunk, error) {
	if !r.hashed {
		return r.chunkAt(ctx, keyValue)
	}
	var result struct{ Hash int64 }
	hash := bson.M{"hash": bson.M{"$toHashedIndexKey": bson.M{"$literal": keyValue}}}
	// Any document will do as the input of the expression.
	err := configCollection(r.client, "collections").FindOne(ctx, bson.M{"_id": r.ns}, options.FindOne().SetProjection(hash)).Decode(&result)
	if err != nil {
		return chunk{}, fmt.Errorf("cannot hash %q: %w", keyValue, err)
	}
	return r.chunkAt(ctx, result.Hash)
}

// chunkAt returns the chunk that contains point, which for a hashed key is a hash.
func (r *routing) chunkAt(ctx context.Context, point any) (c chunk, err error) {
	filter := bson.M{"uuid": r.uuid, "min": bson.M{"$lte": bson.M{r.field: point}}}
	last := options.FindOne().SetSort(bson.D{{Key: "min", Value: -1}})
	err = configCollection(r.client, "chunks").FindOne(ctx, filter, last).Decode(&c)
	return c, err
}

// listShards returns the names of the shards in the order of [ShardName].
func listShards(ctx context.Context, client *mongo.Client) (names []string, err error) {
	err = configCollection(client, "shards").Distinct(ctx, "_id", bson.D{}).Decode(&names)
	slices.SortFunc(names, func(a, b string) int { return cmp.Or(len(a)-len(b), strings.Compare(a, b)) })
	return names, err
}

func configCollection(client *mongo.Client, name string) *mongo.Collection {
	return client.Database("config").Collection(name)
}

package indexes_test

import (
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/storage/indexes"
	"github.com/execstore/mongostore/internal/testenv/imitate"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// addIndexJSON creates an index from its definition in extended JSON.
func addIndexJSON(t *testing.T, coll *mongo.Collection, definition string) {
	t.Helper()
	var index bson.D
	require.NoError(t, bson.UnmarshalExtJSON([]byte(definition), false, &index))
	require.NoError(t, coll.Database().RunCommand(t.Context(), bson.D{{Key: "createIndexes", Value: coll.Name()}, {Key: "indexes", Value: bson.A{index}}}).Err())
}

// reopenVia returns the same collection on a new client for uri.
func reopenVia(t *testing.T, coll *mongo.Collection, uri string) *mongo.Collection {
	t.Helper()
	return mongotest.Connect(t, uri).Database(coll.Database().Name()).Collection(coll.Name())
}

func TestEquivalentDefinitionsMatch(t *testing.T) {
	t.Parallel()
	for name, definition := range map[string]string{
		"decimal directions": `{"name": "a_b", "key": {"a": {"$numberDecimal": "1.0"}, "b": {"$numberLong": "1"}}}`,
		"default options":    `{"name": "a_b", "key": {"a": 1, "b": 1}, "sparse": false, "unique": 0, "hidden": false, "background": true}`,
		"empty filter":       `{"name": "a_b", "key": {"a": 1, "b": 1}, "partialFilterExpression": {}}`,
		"numeric $exists":    `{"partialFilterExpression": {"done": {"$exists": 1}}, "key": {"done": 1, "_id": 1}, "name": "done"}`,
		"$and of one":        `{"name": "done", "key": {"done": 1, "_id": 1}, "partialFilterExpression": {"$and": [{"done": {"$exists": true}}]}}`,
		"numeric sparse":     `{"name": "newest", "key": {"at": -1}, "sparse": 1}`,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			coll := newCollection(t)
			addIndexJSON(t, coll, definition)
			require.NoError(t, createTestIndexes(t, coll))
			require.ElementsMatch(t, []string{"_id_", "a_b", "newest_partial", "done"}, indexNames(t, coll))
		})
	}
}

func TestDifferentDefinitionsDoNotMatch(t *testing.T) {
	t.Parallel()
	for definition, want := range map[string]struct{ name, reason string }{
		`{"name": "a_b", "key": {"b": 1, "a": 1}}`:                                {"a_b", "has the keys"},
		`{"name": "a_b", "key": {"a": 1, "b": "hashed"}}`:                         {"a_b", "has the keys"},
		`{"name": "a_b", "key": {"a": 1, "b": 1}, "sparse": 1}`:                   {"a_b", "has sparse"},
		`{"name": "a_b", "key": {"a": 1, "b": 1}, "collation": {"locale": "de"}}`: {"a_b", "has collation"},

		`{"name": "done", "key": {"done": 1, "_id": 1}, "partialFilterExpression": {"done": {"$exists": true, "$gt": 1}}}`:             {"done", "has the partial filter"},
		`{"name": "done", "key": {"done": 1, "_id": 1}, "partialFilterExpression": {"done": {"$exists": true}, "a": 1}}`:               {"done", "has the partial filter"},
		`{"name": "newest_partial", "key": {"at": -1}, "partialFilterExpression": {"at": {"$exists": true}}, "expireAfterSeconds": 0}`: {"newest_partial", "has expireAfterSeconds"},
	} {
		coll := newCollection(t)
		addIndexJSON(t, coll, definition)
		requireMismatch(t, createTestIndexes(t, coll), "c."+want.name, want.reason)
	}
}

func TestSimpleCollationIsAccepted(t *testing.T) {
	t.Parallel()
	coll := reopenVia(t, newCollection(t), imitate.MongoDB9(t, mongotest.Standalone(t).Addr(t)))
	// The validator makes the create command fail, so CreateCollection reads the collection's options.
	require.NoError(t, coll.Database().CreateCollection(t.Context(), coll.Name(), options.CreateCollection().SetValidator(existsFilter("_id"))))
	addIndexJSON(t, coll, `{"name": "newest", "key": {"at": -1}, "sparse": true}`)
	for range 2 {
		require.NoError(t, indexes.CreateCollection(t.Context(), coll))
		require.NoError(t, createTestIndexes(t, coll))
		require.ElementsMatch(t, []string{"_id_", "a_b", "newest_partial", "done"}, indexNames(t, coll))
	}
	require.NoError(t, coll.Indexes().DropOne(t.Context(), "done"))
	require.Equal(t, []string{"done"}, indexes.MissingNames(t.Context(), coll, testSpecs))
}

func TestLegacyIndexStaysIfAtlasForbidsDrop(t *testing.T) {
	t.Parallel()
	coll := reopenVia(t, newCollection(t), imitate.Atlas(t, mongotest.Standalone(t).Addr(t), imitate.NotAllowed, "dropIndexes"))
	addIndexJSON(t, coll, `{"name": "newest", "key": {"at": -1}, "sparse": true}`)
	require.NoError(t, createTestIndexes(t, coll))
	require.Contains(t, indexNames(t, coll), "newest")
}

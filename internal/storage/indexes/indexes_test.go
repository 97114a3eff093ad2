package indexes_test

import (
	"context"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/event"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/storage/indexes"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestMain(m *testing.M) { mongotest.Main(m) }

var testSpecs = []indexes.Spec{
	{Name: "a_b", Keys: indexes.Ascending("a", "b")},
	{Name: "newest_partial", Keys: bson.D{{Key: "at", Value: -1}}, PartialField: "at", Replaces: "newest"},
	{Name: "done", Keys: indexes.Ascending("done", "_id"), PartialField: "done"},
}

func newCollection(t *testing.T) *mongo.Collection {
	t.Helper()
	client, database := mongotest.Standalone(t).Database(t)
	return client.Database(database).Collection("c")
}

func addIndex(ctx context.Context, coll *mongo.Collection, keys bson.D, opts *options.IndexOptionsBuilder) error {
	_, err := coll.Indexes().CreateOne(ctx, mongo.IndexModel{Keys: keys, Options: opts})
	return err
}

// requireMismatch asserts that err is a *MismatchError with the given name and reason.
func requireMismatch(t *testing.T, err error, name, reason string) {
	t.Helper()
	var m *indexes.MismatchError
	require.ErrorAs(t, err, &m)
	require.Equal(t, name, m.Name)
	require.Contains(t, m.Reason, reason)
	require.Equal(t, m.Name+" "+m.Reason, m.Error())
}

func indexNames(t *testing.T, coll *mongo.Collection) (names []string) {
	t.Helper()
	specs, err := coll.Indexes().ListSpecifications(t.Context())
	require.NoError(t, err)
	for _, spec := range specs {
		names = append(names, spec.Name)
	}
	return names
}

func createTestIndexes(t *testing.T, coll *mongo.Collection) error {
	t.Helper()
	return indexes.Create(t.Context(), context.WithCancel, coll, testSpecs)
}

func existsFilter(field string) bson.D {
	return bson.D{{Key: field, Value: bson.D{{Key: "$exists", Value: true}}}}
}

func TestCreateBuildsMissingIndexes(t *testing.T) {
	t.Parallel()
	coll := newCollection(t)
	require.Equal(t, []string{"a_b", "newest_partial", "done"}, indexes.MissingNames(t.Context(), coll, testSpecs), "a missing collection lacks all indexes")

	require.NoError(t, addIndex(t.Context(), coll, bson.D{{Key: "at", Value: -1.0}}, options.Index().SetName("theirs").SetPartialFilterExpression(existsFilter("at"))))
	require.Equal(t, []string{"a_b", "done"}, indexes.MissingNames(t.Context(), coll, testSpecs), "an index with another name and numeric type is equivalent")

	for range 2 {
		require.NoError(t, indexes.CreateCollection(t.Context(), coll))
		require.NoError(t, createTestIndexes(t, coll))
		require.Empty(t, indexes.MissingNames(t.Context(), coll, testSpecs))
		require.ElementsMatch(t, []string{"_id_", "theirs", "a_b", "done"}, indexNames(t, coll))
	}
}

func TestCreateReplacesLegacyIndexes(t *testing.T) {
	t.Parallel()
	newest := bson.D{{Key: "at", Value: -1}}
	for name, c := range map[string]struct {
		others map[string]*options.IndexOptionsBuilder // keyed by index name
		want   []string
	}{
		"legacy name":       {map[string]*options.IndexOptionsBuilder{"newest": options.Index().SetSparse(true)}, []string{"newest_partial"}},
		"already replaced":  {map[string]*options.IndexOptionsBuilder{"newest": options.Index().SetSparse(true), "replacement": options.Index().SetPartialFilterExpression(existsFilter("at"))}, []string{"replacement"}},
		"custom name":       {map[string]*options.IndexOptionsBuilder{"theirs": options.Index().SetSparse(true)}, []string{"newest_partial", "theirs"}},
		"with more options": {map[string]*options.IndexOptionsBuilder{"newest": options.Index().SetSparse(true).SetUnique(true)}, []string{"newest_partial", "newest"}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			coll := newCollection(t)
			for name, opts := range c.others {
				require.NoError(t, addIndex(t.Context(), coll, newest, opts.SetName(name)))
			}
			for range 2 {
				require.NoError(t, createTestIndexes(t, coll))
				require.ElementsMatch(t, append([]string{"_id_", "a_b", "done"}, c.want...), indexNames(t, coll))
			}
		})
	}
}

func TestLegacyIndexIsNotReportedMissing(t *testing.T) {
	t.Parallel()
	coll := newCollection(t)
	require.NoError(t, addIndex(t.Context(), coll, bson.D{{Key: "at", Value: -1}}, options.Index().SetName("newest").SetSparse(true)))
	require.Equal(t, []string{"a_b", "done"}, indexes.MissingNames(t.Context(), coll, testSpecs))
}

func TestCreateReportsConflictingIndex(t *testing.T) {
	t.Parallel()
	coll := newCollection(t)
	for name, c := range map[string]struct {
		keys   bson.D
		opts   *options.IndexOptionsBuilder
		reason string
	}{
		"newest_partial": {bson.D{{Key: "at", Value: 1}}, options.Index().SetPartialFilterExpression(existsFilter("at")), "has the keys"},
		"done":           {indexes.Ascending("done", "_id"), options.Index(), "has the partial filter"},
		"a_b":            {indexes.Ascending("a", "b"), options.Index().SetUnique(true), "has unique true"},
		"hidden":         {indexes.Ascending("a", "b"), options.Index().SetHidden(true), "has hidden true"},
	} {
		require.NoError(t, addIndex(t.Context(), coll, c.keys, c.opts.SetName(name)))
		requireMismatch(t, createTestIndexes(t, coll), "c."+name, c.reason)
		require.Empty(t, indexes.MissingNames(t.Context(), coll, testSpecs), "no index is reported missing while one conflicts")
		require.NoError(t, coll.Drop(t.Context()))
	}
}

func TestCreateKeepsUnrelatedIndexesWithSameKeys(t *testing.T) {
	t.Parallel()
	coll := newCollection(t)
	for name, opts := range map[string]*options.IndexOptionsBuilder{
		"dense": options.Index(), "unique": options.Index().SetUnique(true).SetSparse(true), "some": options.Index().SetPartialFilterExpression(existsFilter("team")),
		"german": options.Index().SetCollation(&options.Collation{Locale: "de"}),
	} {
		require.NoError(t, addIndex(t.Context(), coll, bson.D{{Key: "at", Value: -1}}, opts.SetName(name)))
	}
	require.NoError(t, createTestIndexes(t, coll))
	require.ElementsMatch(t, []string{"_id_", "dense", "unique", "some", "german", "a_b", "newest_partial", "done"}, indexNames(t, coll))
}

func TestCreateCollectionRejectsCollation(t *testing.T) {
	t.Parallel()
	coll := newCollection(t)
	opts := options.CreateCollection().SetCollation(&options.Collation{Locale: "en", Strength: 2})
	require.NoError(t, coll.Database().CreateCollection(t.Context(), coll.Name(), opts))
	requireMismatch(t, indexes.CreateCollection(t.Context(), coll), "c", "byte by byte")
}

// Another process creates an index between listIndexes and createIndexes.
func TestCreateReportsConcurrentlyCreatedIndex(t *testing.T) {
	t.Parallel()
	for name, theirs := range map[string]struct {
		keys bson.D
		opts *options.IndexOptionsBuilder
		code int
	}{
		"OtherOptions": {indexes.Ascending("a", "b"), options.Index().SetName("a_b").SetUnique(true), mongox.CodeIndexKeySpecsConflict},
		"OtherName":    {indexes.Ascending("a", "b"), options.Index().SetName("theirs"), mongox.CodeIndexOptionsConflict},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			coll := newCollection(t)
			var first sync.Once
			monitor := &event.CommandMonitor{Started: func(ctx context.Context, e *event.CommandStartedEvent) {
				if e.CommandName == "createIndexes" {
					first.Do(func() {
						if err := addIndex(ctx, coll, theirs.keys, theirs.opts); err != nil {
							t.Error(err)
						}
					})
				}
			}}
			mine := mongotest.Standalone(t).Client(t, options.Client().SetMonitor(monitor)).Database(coll.Database().Name()).Collection("c")
			err := indexes.Create(t.Context(), context.WithCancel, mine, testSpecs)
			requireMismatch(t, err, "c", "created concurrently")
			require.True(t, mongox.HasCode(err, theirs.code), "the server's error must be wrapped")
		})
	}
}

func TestServerErrorsAreReturnedUnchanged(t *testing.T) {
	t.Parallel()
	const invalidNamespace, notOnAView = 73, 166
	db := newCollection(t).Database()
	require.True(t, mongox.HasCode(indexes.CreateCollection(t.Context(), db.Collection("$c")), invalidNamespace))

	require.NoError(t, db.CreateView(t.Context(), "view", "c", mongo.Pipeline{}))
	err := indexes.Create(t.Context(), context.WithCancel, db.Collection("view"), testSpecs)
	require.True(t, mongox.HasCode(err, notOnAView), "%v", err)
}

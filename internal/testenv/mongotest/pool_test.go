package mongotest

import (
	"crypto/rand"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
)

func TestIndexedDatabaseIsResetOrReplaced(t *testing.T) {
	t.Parallel()
	server, schema, seed := Standalone(t), rand.Text(), bson.M{"_id": "seed"}
	take := func(t *testing.T) *mongo.Database {
		client, name := server.IndexedDatabase(t, schema, func(client *mongo.Client, name string) {
			coll := client.Database(name).Collection("c")
			_, err := coll.Indexes().CreateOne(t.Context(), mongo.IndexModel{Keys: bson.M{"a": 1}})
			require.NoError(t, err)
			_, err = coll.InsertOne(t.Context(), seed)
			require.NoError(t, err)
		})
		db := client.Database(name)
		names, err := db.ListCollectionNames(t.Context(), bson.D{})
		require.NoError(t, err)
		require.Equal(t, []string{"c"}, names)
		cursor, err := db.Collection("c").Find(t.Context(), bson.D{})
		require.NoError(t, err)
		var documents []bson.M
		require.NoError(t, cursor.All(t.Context(), &documents))
		require.Equal(t, []bson.M{seed}, documents)
		return db
	}
	var first string
	t.Run("WritesDocuments", func(t *testing.T) {
		db := take(t)
		first = db.Name()
		for _, name := range []string{"c", "extra"} {
			_, err := db.Collection(name).InsertOne(t.Context(), bson.D{})
			require.NoError(t, err)
		}
	})
	t.Run("DropsAnIndex", func(t *testing.T) {
		db := take(t)
		require.Equal(t, first, db.Name())
		require.NoError(t, db.Collection("c").Indexes().DropAll(t.Context()))
	})
	second := take(t).Name()
	require.NotEqual(t, first, second)
	require.NotEqual(t, second, take(t).Name(), "a database in use is not shared")
}

package rawbson_test

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestMain(m *testing.M) { mongotest.Main(m) }

func TestReadAll(t *testing.T) {
	t.Parallel()
	client, database := mongotest.Standalone(t).Database(t)
	coll := client.Database(database).Collection("docs")
	var want []any
	for i := range 250 {
		want = append(want, bson.D{{Key: "_id", Value: int32(i)}, {Key: "text", Value: "some"}})
	}
	_, err := coll.InsertMany(t.Context(), want)
	require.NoError(t, err)
	sorted := options.Find().SetSort(bson.D{{Key: "_id", Value: 1}})
	for name, batch := range map[string]int32{"in one batch": 300, "in several batches": 100} {
		cur, err := coll.Find(t.Context(), bson.D{}, sorted.SetBatchSize(batch))
		require.NoError(t, err)
		docs, err := rawbson.ReadAll(t.Context(), cur)
		require.NoError(t, err)
		require.Len(t, docs, 250, name)
		for i, doc := range docs {
			require.EqualValues(t, i, doc.Lookup("_id").Int32(), name)
		}
		require.Zero(t, cur.ID(), "the cursor must be closed")
	}
	cur, err := coll.Find(t.Context(), bson.D{{Key: "_id", Value: "none"}})
	require.NoError(t, err)
	docs, err := rawbson.ReadAll(t.Context(), cur)
	require.NoError(t, err)
	require.Empty(t, docs)

	ctx, cancel := context.WithCancel(t.Context())
	cur, err = coll.Find(ctx, bson.D{}, sorted.SetBatchSize(100))
	require.NoError(t, err)
	cancel()
	_, err = rawbson.ReadAll(ctx, cur)
	require.ErrorIs(t, err, context.Canceled)
}

func TestReadAllReturnsIfServerIsUnresponsive(t *testing.T) {
	t.Parallel()
	server := mongotest.Standalone(t)
	_, database := server.Database(t)
	proxy := mongotest.NewProxy(t, server.Addr(t))
	proxy.OnReply(mongotest.Always(mongotest.Drop, "killCursors"))
	coll := server.Client(t, mongotest.Through(proxy)).Database(database).Collection("docs")
	_, err := coll.InsertMany(t.Context(), []any{bson.D{}, bson.D{}})
	require.NoError(t, err)
	ctx, cancel := context.WithCancel(t.Context())
	cur, err := coll.Find(ctx, bson.D{}, options.Find().SetBatchSize(1))
	require.NoError(t, err)
	cancel()
	_, err = rawbson.ReadAll(ctx, cur)
	require.ErrorIs(t, err, context.Canceled)
}

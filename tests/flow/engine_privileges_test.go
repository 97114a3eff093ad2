package flow_test

import (
	"context"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
)

// The role is the one that docs/reference.md#privileges gives for an application. It cannot create indexes.
func TestEngineWorksWithApplicationRole(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "starts a server with authentication")
	node := mongotest.Start(t, mongotest.Options{Args: []string{"--auth"}}).Node(0)
	createUser := func(creator *mongo.Client, name string) *mongo.Client {
		user := bson.D{{Key: "createUser", Value: name}, {Key: "pwd", Value: "secret"}, {Key: "roles", Value: bson.A{name}}}
		require.NoError(t, creator.Database("admin").RunCommand(t.Context(), user).Err())
		return mongotest.Connect(t, strings.Replace(node.URI(), "mongodb://", "mongodb://"+name+":secret@", 1)+"&authSource=admin")
	}
	root := createUser(node.Client(), "root")
	var privileges bson.A
	for _, name := range []string{"flow_executions", "flow_checkpoints", "flow_counters", "flow_bell"} {
		privileges = append(privileges, bson.M{
			"resource": bson.M{"db": "shop", "collection": name}, "actions": bson.A{"find", "insert", "update", "remove"},
		})
	}
	role := bson.D{{Key: "createRole", Value: "app"}, {Key: "privileges", Value: privileges}, {Key: "roles", Value: bson.A{}}}
	require.NoError(t, root.Database("admin").RunCommand(t.Context(), role).Err())
	f := &fixture{t: t, client: root, db: "shop", clock: new(mongostoretest.Clock)}
	require.NoError(t, f.engine(flow.Options{}).Setup(t.Context()))

	f.client = createUser(root, "app")
	e := f.engine(flow.Options{Retention: time.Hour})
	double := flow.Register(e, "double", func(c *flow.Context, n int) (int, error) {
		return flow.Step(c, "double", func(context.Context) (int, error) { return 2 * n, nil })
	})
	require.Error(t, e.Setup(t.Context()))
	run := start(f, double, "run-1", 21)
	f.drain(e)
	require.Equal(t, 42, result(f, run))

	f.clock.Advance(2 * time.Hour)
	f.drain(e)
	_, err := e.Describe(t.Context(), "run-1")
	require.ErrorIs(t, err, mongostore.ErrNotFound)
	left, err := root.Database("shop").Collection("flow_checkpoints").CountDocuments(t.Context(), bson.D{})
	require.NoError(t, err)
	require.Zero(t, left)
}

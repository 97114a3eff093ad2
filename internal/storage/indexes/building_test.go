package indexes_test

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/event"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/storage/indexes"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// slowServer is a server whose index builds can be suspended with setHangMode.
type slowServer struct {
	*mongotest.Cluster
	coll *mongo.Collection
}

func startSlowServer(t *testing.T) slowServer {
	t.Helper()
	cluster := mongotest.Start(t, mongotest.Options{})
	coll := cluster.Client().Database("d").Collection("c")
	_, err := coll.InsertOne(t.Context(), bson.D{{Key: "at", Value: 1}}) // index builds on an empty collection finish immediately
	require.NoError(t, err)
	return slowServer{cluster, coll}
}

func (s slowServer) setHangMode(t *testing.T, mode string) {
	t.Helper()
	require.NoError(t, s.coll.Database().Client().Database("admin").RunCommand(t.Context(),
		bson.D{{Key: "configureFailPoint", Value: "hangAfterStartingIndexBuild"}, {Key: "mode", Value: mode}}).Err())
}

// startCreate runs Create on a new client, and returns once it has sent createIndexes or has finished.
func (s slowServer) startCreate(t *testing.T, specs ...indexes.Spec) (ended <-chan error) {
	t.Helper()
	started, done := make(chan struct{}, 10), make(chan error, 1)
	monitor := &event.CommandMonitor{Started: func(_ context.Context, e *event.CommandStartedEvent) {
		if e.CommandName == "createIndexes" {
			started <- struct{}{}
		}
	}}
	coll := s.Client(options.Client().SetMonitor(monitor)).Database("d").Collection("c")
	go func() { done <- indexes.Create(context.WithoutCancel(t.Context()), context.WithCancel, coll, specs) }()
	select {
	case <-started:
	case err := <-done:
		t.Errorf("Create returned without sending createIndexes: %v", err)
	}
	return done
}

func (s slowServer) awaitListed(t *testing.T, name string) {
	t.Helper()
	require.EventuallyWithT(t, func(c *assert.CollectT) { assert.Contains(c, indexNames(t, s.coll), name) }, mongotest.Timeout, 10*time.Millisecond)
}

var replacementSpec = indexes.Spec{Name: "at_partial", Keys: indexes.Ascending("at"), PartialField: "at", Replaces: "at"}

// Only one process builds the new index. The other processes see it listed before it is ready.
func TestLegacyIndexStaysUntilReplacementIsReady(t *testing.T) {
	t.Parallel()
	s := startSlowServer(t)
	require.NoError(t, addIndex(t.Context(), s.coll, replacementSpec.Keys, options.Index().SetName("at").SetSparse(true)))
	s.setHangMode(t, "alwaysOn")
	first := s.startCreate(t, replacementSpec)
	s.awaitListed(t, "at_partial")
	second := s.startCreate(t, replacementSpec)
	require.Contains(t, indexNames(t, s.coll), "at")
	s.setHangMode(t, "off")
	require.NoError(t, <-first)
	require.NoError(t, <-second)
	require.ElementsMatch(t, []string{"_id_", "at_partial"}, indexNames(t, s.coll))
}

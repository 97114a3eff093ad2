package main

import (
	"crypto/rand"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
	"go.mongodb.org/mongo-driver/v2/mongo/readpref"
	"go.mongodb.org/mongo-driver/v2/mongo/writeconcern"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

var secondaryReadOptions = []string{
	"readPreference=secondaryPreferred", "readPreference=secondary&maxStalenessSeconds=90", "readPreference=nearest&readPreferenceTags=dc:none",
}

func TestReadPreferenceIsIgnored(t *testing.T) {
	t.Parallel()
	for _, option := range secondaryReadOptions {
		require.Equal(t, readpref.Primary(), (&app{uri: "mongodb://localhost/?" + option}).clientOptions().ReadPreference)
	}
}

func TestLaggingSecondaryIsNotRead(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "starts a replica set")
	cluster := mongotest.Start(t, mongotest.Options{ReplicaSet: true, Nodes: 2})
	client, primary := cluster.Client(), cluster.Primary()
	secondary := cluster.Node(1 - slices.Index(cluster.Nodes(), primary))
	s := &fixture{client: client, db: client.Database("shop")}
	s.setUpOutbox(t)
	insertCompleted := func(n, members int) {
		deliveries := s.db.Collection("outbox_deliveries", options.Collection().SetWriteConcern(&writeconcern.WriteConcern{W: members}))
		for range n {
			_, err := deliveries.InsertOne(t.Context(), bson.M{"_id": rand.Text(), "status": "completed", "finished_at": time.Unix(1, 0)})
			require.NoError(t, err)
		}
	}
	insertCompleted(6, 2)
	s.uri = secondary.URI()
	direct := s.requireRun(t, "purge -outbox -older 1d", exitDryRun)

	admin := secondary.Client().Database("admin")
	require.NoError(t, admin.RunCommand(t.Context(), bson.D{{Key: "fsync", Value: 1}, {Key: "lock", Value: true}}).Err())
	defer func() {
		require.NoError(t, admin.RunCommand(t.Context(), bson.D{{Key: "fsyncUnlock", Value: 1}}).Err())
	}()
	insertCompleted(3, 1)
	for _, option := range secondaryReadOptions {
		s.uri = cluster.URI() + "&" + option
		s.requireRun(t, "purge -outbox -older 1d -json", exitDryRun, `"found":9`)
	}
	require.Contains(t, direct.err, "is a secondary, so the results may be out of date")
}

package costs_test

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// No commit may be acknowledged while the server's journal flusher is paused.
func TestNothingIsAcknowledgedBeforeJournaling(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "starts a server")
	for name, opts := range map[string]mongotest.Options{"standalone": {}, "replica set": {ReplicaSet: true}} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			node := mongotest.Start(t, opts).Node(0)
			cfg := mongostore.Config{Database: "journal", OpTimeout: mongotest.Timeout, OutcomeTimeout: time.Second}
			written, err := mongostore.New(node.Client(), cfg)
			require.NoError(t, err)
			require.NoError(t, written.Setup(t.Context()))
			o := newOrder("o")
			_, err = written.Commit(t.Context(), o, mongostore.Changes{})
			require.NoError(t, err)
			pause := func(mode string) {
				err := node.Client().Database("admin").RunCommand(t.Context(),
					bson.D{{Key: "configureFailPoint", Value: "pauseJournalFlusherBeforeFlush"}, {Key: "mode", Value: mode}}).Err()
				require.NoError(t, err)
			}
			pause("alwaysOn")
			defer pause("off")
			connected := node.Client()
			require.NoError(t, connected.Ping(t.Context(), nil))
			first, err := mongostore.New(connected, cfg) // this store detects the topology on its first write
			require.NoError(t, err)
			executions := node.Client().Database(cfg.Database).Collection("executions")
			requireUnacknowledged(t, first, executions, newOrder("first"))
			requireUnacknowledged(t, written, executions, o)
			requireUnacknowledged(t, written, executions, newOrder("new"))
		})
	}
}

// requireUnacknowledged commits o, and cancels the commit a second after the server has applied it.
func requireUnacknowledged(t *testing.T, store *mongostore.Store, executions *mongo.Collection, o *order) {
	t.Helper()
	applied := bson.M{"_id": o.ID, "version": o.Version + 1}
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	result := make(chan error, 1)
	go func() {
		_, err := store.Commit(ctx, o, mongostore.Changes{})
		result <- err
	}()
	require.Eventually(t, func() bool { return len(result) > 0 || executions.FindOne(ctx, applied).Err() == nil }, mongotest.Timeout, 10*time.Millisecond)
	time.AfterFunc(time.Second, cancel) // leaves time for a premature acknowledgement
	require.ErrorIs(t, <-result, mongostore.ErrUnknownOutcome)
}

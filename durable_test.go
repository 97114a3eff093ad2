package mongostore_test

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// No commit may be acknowledged while the server's journal flusher is paused.
func TestNothingIsAcknowledgedBeforeJournaling(t *testing.T) {
	t.Parallel()
	for name, opts := range map[string]mongotest.Options{"standalone": {}, "replica set": {ReplicaSet: true}} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			node := mongotest.Start(t, opts).Node(0)
			cfg := mongostore.Config{Database: "journal", OpTimeout: time.Second, OutcomeTimeout: time.Second}
			unhurried, cancel := context.WithTimeout(t.Context(), mongotest.Timeout) // overrides OpTimeout
			defer cancel()
			written, err := mongostore.New(node.Client(), cfg)
			require.NoError(t, err)
			require.NoError(t, written.Setup(unhurried))
			o := newOrder("o")
			_, err = written.Commit(unhurried, o, mongostore.Changes{})
			require.NoError(t, err)
			pause := func(mode string) {
				err := node.Client().Database("admin").RunCommand(t.Context(),
					bson.D{{Key: "configureFailPoint", Value: "pauseJournalFlusherBeforeFlush"}, {Key: "mode", Value: mode}}).Err()
				require.NoError(t, err)
			}
			pause("alwaysOn")
			defer pause("off")
			connected := node.Client()
			require.NoError(t, connected.Ping(unhurried, nil))
			first, err := mongostore.New(connected, cfg) // this store detects the topology on its first write
			require.NoError(t, err)
			_, err = first.Commit(t.Context(), newOrder("first"), mongostore.Changes{})
			require.ErrorIs(t, err, mongostore.ErrUnknownOutcome)
			for _, o := range []*order{o, newOrder("new")} {
				_, err := written.Commit(t.Context(), o, mongostore.Changes{})
				require.ErrorIs(t, err, mongostore.ErrUnknownOutcome)
			}
		})
	}
}

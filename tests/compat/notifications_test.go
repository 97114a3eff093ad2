package compat

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// testSeparateWorker lets one version only commit, while the other only delivers.
func testSeparateWorker(t *testing.T, programs map[string]string, committer, worker string) {
	const writes = 10
	server := mongotest.ReplicaSet(t)
	client, database := server.Database(t)
	store, err := mongostore.New(client, mongostore.Config{Database: database})
	require.NoError(t, err)
	committing := startPeer(t, server, database, programs[committer], committer)
	delivering := startPeer(t, server, database, programs[worker], worker)
	var want []string
	for i := range writes {
		want = append(want, fmt.Sprint(i+1, " ", committer, " ", worker))
	}
	for _, storeName := range []string{"executions", "outbox"} {
		delivering.do("setup " + storeName)
		delivering.do("run " + storeName)
		for range writes {
			committing.do("write " + storeName)
		}
	}
	require.EventuallyWithT(t, func(c *assert.CollectT) {
		for i := range 5 {
			var events peerLedger
			require.NoError(c, store.Load(t.Context(), fmt.Sprint("ledger-order-", i), &events))
			require.Equal(c, want, events.Entries)
			var deliveries struct{ Entries []string }
			ledger := client.Database(database).Collection("ledgers").FindOne(t.Context(), bson.M{"_id": fmt.Sprint("key-", i)})
			require.NoError(c, ledger.Decode(&deliveries))
			require.Equal(c, want, deliveries.Entries)
		}
	}, mongotest.Timeout, 50*time.Millisecond)
}

package sharded_test

import (
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

func TestSetupRejectsUnsafeShardKeys(t *testing.T) {
	t.Parallel()
	cluster := mongotest.StartSharded(t, mongotest.ShardedOptions{Shards: 1, Routers: 1})
	client := cluster.Client()
	const byID, byKey = `{_id: "hashed"}`, `{key: "hashed"}`
	for _, tc := range []struct {
		name, collection string
		key              bson.D
		have, want       string
	}{
		{"executions by definition", "executions", bson.D{{Key: "definition_id", Value: 1}}, "{definition_id: 1}", byID},
		{"executions by a compound key", "executions", bson.D{{Key: "_id", Value: 1}, {Key: "status", Value: 1}}, "{_id: 1, status: 1}", byID},
		{"counters by value", "counters", bson.D{{Key: "n", Value: 1}}, "{n: 1}", byID},
		{"deliveries by ID", "outbox_deliveries", bson.D{{Key: "_id", Value: "hashed"}}, byID, byKey},
		{"events by key", "outbox_events", bson.D{{Key: "key", Value: "hashed"}}, byKey, byID},
		{"keys by value", "outbox_keys", bson.D{{Key: "n", Value: 1}}, "{n: 1}", byID},
	} {
		t.Run(tc.name, func(t *testing.T) {
			db := cluster.Database(0)
			cluster.ShardCollection(db, tc.collection, tc.key)
			executions, err := mongostore.New(client, mongostore.Config{Database: db})
			require.NoError(t, err)
			events, err := outbox.New(client, outbox.Config{Database: db})
			require.NoError(t, err)
			setup := events.Setup
			if tc.collection == "executions" || tc.collection == "counters" {
				setup = executions.Setup
			}

			err = setup(t.Context())

			var invalid *mongostore.ValidationError
			require.ErrorAs(t, err, &invalid)
			require.Equal(t, tc.collection, invalid.Field)
			require.Contains(t, invalid.Reason, "is sharded by "+tc.have)
			require.Contains(t, invalid.Reason, "must be "+tc.want)
		})
	}
}

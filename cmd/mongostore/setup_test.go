package main

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func (s *fixture) storedSettings(t *testing.T, collection string) *storedSettings {
	t.Helper()
	stored, err := readSettings(t.Context(), s.coll(collection))
	require.NoError(t, err)
	return stored
}

func TestSetupLeavesTheSettingsToTheApplication(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "a variant")
	s := newFixture(t, mongotest.Standalone(t))
	s.requireRun(t, "setup", exitDryRun, "executions does not exist yet", "would be set up")
	s.requireRefusal(t, "setup -shard", exitProblemFound, "not a router")
	s.requireRefusal(t, "setup -outbox", exitServerError, "requires a replica set")
	s.requireRefusal(t, "after-restore", exitNotFound, "executions does not exist")
	collections, err := s.db.ListCollectionNames(t.Context(), bson.D{})
	require.NoError(t, err)
	require.Empty(t, collections)

	s.requireChange(t, "setup", 1)
	require.Nil(t, s.storedSettings(t, "counters"))
	s.setUpStore(t, mongostore.Config{TraceMax: 5})
	before := s.storedSettings(t, "counters")
	s.requireRun(t, "setup -by-definition -yes", exitOK, "already has the required indexes", "setup: 1 of 1 store\n")
	require.Equal(t, before, s.storedSettings(t, "counters"))
	require.NotContains(t, s.requireRun(t, "doctor", exitOK).out, "note")
	require.NoError(t, s.coll("executions").Indexes().DropOne(t.Context(), "definition_due_at"), "-by-definition created it")

	require.NoError(t, s.coll("executions").Indexes().DropOne(t.Context(), "status_id"))
	s.requireRun(t, "setup", exitDryRun, "is missing 1 index (status_id)")
	_, err = s.coll("executions").Indexes().CreateOne(t.Context(), mongo.IndexModel{Keys: bson.M{"status": 1}, Options: options.Index().SetName("status_id")})
	require.NoError(t, err)
	s.requireRefusal(t, "setup", exitProblemFound, `dropIndex("status_id")`)
}

func TestSetupOfQueue(t *testing.T) {
	t.Parallel()
	s := newFixture(t, mongotest.Standalone(t))
	s.requireChange(t, "setup -prefix app_ -queue slow", 1, "app_flow_slow_executions does not exist yet")
	collections, err := s.db.ListCollectionNames(t.Context(), bson.D{})
	require.NoError(t, err)
	require.ElementsMatch(t, strings.Fields("app_flow_slow_executions app_flow_slow_counters app_flow_slow_checkpoints app_flow_slow_bell"), collections)
	require.Nil(t, s.storedSettings(t, "app_flow_slow_counters"))
	require.NotContains(t, s.requireRun(t, "doctor -prefix app_ -queue slow", exitOK).out, "note")
}

func TestSplitPointsAreSorted(t *testing.T) {
	t.Parallel()
	var points splitPoints
	for _, id := range []string{"m", "c,d", "t", "m"} {
		require.NoError(t, points.Set(id))
	}
	require.Equal(t, splitPoints{"c,d", "m", "t"}, points)
}

func TestAfterRestoreCoversEveryStore(t *testing.T) {
	t.Parallel()
	s := newFixture(t, mongotest.Standalone(t))
	for name := range strings.FieldsSeq("executions flow_executions flow_slow_executions other_executions other_counters") {
		require.NoError(t, s.db.CreateCollection(t.Context(), name))
	}
	raised := func() (all []string) {
		for name := range strings.FieldsSeq("counters flow_counters flow_slow_counters other_counters") {
			if s.coll(name).FindOne(t.Context(), bson.M{"_id": "outbox", "n": bson.M{"$gt": 1e15}}).Err() == nil {
				all = append(all, name)
			}
		}
		return all
	}
	s.requireRun(t, "after-restore", exitDryRun, "must be stopped", "3 stores in database", "(counters, flow_counters, flow_slow_counters)", "other_executions has another prefix")
	require.Empty(t, raised())
	s.requireChange(t, "after-restore -queue slow", 3)
	require.Equal(t, []string{"counters", "flow_counters", "flow_slow_counters"}, raised())
	s.requireRun(t, "after-restore -prefix other_ -yes", exitOK, "after-restore: 1 of 1 store\n", "children in "+s.db.Name()+".other_counters\n")
	require.Len(t, raised(), 4)
}

func TestSetupReplacesAnUncappedBellUnlessItHoldsOtherData(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "a variant")
	s := newFixture(t, mongotest.Standalone(t))
	_, err := s.coll("bell").InsertMany(t.Context(), []any{bson.M{"due": 1.0}, bson.M{"due": 2.0, "quiet_ms": 5}, bson.M{"due": 3.0, "owner": "ada"}})
	require.NoError(t, err)
	s.requireRun(t, "setup -yes", exitOK, "holds other data")
	deleted, err := s.coll("bell").DeleteOne(t.Context(), bson.M{"owner": "ada"})
	require.NoError(t, err)
	require.EqualValues(t, 1, deleted.DeletedCount)
	s.requireRun(t, "setup", exitDryRun, "setup replaces it")
	s.requireRun(t, "doctor", exitOK, "capped")
	s.requireRun(t, "setup -yes", exitOK, "setup replaces it")
	require.NotContains(t, s.requireRun(t, "doctor", exitOK).out, "capped")
}

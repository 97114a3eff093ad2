package main

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/event"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/storage/shardkey"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
)

// checkReadsOf runs the check "reads" with a clock that only the reads advance. Each read takes roundTrip, and the
// linearizable ones also take the given waits in turn.
func checkReadsOf(t *testing.T, s *fixture, cluster *shardkey.Cluster, roundTrip time.Duration, waits ...time.Duration) finding {
	t.Helper()
	var clock mongostoretest.Clock
	reads := 0
	monitor := &event.CommandMonitor{Started: func(_ context.Context, e *event.CommandStartedEvent) {
		clock.Advance(roundTrip)
		if level, _ := e.Command.Lookup("readConcern", "level").StringValueOK(); level == "linearizable" {
			clock.Advance(waits[reads%len(waits)])
			reads++
		}
	}}
	client := mongotest.Connect(t, s.uri, options.Client().SetMonitor(monitor))
	require.NoError(t, client.Ping(t.Context(), nil)) // connecting and authenticating must not count against probeTimeout
	x := &checkup{
		app:      &app{processEnvironment: processEnvironment{now: clock.Now}, names: collectionNames{executions: "executions"}},
		database: client.Database(s.db.Name()),
		cluster:  cluster, collections: map[string]*mongo.CollectionSpecification{"executions": {}},
	}
	require.NoError(t, x.runCheck(t.Context(), "reads", checkLinearizableReads))
	require.Len(t, x.findings, 1)
	return x.findings[0]
}

func TestDoctorNotesSlowLinearizableReads(t *testing.T) {
	t.Parallel()
	const ms = time.Millisecond
	s1 := &shardkey.Cluster{Probes: []shardkey.Probe{{Shard: "s1", Collection: "executions", Filter: bson.D{{Key: "_id", Value: 0}}}}}
	for name, c := range map[string]struct {
		cluster   *shardkey.Cluster
		roundTrip time.Duration
		waits     []time.Duration
		want      string
	}{
		"default interval":  {s1, ms, []time.Duration{3 * ms, 100 * ms, 100 * ms, 100 * ms}, "on shard s1 waits 100 ms"},
		"forbidden catalog": {nil, ms, []time.Duration{100 * ms}, "on a shard waits 100 ms"},
		"short interval":    {s1, ms, []time.Duration{10 * ms}, ""},
		"slow network":      {s1, 300 * ms, []time.Duration{10 * ms}, ""},
		"stalls":            {s1, ms, []time.Duration{900 * ms, 900 * ms, 10 * ms, 900 * ms}, ""},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			got := checkReadsOf(t, newFixture(t, mongotest.ReplicaSet(t)), c.cluster, c.roundTrip, c.waits...)
			if c.want == "" {
				require.Equal(t, finding{Check: "reads", Level: severityOK}, got)
				return
			}
			require.Equal(t, severityNote, got.Level)
			require.Contains(t, got.Problem, c.want)
			require.Contains(t, got.Fix, "--journalCommitInterval 10")
		})
	}
}

// A standalone rejects linearizable reads.
func TestDoctorSkipsReadsThatFail(t *testing.T) {
	t.Parallel()
	got := checkReadsOf(t, newFixture(t, mongotest.Standalone(t)), nil, 0, 0)
	require.Equal(t, severityNote, got.Level)
	require.True(t, got.Skipped)
}

func testDoctorTimesReads(t *testing.T, s *roleFixture) {
	require.Contains(t, checkReadsOf(t, s.application(t), nil, 0, time.Second).Fix, "journalCommitInterval")
}

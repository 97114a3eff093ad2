package runquery_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/runs/runquery"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// insertFinished stores n runs that lasted two seconds each, and finished at even intervals up to now.
func (f *fixture) insertFinished(status string, n int, interval time.Duration) {
	f.t.Helper()
	runs := make([]storedRun, n)
	for i := range runs {
		at := f.clock.Now().Add(-time.Duration(i) * interval)
		field := runquery.Field{Kind: runquery.KindTop, StartedAt: at.Add(-2 * time.Second)}
		runs[i] = storedRun{Field: field, id: fmt.Sprint(status, at.UnixNano(), "-", i), workflow: "w", status: status, finishedAt: at}
	}
	f.insert(runs...)
}

// finishedSince sums the counts of the periods from a time.
func (f *fixture) finishedSince(start time.Time, maxRuns int) (sum runquery.Count, hasGap bool) {
	f.t.Helper()
	finished, err := f.ReadFinished(f.t.Context(), f.clock.Now(), maxRuns)
	require.NoError(f.t, err)
	for _, c := range finished.Counts {
		if c.Start >= start.Unix() {
			sum.Add(c)
		}
	}
	return sum, !finished.GapFrom.IsZero()
}

func TestTallyCountsEachRunOnceAndSparesReadersTheRuns(t *testing.T) {
	mongotest.SkipIfShort(t, "stores many documents")
	f := newFixture(t)
	f.clock.Advance(30 * time.Minute)
	f.insertFinished("DONE", 10_500, time.Second) // more than a batch
	f.insertFinished("FAILED", 30, time.Hour)
	day := runquery.DayStart(f.clock.Now())
	f.sent.Reset()

	sum, hasGap := f.finishedSince(day, 100)
	require.True(t, hasGap)
	require.LessOrEqual(t, sum.Runs, int64(100))
	f.requireCost(101)

	mongotest.Concurrently(3, func(int) { assert.NoError(t, f.UpdateTally(t.Context())) })
	f.requireCost(10_002)
	sum, hasGap = f.finishedSince(day, 100)
	require.False(t, hasGap)
	require.Equal(t, runquery.Count{Runs: 10_524, Timed: 10_524, Seconds: 2 * 10_524, Longest: 2}, sum)
	sum, _ = f.finishedSince(runquery.HourStart(f.clock.Now()), 100)
	require.EqualValues(t, 55*60+1+1, sum.Runs)
	f.requireCost(101)

	f.clock.Advance(23 * time.Hour)
	f.insertFinished("CANCELLED", 2, time.Minute)
	require.NoError(t, f.UpdateTally(t.Context()))
	sum, _ = f.finishedSince(runquery.DayStart(f.clock.Now()), 1)
	require.EqualValues(t, 30*60+1+1+2, sum.Runs, "of the earlier runs, only those of the last whole hour are left")
}

func TestUnusableTallyIsComputedAgain(t *testing.T) {
	f := newFixture(t)
	f.insertFinished("DONE", 5, time.Minute)
	f.clock.Advance(time.Minute)
	require.NoError(t, f.UpdateTally(t.Context()))
	for _, damage := range []bson.M{{"until": "soon"}, {"until": 1e11}, {"until": nil}, {"counts": 7}} {
		_, err := f.db.Collection("flow_counters").UpdateByID(t.Context(), runquery.TallyID, bson.M{"$set": damage})
		require.NoError(t, err)

		require.NoError(t, f.UpdateTally(t.Context()))

		sum, hasGap := f.finishedSince(time.Time{}, 1)
		require.False(t, hasGap, damage)
		require.EqualValues(t, 5, sum.Runs, damage)
	}
}

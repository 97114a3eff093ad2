package runquery_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/runs/runquery"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

func TestFailingRunsAgreeWithTheirCountsAtABoundedCost(t *testing.T) {
	f := newFixture(t)
	now := f.clock.Now()
	var runs []storedRun
	var want []string
	for i := range 1500 {
		stuckAt := now.Add(time.Duration(i/100-12) * time.Hour)
		failure := &runquery.Failure{Failing: runformat.Failing{Call: "step s", Since: stuckAt.Add(-time.Minute), StuckAt: stuckAt}, Attempts: 1}
		r := storedRun{id: fmt.Sprintf("new-%04d", i), workflow: "w", status: runquery.Statuses[i%3]}
		r.Field = runquery.Field{Kind: runquery.KindTop, StartedAt: now, Failure: failure}
		if runs = append(runs, r, storedRun{id: fmt.Sprint("healthy-", i), workflow: "w", status: "RUNNING"}); !stuckAt.After(now) {
			want = append(want, r.id)
		}
	}
	f.insert(append(runs, storedRun{id: "old", workflow: "w", status: "RETRYING"})...)
	f.clock.Advance(5 * time.Minute)
	want = append(want, "old")
	f.sent.Reset()

	counts, err := f.CountFailures(t.Context(), 0)
	require.NoError(t, err)
	require.Equal(t, runquery.FailureCounts{
		Retrying: 1501, Failing: 1301, OldestFailure: now.Add(-12*time.Hour - time.Minute),
		RetryingByWorkflow: map[string]int{"w": 1501}, FailingByWorkflow: map[string]int{"w": 1301},
	}, counts)
	f.requireCost(1003)

	var got []string
	for after, isFirst := "", true; isFirst || after != ""; isFirst = false {
		var rows []runquery.Row
		rows, after, err = f.Failing(t.Context(), after, 450, 1001)
		require.NoError(t, err)
		got = append(got, idsOf(rows)...)
	}
	require.Equal(t, want, got)
	f.requireCost(1003)

	counts, err = f.CountFailures(t.Context(), 100)
	require.NoError(t, err)
	require.True(t, counts.IsPartial)
	f.requireCost(100)

	f.dropRunIndexes()
	counts, err = f.CountFailures(t.Context(), 0)
	require.NoError(t, err)
	require.Equal(t, 1001, counts.Retrying, "all but the WAITING runs")
}

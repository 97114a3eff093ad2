package runquery_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/runs/runquery"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

func TestAllRetryingReadsNoHealthyRuns(t *testing.T) {
	f := newFixture(t)
	now := f.clock.Now()
	runs := []storedRun{{id: "old", workflow: "w", status: runformat.Retrying}}
	for id, stuckAt := range map[string]time.Time{"stuck": now.Add(-time.Hour), "recent": now.Add(time.Hour)} {
		failure := &runquery.Failure{Failing: runformat.Failing{Call: "step s", Since: now, StuckAt: stuckAt}, Attempts: 1}
		field := runquery.Field{Kind: runquery.KindTop, StartedAt: now, Failure: failure}
		runs = append(runs, storedRun{Field: field, id: id, workflow: "w", status: runformat.Running})
	}
	for i := range 50 {
		runs = append(runs, storedRun{id: fmt.Sprint("healthy-", i), workflow: "w", status: runformat.Running})
	}
	f.insert(runs...)
	f.sent.Reset()
	var got []string
	for row, err := range f.AllRetrying(t.Context()) {
		require.NoError(t, err)
		got = append(got, row.ID)
	}
	require.Equal(t, []string{"stuck", "recent", "old"}, got)
	f.requireCost(2)
}

package runquery_test

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/runs/runquery"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// insertEnded stores the runs name-1 to name-n, which have finished at the same time.
func (f *fixture) insertEnded(name string, n int, age time.Duration, like storedRun) {
	f.t.Helper()
	runs := make([]storedRun, n)
	for i := range runs {
		runs[i] = like
		runs[i].id = fmt.Sprint(name, "-", i+1)
		runs[i].Kind = runquery.KindTop
		runs[i].finishedAt = f.clock.Now().Add(-age)
		if like.outcome != "" {
			runs[i].outcome = fmt.Sprintf(like.outcome, i)
		}
	}
	f.insert(runs...)
}

func failedOrder(format string) storedRun {
	return storedRun{workflow: "order", status: "FAILED", outcome: format}
}

// acceptsAll plans to resume every run, without reading it.
type acceptsAll struct{ runquery.Control }

func (acceptsAll) PlanRedo(context.Context, string) (runquery.RedoPlan, error) {
	return runquery.RedoPlan{Kind: runquery.RedoResumes}, nil
}

func (f *fixture) selectedIDs(s runquery.FailedSelection, limits runquery.RedoLimits) (ids []string) {
	f.t.Helper()
	for after := ""; ; {
		p, err := f.PreviewRedo(f.t.Context(), acceptsAll{}, s, after, limits)
		require.NoError(f.t, err)
		require.LessOrEqual(f.t, len(p.Targets), limits.Selected)
		for _, target := range p.Targets {
			ids = append(ids, target.ID)
		}
		after = p.Next
		if after == "" {
			return ids
		}
	}
}

func TestEachGroupSelectsExactlyItsRuns(t *testing.T) {
	f := newFixture(t)
	mongotest.SkipIfShort(t, "sends many commands")
	f.insertEnded("short", 3, time.Minute, failedOrder("timeout for order-%d"))
	f.insertEnded("earlier", 1, 3*time.Hour, failedOrder("timeout for order-%d\nand a stack trace"))
	f.insertEnded("long", 2, time.Minute, failedOrder("timeout for order-%d while charging"))
	f.insertEnded("other", 1, time.Minute, storedRun{workflow: "mail", status: "FAILED", outcome: "timeout for order-%d"})
	f.insertEnded("old", 5, 25*time.Hour, failedOrder("timeout for order-%d"))
	f.insertEnded("cancelled", 5, time.Minute, storedRun{workflow: "order", status: "CANCELLED", outcome: "timeout for order-%d"})
	f.insert(storedRun{Kind: runquery.KindSchedule, id: "schedule s", workflow: "schedule s", status: "FAILED", finishedAt: f.clock.Now()})
	failures, err := f.RecentFailures(t.Context())
	require.NoError(t, err)
	got := map[string][]string{}
	for _, g := range failures.Groups {
		ids := f.selectedIDs(g.Selection, runquery.RedoLimits{Selected: 2, Examined: 3})
		require.Len(t, ids, g.Runs)
		require.WithinDuration(t, f.clock.Now().Add(-time.Minute), g.Latest.FinishedAt, time.Millisecond)
		got[g.Selection.Workflow+": "+g.Cause] = ids
	}
	require.Equal(t, map[string][]string{
		"order: timeout for order-*":                {"earlier-1", "short-1", "short-2", "short-3"},
		"order: timeout for order-* while charging": {"long-1", "long-2"},
		"mail: timeout for order-0":                 {"other-1"},
	}, got)
	_, err = f.PreviewRedo(t.Context(), acceptsAll{}, runquery.FailedSelection{}, "x", runquery.RedoLimits{Selected: 1, Examined: 1})
	require.ErrorIs(t, err, mongostore.ErrInvalid)
}

func TestCostOfFailuresDoesNotGrowWithHistory(t *testing.T) {
	f := newFixture(t)
	mongotest.SkipIfShort(t, "stores thousands of runs")
	f.insertEnded("old", 2000, 48*time.Hour, failedOrder("timeout %d"))
	f.insertEnded("done", 2000, time.Minute, storedRun{workflow: "order", status: "DONE"})
	f.insertEnded("new", 9, time.Minute, failedOrder("timeout for order-%d"))
	f.sent.Reset()
	failures, err := f.RecentFailures(t.Context())
	require.NoError(t, err)
	require.False(t, failures.IsPartial)
	require.Len(t, f.selectedIDs(failures.Groups[0].Selection, runquery.RedoLimits{Selected: 4, Examined: 100}), 9)
	f.requireCost(9)

	f.insertEnded("flood", 1500, 2*time.Hour, failedOrder("no carrier for order-%d"))
	f.sent.Reset()
	failures, err = f.RecentFailures(t.Context())
	require.NoError(t, err)
	require.True(t, failures.IsPartial)
	require.Equal(t, 991, failures.Groups[0].Runs)
	require.Len(t, f.selectedIDs(failures.Groups[0].Selection, runquery.RedoLimits{Selected: 2000, Examined: 2000}), 1500)
	f.requireCost(501)
}

func TestCheckOfIndexesExaminesNoRuns(t *testing.T) {
	f := newFixture(t)
	run := failedOrder("timeout %d")
	run.labels = map[string]string{"tenant": "acme", "region": "eu"} // two labels make their index multikey
	f.insertEnded("old", 50, 48*time.Hour, run)
	f.sent.Reset()
	lacks, err := f.LacksIndexes(t.Context())
	require.NoError(t, err)
	require.False(t, lacks)
	f.requireCost(0)
}

func TestOnlyMostlyFailingWorkflowHasASurge(t *testing.T) {
	f := newFixture(t)
	mongotest.SkipIfShort(t, "sends many commands")
	for workflow, c := range map[string]struct {
		failed, done int
		age          time.Duration
		parent       string
	}{
		"surge": {10, 9, time.Minute, ""}, "few": {9, 0, time.Minute, ""}, "half": {10, 10, time.Minute, ""},
		"earlier": {20, 0, 61 * time.Minute, ""}, "children": {20, 0, time.Minute, "parent"},
	} {
		f.insertEnded(workflow, c.failed, c.age, storedRun{workflow: workflow, status: "FAILED", parent: c.parent})
		if c.done > 0 {
			f.insertEnded("done-"+workflow, c.done, c.age, storedRun{workflow: workflow, status: "DONE"})
		}
	}
	failures, err := f.RecentFailures(t.Context())
	require.NoError(t, err)
	var got []string
	for _, g := range failures.Groups {
		got = append(got, fmt.Sprint(g.Selection.Workflow, " ", g.IsSurge))
	}
	require.Equal(t, []string{"surge true", "earlier false", "half false", "few false", "children false"}, got)
}

func TestFailuresNeedTheirIndex(t *testing.T) {
	f := newFixture(t)
	mongotest.SkipIfShort(t, "builds an index")
	require.NoError(t, f.db.Collection("flow_executions").Indexes().DropOne(t.Context(), "run_failed"))
	_, err := f.RecentFailures(t.Context())
	require.ErrorIs(t, err, runquery.ErrNoIndexOfFailures)
	_, err = f.PreviewRedo(t.Context(), acceptsAll{}, runquery.FailedSelection{}, "", runquery.RedoLimits{Selected: 1, Examined: 1})
	require.ErrorIs(t, err, runquery.ErrNoIndexOfFailures)
	for range 2 { // the second call must recognize the index
		require.NoError(t, f.CreateIndexes(t.Context()))
	}
	_, err = f.RecentFailures(t.Context())
	require.NoError(t, err)
}

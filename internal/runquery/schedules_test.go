package runquery_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/runquery"
)

func TestSchedulesReportTheirTimesAndTheRunThatHoldsThemUp(t *testing.T) {
	f := newFixture(t)
	began := f.clock.Now()
	endless := flow.Register(f.e, "endless", func(c *flow.Context, _ time.Time) (any, error) { return flow.WaitForSignal[any](c, "go", 0) })
	hourly, same := func(last time.Time) time.Time { return last.Add(time.Hour) }, func(at time.Time) time.Time { return at }
	endless.Schedule("overlapping", hourly, same)
	endless.ScheduleWith("skipping", hourly, same, flow.ScheduleOptions{SkipOverlap: true})
	endless.ScheduleWith("waiting", hourly, same, flow.ScheduleOptions{SkipOverlap: true, CatchUp: 24 * time.Hour})
	f.insert(storedRun{id: "schedule meeting", workflow: "schedule meeting", status: "FAILED"})
	f.clock.RunFor(t, 2*time.Hour+time.Second, f.e)
	children := make([]storedRun, 1000)
	for i := range children {
		children[i] = storedRun{id: fmt.Sprint("overlapping@2024-01-01T02:00:00Z/", i), workflow: "endless", status: "DONE"}
	}
	f.insert(children...)
	f.sent.Reset()

	schedules, err := f.Schedules(t.Context())
	require.NoError(t, err)
	require.Len(t, schedules, 3)
	require.Equal(t, began.Add(3*time.Hour), schedules[0].Next)
	require.False(t, schedules[0].IsOverdue(began.Add(3*time.Hour+time.Second)))
	require.True(t, schedules[0].IsOverdue(began.Add(4*time.Hour)))
	held, err := f.HeldUp(t.Context(), schedules)
	require.NoError(t, err)
	require.Len(t, held, 2)
	require.Equal(t, "skipping@2024-01-01T01:00:00Z", held["skipping"].ID)
	require.Equal(t, "waiting@2024-01-01T01:00:00Z", held["waiting"].ID)
	latest, err := f.LatestRuns(t.Context(), "overlapping", 5)
	require.NoError(t, err)
	require.Equal(t, []string{"overlapping@2024-01-01T02:00:00Z", "overlapping@2024-01-01T01:00:00Z"}, idsOf(latest))
	workflows, err := f.Workflows(t.Context())
	require.NoError(t, err)
	require.Equal(t, []string{"endless", "schedule meeting"}, workflows)
	_, err = f.ReadAttempts(t.Context(), "schedule waiting")
	require.NoError(t, err)
	f.requireCost(10)

	page, err := f.List(t.Context(), runquery.Filter{Statuses: []string{"WAITING"}}, "", 10, 100)
	require.NoError(t, err)
	require.Len(t, page.Rows, 4, "the schedules' own runs are left out")
}

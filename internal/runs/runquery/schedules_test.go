package runquery_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/flow/cron"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/runs/runquery"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestSchedulesReportTheirTimesAndTheRunThatHoldsThemUp(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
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

	schedules, err := f.CheckSchedules(t.Context(), f.clock.Now())
	require.NoError(t, err)
	require.Len(t, schedules, 3)
	require.Equal(t, began.Add(3*time.Hour), schedules[0].Next)
	require.Equal(t, []string{"active", "held_up!", "held_up!"}, f.scheduleStates(f.clock.Now()))
	require.Equal(t, "active", f.scheduleStates(began.Add(3*time.Hour + time.Second))[0])
	require.Equal(t, "overdue!", f.scheduleStates(began.Add(4 * time.Hour))[0])
	require.Equal(t, "skipping@2024-01-01T01:00:00Z", schedules[1].WaitsFor)
	require.Equal(t, "waiting@2024-01-01T01:00:00Z", schedules[2].WaitsFor)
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
	require.Len(t, page.Rows, 7, "the schedules' own runs are listed too")
}

func TestEditableSchedulesAreReadInPages(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	f := newFixture(t)
	schedules := cron.Register(f.e, "a", flow.Register[int, int](f.e, "w", nil), nil)
	for _, id := range []string{"x", "y", "z"} {
		require.NoError(t, schedules.Set(t.Context(), id, cron.Spec{Cron: "@daily"}))
	}
	var others []storedRun
	for i := range 1000 {
		others = append(others, storedRun{id: fmt.Sprint("cron a/", i), workflow: "cron a", status: "DONE"},
			storedRun{id: fmt.Sprint("b", i), workflow: "w", status: "WAITING"}, storedRun{id: fmt.Sprint("d", i), workflow: "w", status: "WAITING"})
	}
	f.insert(others...)
	f.sent.Reset()

	first, next, err := f.CheckEditableSchedules(t.Context(), f.clock.Now(), "", 2)
	require.NoError(t, err)
	second, next, err := f.CheckEditableSchedules(t.Context(), f.clock.Now(), next, 2)
	require.NoError(t, err)
	require.Equal(t, []string{"a/x", "a/y", "a/z", ""}, []string{first[0].Name, first[1].Name, second[0].Name, next})
	f.requireCost(10)
}

// scheduleStates marks each problem with "!".
func (f *fixture) scheduleStates(now time.Time) (states []string) {
	f.t.Helper()
	schedules, err := f.CheckSchedules(f.t.Context(), now)
	require.NoError(f.t, err)
	for _, s := range schedules {
		states = append(states, s.State+map[bool]string{true: "!"}[s.IsProblem])
	}
	return states
}

func scheduleEndlessRuns(e *flow.Engine, name string, opts flow.ScheduleOptions) {
	w := flow.Register(e, name, func(c *flow.Context, _ int) (any, error) { return flow.WaitForSignal[any](c, "go", 0) })
	w.ScheduleWith(name, func(last time.Time) time.Time { return last.Add(time.Hour) }, func(time.Time) int { return 0 }, opts)
}

func TestRestartedScheduleIsNotHeldUp(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	f := newFixture(t)
	scheduleEndlessRuns(f.e, "report", flow.ScheduleOptions{})
	f.clock.RunFor(t, 90*time.Minute, f.e)
	require.NoError(t, f.e.Terminate(t.Context(), "schedule report", ""))
	f.clock.Advance(3 * time.Hour)
	require.NoError(t, f.e.RestartSchedule(t.Context(), "report"))
	require.Equal(t, []string{"active"}, f.scheduleStates(f.clock.Now()))
	require.Equal(t, []string{"overdue!"}, f.scheduleStates(f.clock.Now().Add(time.Hour)), "no engine has picked it up")
	f.clock.RunFor(t, 3*time.Hour, f.e)
	require.Equal(t, []string{"active"}, f.scheduleStates(f.clock.Now()))
}

func TestScheduleWithoutSkipOverlapIsNoLongerHeldUp(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	f := newFixture(t)
	scheduleEndlessRuns(f.e, "report", flow.ScheduleOptions{SkipOverlap: true})
	f.clock.RunFor(t, 150*time.Minute, f.e)
	require.Equal(t, []string{"held_up!"}, f.scheduleStates(f.clock.Now()))
	origin, _ := admin.ForStore(f.e.Store()).Origin()
	deployed, err := flow.New(origin, flow.Options{})
	require.NoError(t, err)
	scheduleEndlessRuns(deployed, "report", flow.ScheduleOptions{})
	f.clock.RunFor(t, time.Hour, deployed)
	require.Equal(t, []string{"active"}, f.scheduleStates(f.clock.Now()))
}

func TestDamagedSchedulesAreKept(t *testing.T) {
	f := newFixture(t)
	scheduleEndlessRuns(f.e, "a", flow.ScheduleOptions{})
	scheduleEndlessRuns(f.e, "b", flow.ScheduleOptions{})
	f.clock.RunFor(t, time.Second, f.e)
	for _, id := range []string{"schedule c", "schedule d"} {
		f.insert(storedRun{id: id, workflow: id, status: "WAITING"})
	}
	f.insert(storedRun{id: "another", workflow: "schedule d", status: "DONE"})
	for name, damage := range map[string]bson.M{"a": {"version": "x"}, "b": {"data": "{"}, "c": {"version": "x"}, "d": {"data": "{"}} {
		_, err := f.db.Collection("flow_executions").UpdateByID(t.Context(), "schedule "+name, bson.M{"$set": damage})
		require.NoError(t, err)
	}
	f.sent.Reset()
	require.Equal(t, []string{"damaged!", "damaged!"}, f.scheduleStates(f.clock.Now()), "c and d are workflows")
	f.requireCost(10)
}

func TestScheduleThatAnEngineLacksIsNotAProblemAtFirst(t *testing.T) {
	f := newFixture(t)
	scheduleEndlessRuns(f.e, "report", flow.ScheduleOptions{})
	f.clock.RunFor(t, time.Second, f.e)
	origin, _ := admin.ForStore(f.e.Store()).Origin()
	older, err := flow.New(origin, flow.Options{})
	require.NoError(t, err)
	flow.Register(older, "other", func(*flow.Context, int) (int, error) { return 0, nil })
	f.clock.RunFor(t, time.Hour, older)
	require.Equal(t, []string{"blocked"}, f.scheduleStates(f.clock.Now()))
	require.Equal(t, []string{"blocked!"}, f.scheduleStates(f.clock.Now().Add(2*time.Minute)))
}

func TestScheduleThatCatchesUpIsNotHeldUp(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	f := newFixture(t)
	w := flow.Register(f.e, "w", func(c *flow.Context, _ time.Time) (any, error) { return nil, flow.Sleep(c, "work", time.Minute) })
	hourly, same := func(last time.Time) time.Time { return last.Add(time.Hour) }, func(at time.Time) time.Time { return at }
	w.ScheduleWith("billing", hourly, same, flow.ScheduleOptions{SkipOverlap: true, CatchUp: 24 * time.Hour})
	f.clock.RunFor(t, time.Second, f.e)
	f.clock.Advance(5 * time.Hour)

	f.clock.RunFor(t, 5*time.Second, f.e)

	require.Equal(t, []string{"waiting"}, f.scheduleStates(f.clock.Now()))
}

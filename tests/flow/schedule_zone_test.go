package flow_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/flow/cron"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// zoneUpdate is a deploy that changes the offset of a zone. Midnight is at 18:00 UTC with the offset 6, and at 19:00 UTC with 5.
type zoneUpdate struct {
	cron     string
	from, to int
	at       float64 // in hours since the start
	runs     string  // the days and times until the start of the third day, or until the hour 4 for an hourly schedule
}

func (u zoneUpdate) deploy(f *fixture, offset int, opts flow.ScheduleOptions) *flow.Engine {
	next, err := cron.Parse(u.cron, time.FixedZone("Asia/Almaty", offset*3600))
	require.NoError(f.t, err)
	e := f.engine(flow.Options{})
	flow.Register(e, "report", func(*flow.Context, time.Time) (int, error) { return 0, nil }).ScheduleWith("report", next, scheduledTime, opts)
	f.drain(e)
	return e
}

func (u zoneUpdate) check(t *testing.T, f *fixture, opts flow.ScheduleOptions, isPaused bool) {
	before := time.Duration(u.at * float64(time.Hour))
	total := 48 * time.Hour
	if u.cron == "@hourly" {
		total = 4 * time.Hour
	}
	e := u.deploy(f, u.from, opts)
	f.clock.RunFor(t, before, e)
	if isPaused {
		_, err := e.Store().Pause(f.ctx(), "schedule report")
		require.NoError(t, err)
	}
	e = u.deploy(f, u.to, opts)
	_, err := e.Store().Resume(f.ctx(), "schedule report")
	require.NoError(t, err)
	f.clock.RunFor(t, total-before, e)
	var runs []string
	for run, err := range e.Store().All(f.ctx(), mongostore.ListOptions{DefinitionID: "report"}) {
		require.NoError(t, err)
		runs = append(runs, strings.TrimSuffix(strings.TrimPrefix(run.ID, "report@2024-01-0"), ":00:00Z"))
	}
	require.Equal(t, u.runs, strings.Join(runs, " "))
}

func TestUpdateOfZoneDataRepeatsAndSkipsNoRunOfAFixedSchedule(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	t.Parallel()
	for _, u := range []zoneUpdate{
		{"@daily", 6, 5, 12, "1T19 2T19"}, {"@daily", 6, 5, 18.5, "1T18 2T19"}, {"@daily", 6, 5, 20, "1T18 2T19"},
		{"@daily", 5, 6, 12, "1T18 2T18"}, {"@daily", 5, 6, 18.5, "1T18 2T18"}, {"@daily", 5, 6, 20, "1T19 2T18"},
		{"0 0 2 * *", 6, 5, 18.5, "1T18"}, {"0 0 2 * *", 5, 6, 18.5, "1T18"},
		{"@hourly", 6, 5, 1.5, "1T01 1T02 1T03 1T04"}, {"@hourly", 5, 6, 1.5, "1T01 1T02 1T03 1T04"},
	} {
		for _, variant := range []string{"plain", "SkipOverlap", "paused"} {
			t.Run(fmt.Sprint(u.cron, " from ", u.from, " at ", u.at, " ", variant), func(t *testing.T) {
				onAnyServer(t, func(t *testing.T, f *fixture) {
					u.check(t, f, flow.ScheduleOptions{SkipOverlap: variant == "SkipOverlap"}, variant == "paused")
				})
			})
		}
	}
}

// Each bit of turns chooses the engine that works for the next period.
func TestEnginesWithDifferentZoneDataStartEachTimeOfAFixedScheduleOnce(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	t.Parallel()
	for turns := range 16 {
		t.Run(fmt.Sprintf("%04b", turns), func(t *testing.T) {
			onAnyServer(t, func(t *testing.T, f *fixture) {
				f.clock.Advance(17*time.Hour + 10*time.Minute) // the schedule starts less than the difference before its first time
				daily := zoneUpdate{cron: "@daily"}
				engines := []*flow.Engine{daily.deploy(f, 6, flow.ScheduleOptions{}), daily.deploy(f, 5, flow.ScheduleOptions{})}
				for day := 1; day <= 3; day++ {
					for i, minutes := range []time.Duration{20, 60, 60, 21*60 + 40} {
						f.clock.RunFor(t, minutes*time.Minute, engines[turns>>i&1])
					}
					page, err := engines[0].Store().List(f.ctx(), mongostore.ListOptions{DefinitionID: "report"})
					require.NoError(t, err)
					require.Len(t, page.Items, day)
				}
			})
		})
	}
}

package compat

import (
	"os/exec"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/flow/cron"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	wf "github.com/execstore/mongostore/tests/compat/workflows"
)

var onTheHour, atHalfPast = cron.Spec{Cron: "0 * * * *"}, cron.Spec{Cron: "30 * * * *"}

func registerReports(app *wf.App) *cron.Schedules {
	return cron.Register(app.Engines[""], "report", app.Scripts(), func(string, time.Time) (wf.Script, flow.StartOptions) {
		return wf.NewScript(), flow.StartOptions{}
	})
}

// readReports returns the times of day of the runs that each schedule has started.
func readReports(t *testing.T, app *wf.App) map[string][]string {
	runs, err := app.List(t.Context(), "", mongostore.ListOptions{DefinitionID: "script"})
	require.NoError(t, err)
	times := map[string][]string{}
	for _, run := range runs {
		if name, ok := strings.CutPrefix(run.ID, "report/"); ok {
			id, at, _ := strings.Cut(name, "@2030-01-01T")
			times[id] = append(times[id], strings.TrimSuffix(at, ":00Z"))
		}
	}
	return times
}

// requireSpecs expects the zero Spec for a schedule that does not exist.
func requireSpecs(t *testing.T, reports *cron.Schedules, specs map[string]cron.Spec) {
	t.Helper()
	for id, want := range specs {
		spec, err := reports.Get(t.Context(), id)
		if want == (cron.Spec{}) {
			require.ErrorIs(t, err, mongostore.ErrNotFound, id)
			continue
		}
		require.NoError(t, err, id)
		require.Equal(t, want, spec, id)
	}
}

// TestMixedVersionsCron leaves edited schedules to the last release that lacks cron.Register, from 00:00 until 02:40.
func TestMixedVersionsCron(t *testing.T) {
	b := useBuilds(t)
	t.Parallel()
	f := startFleet(t, b.program(t, lastReleaseWithoutCodes, flowPeerPackage), flow.StepOptions{}, nil)
	ctx, reports := t.Context(), registerReports(f.current.App)
	for _, id := range []string{"unchanged", "edited", "paused", "deleted", "cancelled", "restarted"} {
		require.NoError(t, reports.Set(ctx, id, onTheHour))
	}
	f.drain("new")
	require.NoError(t, reports.Set(ctx, "unapplied", onTheHour))

	f.advance(70 * time.Minute)
	f.sendByOld("cancel", "cron report/restarted") // the edit that follows sets it again
	for _, id := range []string{"edited", "paused", "cancelled", "restarted", "unapplied"} {
		require.NoError(t, reports.Set(ctx, id, atHalfPast))
	}
	require.NoError(t, reports.Delete(ctx, "deleted"))
	f.sendByOld("pause", "cron report/paused")
	f.sendByOld("cancel", "cron report/cancelled") // deletes the schedule, with its earlier edit
	f.drain("old")
	f.advance(80 * time.Minute)
	f.drain("old")
	specs := map[string]cron.Spec{
		"unchanged": onTheHour, "edited": atHalfPast, "paused": atHalfPast, "restarted": atHalfPast, "unapplied": atHalfPast,
		"deleted": {}, "cancelled": {},
	}
	requireSpecs(t, reports, specs)
	require.Contains(t, f.inspect("cron report/edited").Summary.Outcome, `workflow "cron report" is not registered`)
	require.Empty(t, readReports(t, f.current.App))
	requireCommandFindsNoDamage(f, b.program(t, lastReleaseWithoutCodes, "cmd/mongostore"))

	f.advance(10 * time.Minute)
	f.drain("new")
	require.NotContains(t, readReports(t, f.current.App), "paused")
	f.sendByOld("end pause", "cron report/paused")
	f.drain("new")
	requireSpecs(t, reports, specs)
	require.Equal(t, map[string][]string{
		"unchanged": {"02:00"}, "edited": {"01:00", "02:30"}, "paused": {"01:00", "02:30"}, "unapplied": {"01:00", "02:30"},
		"deleted": {"01:00"}, "restarted": {"02:30"},
	}, readReports(t, f.current.App))
}

func requireCommandFindsNoDamage(f *fleet, program string) {
	for _, args := range [][]string{{"doctor"}, {"schedules"}, {"list", "-flow"}, {"show", "-flow", "cron report/edited"}} {
		cmd := exec.CommandContext(f.t.Context(), program, args...)
		cmd.Env = []string{"MONGOSTORE_URI=" + mongotest.ReplicaSet(f.t).URI(), "MONGOSTORE_DB=" + f.database}
		out, err := cmd.CombinedOutput()
		require.NoError(f.t, err, "%q: %s", args, out)
		require.NotContains(f.t, strings.ToLower(string(out)), "damage", args)
	}
}

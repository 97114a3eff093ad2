package compat

import (
	"cmp"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
	"github.com/execstore/mongostore/tests/compat/stored"
	wf "github.com/execstore/mongostore/tests/compat/workflows"
)

// storedRuns has the status in which a release left each run of the flow database, and the run's expected end.
var storedRuns = map[string]struct{ status, end string }{
	"unstarted":           {"RUNNING", "DONE charge ship"},
	"crashed":             {"RUNNING", "DONE charge bill ship"},
	"cancelling":          {"RUNNING", "CANCELLED charge refund"},
	"awaits-signal":       {"WAITING", "DONE charge bill now ship"},
	"times-out":           {"WAITING", "DONE charge timeout ship"},
	"sleeps":              {"WAITING", "DONE charge ship"},
	"awaits-child":        {"WAITING", "DONE (charge) (charge ship) ship"},
	"awaits-child/first":  {"DONE", "DONE charge"},
	"awaits-child/second": {"WAITING", "DONE charge ship"},
	"unnotified":          {"WAITING", "DONE (charge) ship"},
	"unnotified/child":    {"DONE", "DONE charge"},
	"branches":            {"WAITING", "DONE charge now pack ship"},
	"unread":              {"WAITING", "DONE one now zwölf<&> three timeout"},
	"continued":           {"WAITING", "DONE charge bill now early ship"},
	"paused":              {"WAITING", "DONE charge ship"},
	"resumed":             {"WAITING", "DONE charge pack now ship"},
	"letter":              {"WAITING", "DONE print post"},
	"retrying":            {"RETRYING", "DONE charge ship"},
	"blocked":             {"RETRYING", "DONE charge ship"},
	"done":                {"DONE", "DONE charge bill timeout now"},
	"failed":              {"FAILED", "DONE charge ship"},
	"terminated":          {"FAILED", "FAILED failed: by an operator"},
	"cancelled":           {"CANCELLED", "CANCELLED charge refund"},

	"tick@2024-03-01T00:00:00Z": {"DONE", "DONE report count"},
	"tick@2024-03-02T00:00:00Z": {"", "DONE report count"},
}

// TestStoredFlow reads the runs of each earlier release, and continues them to their ends.
func TestStoredFlow(t *testing.T) {
	t.Parallel()
	forEachRelease(t, "flow.json", func(t *testing.T, dir string) {
		db, recorded := restoreDatabase(t, mongotest.ReplicaSet(t), filepath.Join(dir, "flow"))
		for _, prefix := range []string{"", stored.Binary} {
			t.Run(cmp.Or(prefix, "json_")+"codec", func(t *testing.T) {
				read, err := stored.ReadFlow(t.Context(), db, prefix)
				require.NoError(t, err)
				requireSameJSON(t, recorded[prefix+"flow"], read)

				clock := mongostoretest.NewClock(stored.Now)
				app, err := stored.OpenFlow(db, prefix, clock, wf.Options{Name: "current"})
				require.NoError(t, err)
				before := readRuns(t, app)
				requireWaitingRunsReplay(t, app, "blocked", "continued")
				requireEarlySignalIsReported(t, app)
				continueStoredRuns(t, app, clock)
				after := readRuns(t, app)
				require.Len(t, after, len(storedRuns))
				for id, want := range storedRuns {
					require.Equal(t, want.status, before[id].Summary.Status, id)
					require.Equal(t, want.end, endOf(after[id]), id)
					require.Subset(t, after[id].Checkpoints, before[id].Checkpoints, id)
				}

				// These steps show that the release and the current code compute the same idempotency keys.
				logs := requireEffectsOnce(t, app, stored.CrashedProcess)
				require.Equal(t, []string{stored.CrashedProcess, "current"}, processesOf(logs["crashed ship"]))
				require.Equal(t, []string{"release", "current"}, processesOf(logs["retrying ship"]))
				require.Equal(t, []string{"release", "current"}, processesOf(logs["failed ship"]))
			})
		}
	})
}

// requireEarlySignalIsReported checks the conflict of the run "continued", and its remedy. It then takes the remedy back, because the run
// must continue without it as long as its wait neither times out nor is cancelled.
func requireEarlySignalIsReported(t *testing.T, app *wf.App) {
	requireConflict(t, app.Engines[""], "continued", `add c.ExpectSignals("item")`)
	app.Expected = []string{"item"}
	require.NoError(t, app.Engines[""].CheckReplay(t.Context(), "continued"))
	app.Expected = nil
}

func continueStoredRuns(t *testing.T, app *wf.App, clock *mongostoretest.Clock) {
	ctx, engine := t.Context(), app.Engines[""]
	requireStatuses := func(d time.Duration, want map[string]string) {
		clock.RunFor(t, d, engine, app.Engines[wf.MailQueue])
		for id, status := range want {
			mongostoretest.RequireStatus(t, engine.Store(), id, status)
		}
	}
	// The stored deadlines and backoffs end 59 minutes after stored.Now.
	requireStatuses(58*time.Minute, map[string]string{"sleeps": "WAITING", "times-out": "WAITING", "retrying": "RETRYING", "unnotified": "DONE"})
	requireStatuses(time.Minute, map[string]string{"sleeps": "DONE", "times-out": "DONE", "retrying": "DONE", "paused": "WAITING"})

	require.NoError(t, engine.Signal(ctx, "unread", "item", "again", "one"), "a stored key must deduplicate")
	for _, id := range []string{"awaits-signal", "branches", "unread", "continued", "resumed"} {
		require.NoError(t, engine.Signal(ctx, id, "go", "now", "now"))
	}
	require.NoError(t, app.Effects.Repair(ctx, "failed", "ship"))
	require.NoError(t, engine.Resume(ctx, "failed"))
	require.ErrorIs(t, engine.Resume(ctx, "terminated"), flow.ErrFinished)
	_, err := engine.Store().Resume(ctx, "paused")
	require.NoError(t, err)
	requireStatuses(12*time.Hour, map[string]string{"schedule tick": "WAITING"}) // past midnight
	requireOnlyScheduleIsPending(t, app)
}

// requireWaitingRunsReplay checks that CheckReplay agrees with the waits that a release has stored, except in the given runs.
func requireWaitingRunsReplay(t *testing.T, app *wf.App, except ...string) {
	t.Helper()
	for _, e := range app.Engines {
		for run, err := range e.Store().All(t.Context(), mongostore.ListOptions{Statuses: []string{"WAITING", "RETRYING"}}) {
			require.NoError(t, err)
			if isSchedule := run.ID == run.DefinitionID; !isSchedule && !slices.Contains(except, run.ID) {
				require.NoError(t, e.CheckReplay(t.Context(), run.ID))
			}
		}
	}
}

// holdsMalformed is part of the error for a number that was sent as the signal "go".
const holdsMalformed = `because the signal "go" cannot be decoded into string`

// requireConflict checks that CheckReplay reports a run, with an error that contains cause.
func requireConflict(t *testing.T, engine *flow.Engine, id, cause string) {
	t.Helper()
	err := engine.CheckReplay(t.Context(), id)
	require.ErrorIs(t, err, mongostore.ErrConflict, id)
	require.ErrorContains(t, err, cause, id)
}

// requireBlocked checks that a run is blocked, with an error that contains cause.
func requireBlocked(t *testing.T, engine *flow.Engine, id, cause string) {
	t.Helper()
	run, err := engine.Store().Inspect(t.Context(), id)
	require.NoError(t, err, id)
	require.Equal(t, isBlocked, run.Summary.Status+" "+run.Summary.ActivePath, id)
	require.Contains(t, run.Summary.Outcome, cause, id)
}

// whilePaused pauses a run for a repair.
func whilePaused(t *testing.T, engine *flow.Engine, id string, repair func() error) {
	t.Helper()
	_, err := engine.Store().Pause(t.Context(), id)
	require.NoError(t, err, id)
	require.NoError(t, repair(), id)
	_, err = engine.Store().Resume(t.Context(), id)
	require.NoError(t, err, id)
}

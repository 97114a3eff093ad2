package compat

import (
	"context"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
	"github.com/execstore/mongostore/tests/compat/stored"
	wf "github.com/execstore/mongostore/tests/compat/workflows"
)

const (
	waitsForGo   = "WAITING " + atGo
	waitsForAcme = "WAITING limit tenants acme"
	shipped      = "DONE charge now ship"
)

// selecting returns the state of a run of the workflow "race" that waits in its Select.
func selecting(id string) string {
	return "WAITING child " + id + "/kid, select first, select first: signal go"
}

// storedFeatureRuns has the state in which a release left each run of the features database, and the run's expected end.
var storedFeatureRuns = map[string]struct{ state, end string }{
	"holds":      {waitsForGo, shipped},
	"queued":     {waitsForAcme, shipped},
	"urgent":     {waitsForAcme, shipped},
	"raised-1":   {waitsForGo, shipped},
	"raised-2":   {waitsForGo, shipped},
	"raised-3":   {"WAITING limit tenants raised", shipped},
	"stopped":    {"WAITING limit tenants stopped", shipped},
	"step-done":  {"DONE called", "DONE called"},
	"step-holds": {"RUNNING ", "DONE called"},
	"step-waits": {"WAITING limit api globex", "DONE called"},

	"streamed":   {"DONE said", "DONE said"},
	"streaming":  {"RETRYING step answer", "DONE said"},
	"mapping":    {"WAITING sleep slow1, sleep slow2", "DONE A SLOW1 B SLOW2 C D"},
	"delayed":    {"WAITING start", "DONE charge ship"},
	"entity":     {"WAITING sleep rest", "DONE three"},
	"new-entity": {"RUNNING ", "DONE one"},
	"rerun":      {"RUNNING ", "DONE ship"},
	"rejects":    {waitsForGo, "DONE now"},
	"failed":     {`FAILED failed: flow: step "ship" failed: 402 Payment Required`, "DONE charge ship"},

	"signal-wins":      {selecting("signal-wins"), "DONE now"},
	"signal-wins/kid":  {waitsForGo, "CANCELLED charge refund"},
	"child-wins":       {selecting("child-wins"), "DONE (charge now)"},
	"child-wins/kid":   {waitsForGo, "DONE charge now"},
	"nothing-wins":     {selecting("nothing-wins"), "DONE timeout"},
	"nothing-wins/kid": {waitsForGo, "CANCELLED charge refund"},
	"times-out":        {selecting("times-out"), "CANCELLED timed out"},
	"times-out/kid":    {waitsForGo, "CANCELLED charge refund"},
	"terminated":       {"FAILED failed: by an operator", "FAILED failed: by an operator"},
	"terminated/kid":   {"RUNNING ", "CANCELLED charge refund"},

	"schedule report":              {"WAITING sleep 2024-03-04T05:30:00Z", "WAITING sleep 2024-03-05T05:30:00Z"},
	"report@2024-03-01T05:30:00Z":  {"DONE report", "DONE report"},
	"report@2024-03-04T05:30:00Z":  {" ", "DONE report"},
	"schedule cleanup":             {"FAILED ", "WAITING sleep 2024-03-10T00:00:00Z"},
	"cleanup@2024-03-03T00:00:00Z": {" ", "DONE report"},
}

// storedStream is the stream of a finished run of the workflow "talk".
var storedStream = []stored.Item{
	{Position: 1, Attempt: 1, Step: "greet", Value: "hello"},
	{Position: 2, Attempt: 1, Step: "greet", Value: "zwölf<&>"},
	{Position: 3, Attempt: 3, Step: "answer", Value: "yes"},
	{Position: 4, Attempt: 3, Step: "answer", Discard: true},
	{Position: 5, Attempt: 5, Step: "answer", Value: "yes"},
}

// TestStoredFeatures reads the limits, streams, schedules and runs that a release has stored, and continues them to their ends.
func TestStoredFeatures(t *testing.T) {
	t.Parallel()
	forEachRelease(t, "features.json", func(t *testing.T, dir string) {
		db, recorded := restoreDatabase(t, mongotest.ReplicaSet(t), filepath.Join(dir, "features"))
		requireSnapshots(t, db, dumpedFeatures)
		u := &upgradedFeatures{t: t, clock: mongostoretest.NewClock(stored.Now)}
		var err error
		u.app, err = stored.OpenFeatures(db, u.clock, wf.Options{Name: "current"})
		require.NoError(t, err)
		t.Cleanup(func() { require.NoError(t, u.app.Close(context.Background())) })
		before := u.readAll()
		requireSameJSON(t, recorded["features"], before)
		for id, want := range storedFeatureRuns {
			assert.Equal(t, want.state, stateOf(before.Runs[id].Run), id)
		}
		require.Equal(t, storedStream, before.Runs["streamed"].Streamed)
		require.Equal(t, storedStream[:3], before.Runs["streaming"].Items)
		require.Len(t, before.Runs["step-holds"].InProgress, 1)
		require.Len(t, before.Runs["rejects"].RejectedSignals, 1)
		requireWaitingRunsReplay(t, u.app.App, "rejects")

		u.start()
		u.discardMalformedSignal()
		u.continueTimedRuns()
		u.continueQueuedRuns()
		u.continueRemainingRuns()
		after := u.readAll()
		u.requireEnds(after)
		u.requireNoRepeats(before, after)
	})
}

// upgradedFeatures is the current code on a release's features database.
type upgradedFeatures struct {
	t     *testing.T
	app   *stored.FeatureApp
	clock *mongostoretest.Clock
}

func (u *upgradedFeatures) start() {
	require.NoError(u.t, u.app.AddSchedules())
	for _, engine := range u.app.Engines {
		admin.ForStore(engine.Store()).ExtendClaimTimeout()
	}
}

func (u *upgradedFeatures) readAll() *stored.Features {
	read, err := u.app.ReadAll(u.t.Context())
	require.NoError(u.t, err)
	return read
}

func (u *upgradedFeatures) signal(queue string, ids ...string) {
	for _, id := range ids {
		require.NoError(u.t, u.app.Engines[queue].Signal(u.t.Context(), id, "go", "now", "now"), id)
	}
}

// runFor lets d pass, and then checks the states of some runs of the first queue. A finished one has only its status.
func (u *upgradedFeatures) runFor(d time.Duration, want map[string]string) {
	u.t.Helper()
	u.clock.RunFor(u.t, d, u.app.Engines[""], u.app.Engines[wf.MailQueue])
	for id, state := range want {
		run, err := u.app.Engines[""].Store().Inspect(u.t.Context(), id)
		require.NoError(u.t, err, id)
		require.Equal(u.t, state, strings.TrimSpace(run.Summary.Status+" "+run.Summary.ActivePath), id)
	}
}

// discardMalformedSignal checks that the signal which the release has skipped now holds its wait, even against a corrected one.
func (u *upgradedFeatures) discardMalformedSignal() {
	engine := u.app.Engines[""]
	requireConflict(u.t, engine, "rejects", holdsMalformed)
	u.signal("", "rejects")
	u.runFor(0, nil)
	requireBlocked(u.t, engine, "rejects", holdsMalformed)
	require.NoError(u.t, engine.DiscardSignals(u.t.Context(), "rejects", "go"))
}

// continueTimedRuns checks that the stored times apply, neither early nor late.
func (u *upgradedFeatures) continueTimedRuns() {
	u.signal("", "signal-wins")
	u.signal(wf.MailQueue, "child-wins/kid")
	require.NoError(u.t, u.app.SendItem(u.t.Context(), "entity", "one"), "a stored key must deduplicate")
	unchanged := map[string]string{}
	for _, id := range []string{"delayed", "times-out", "mapping", "streaming", "step-waits"} {
		unchanged[id] = storedFeatureRuns[id].state
	}
	u.runFor(49*time.Minute, unchanged)
	u.runFor(time.Minute, map[string]string{
		"delayed": "DONE", "times-out": "CANCELLED", "mapping": "DONE", "streaming": "DONE", "terminated/kid": "CANCELLED",
	})
	u.runFor(2*time.Minute, map[string]string{"step-holds": "DONE", "step-waits": "DONE"}) // a start counts for up to Per/32 longer
}

// continueQueuedRuns checks that the stored holders, priorities and overrides apply.
func (u *upgradedFeatures) continueQueuedRuns() {
	u.runFor(0, map[string]string{"urgent": waitsForAcme, "raised-3": storedFeatureRuns["raised-3"].state})
	u.signal("", "holds", "raised-1")
	u.runFor(time.Second, map[string]string{
		"urgent": waitsForGo, "queued": waitsForAcme, "raised-3": waitsForGo, "stopped": storedFeatureRuns["stopped"].state,
	})
	u.signal("", "urgent", "queued", "raised-2", "raised-3", "stopped")
	require.NoError(u.t, u.app.Engines[""].SetQuota(u.t.Context(), stored.TenantsLimit, "stopped", nil))
}

func (u *upgradedFeatures) continueRemainingRuns() {
	ctx, engine := u.t.Context(), u.app.Engines[""]
	require.NoError(u.t, u.app.Effects.Repair(ctx, "failed", "ship"))
	require.NoError(u.t, engine.Resume(ctx, "failed"))
	require.NoError(u.t, engine.RestartSchedule(ctx, "cleanup"))
	u.runFor(3*24*time.Hour, nil) // from Friday to Monday
}

func (u *upgradedFeatures) requireEnds(after *stored.Features) {
	t := u.t
	require.Len(t, after.Runs, len(storedFeatureRuns))
	for id, want := range storedFeatureRuns {
		assert.Equal(t, want.end, stateOf(after.Runs[id].Run), id)
	}
	require.Equal(t, storedStream, after.Runs["streaming"].Streamed)
	require.Zero(t, after.Runs["entity"].UnreadSignals)
	require.Equal(t, []stored.Limit{
		{Name: stored.APILimit, Total: stored.Quota{Concurrency: 1, Rate: 2, Per: time.Hour}},
		{Name: stored.TenantsLimit, Total: stored.Quota{Concurrency: 10}, PerKey: stored.Quota{Concurrency: 1}},
	}, after.Limits, "no slot may stay taken, and the override must outlast the deploy")
	for queue, schedules := range map[string]int64{"": 2, wf.MailQueue: 0} {
		stats, err := u.app.Engines[queue].Stats(t.Context())
		require.NoError(t, err)
		stats.Pending -= schedules
		require.Equal(t, flow.Stats{}, stats)
	}
}

func (u *upgradedFeatures) requireNoRepeats(before, after *stored.Features) {
	logs := requireEffectsOnce(u.t, u.app.App, stored.CrashedProcess)
	for id, run := range after.Runs {
		requireLastAttemptsStored(u.t, run.Run, logs)
		if id != "entity" && id != "schedule report" { // these have started over
			require.Subset(u.t, run.Checkpoints, before.Runs[id].Checkpoints, id)
		}
	}
	for step, processes := range map[string][]string{
		"step-holds call": {stored.CrashedProcess, "current"}, "step-waits charge": {"release"}, "step-waits call": {"current"},
		"streaming greet": {"release"}, "streaming answer": {"release", "current"},
		"mapping fetch-a": {"release"}, "mapping fetch-slow2": {"release"}, "mapping fetch-c": {"current"},
		"entity handle-one": {"release"}, "entity handle-two": {"current"}, "entity handle-three": {"current"},
		"rerun charge": {"release"}, "rerun ship": {"current"}, "times-out/kid refund": {"current"},
	} {
		require.Equal(u.t, processes, processesOf(logs[step]), step)
	}
}

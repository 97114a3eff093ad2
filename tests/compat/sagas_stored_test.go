package compat

import (
	"context"
	"errors"
	"maps"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/runs/limits"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
	"github.com/execstore/mongostore/tests/compat/stored"
	wf "github.com/execstore/mongostore/tests/compat/workflows"
)

// storedSagaRuns has the sagaState in which a release left each run of the sagas database, the run's expected end, and the effects that
// the current code must perform, once each. The name of an undo ends with the result of its action.
var storedSagaRuns = map[string]struct{ state, end, effects string }{
	"open":     {"WAITING, hotel open", "DONE, hotel kept", ""},
	"kept":     {"WAITING, hotel kept, flight open", "FAILED, hotel kept, flight undone", "free-flight-1 pay"},
	"retrying": {"RETRYING, hotel open, flight open", "FAILED, hotel undone, flight undone", "flight free-flight-2 free-hotel-1 pay"},
	"undone":   {"FAILED, hotel undone, flight failed", "FAILED, hotel undone, flight failed", ""},
	"undoing": {
		"RETRYING, hotel undoing, flight undoing, car undone", "FAILED, hotel undone, flight undone, car undone", "free-flight-1 free-hotel-1",
	},

	"cancelled":  {"WAITING, hotel open", "CANCELLED, hotel undone, 11:50:00 too expensive", "free-hotel-1"},
	"cancelling": {"RUNNING, hotel open", "CANCELLED, hotel undone, 11:50:00 duplicate", "free-hotel-1"},
	"asked":      {"WAITING, 11:50:00 a b", "DONE, 11:50:00 a b c", ""},
	"unreached":  {"FAILED", "FAILED", ""},
	"recovered":  {"DONE, recovered step ship", "DONE, recovered step ship", ""},

	"rewound":         {"RUNNING", "DONE", "ship tax"},
	"resolved":        {"RUNNING, resolved step tax", "DONE, resolved step tax", "ship"},
	"resolved-action": {"RUNNING, hotel open, resolved step hotel", "FAILED, hotel undone, resolved step hotel", "free-hotel-19 pay"},

	"busy-1": {"WAITING", "DONE", ""}, "busy-2": {"WAITING", "DONE", "charge"},
	"spent-1": {"DONE", "DONE", ""}, "spent-2": {"DONE", "DONE", ""}, "spent-3": {"WAITING", "DONE", "charge"},
}

func sagaState(run stored.SagaRun) string {
	parts := []string{run.Summary.Status}
	for _, action := range run.Actions {
		parts = append(parts, action.Step+" "+action.State)
	}
	for i, names := range [][]string{run.Resolved, run.Recovered} {
		for _, name := range names {
			parts = append(parts, []string{"resolved ", "recovered "}[i]+name)
		}
	}
	return strings.TrimSuffix(strings.Join(append(parts, run.State), ", "), ", ")
}

// unreachedPayments matches a field of flow.Description that the releases have recorded, and the current code lacks.
var unreachedPayments = regexp.MustCompile(`,\s*"UnreachedPayments": \[[^]]*]`)

// dumpedSagas is like dumpedFeatures for the sagas database.
var dumpedSagas = map[string]map[string]string{
	runsCollection: {
		"retrying":   `{"calls": {"step flight": {"role": "action", "attempts": 1}}}`,
		"undoing":    `{"undoing": {"status": "FAILED"}, "calls": {"undo flight": {"role": "undo", "attempts": 1}}}`,
		"cancelled":  `{"cancelled": {"reason": "too expensive"}, "cancel_receipt": {"call": "signal never#1"}}`,
		"cancelling": `{"cancelled": {"reason": "duplicate"}, "cancel_receipt": null}`,
		"unreached":  `{"unreached_payments": {}}`,
		"rewound":    `{"rewound": {"from": "step tax", "except": ["step mail"]}}`,
		"asked": `{"published": {"json": "\"11:50:00 a b\""},
			"requests": [{"key": "a", "reply": {"json": "\"11:50:00 a\""}}, {"key": "b", "reply": {}}, {"key": "c", "reply": null}]}`,
	},
	// Only the records have the usage.
	limitsCollection: {"tenants": `{"split": true, "holders": null, "key_starts": null}`},
}

func requireDumpedSagas(t *testing.T, db *mongo.Database) {
	requireSnapshots(t, db, dumpedSagas)
	requireDocuments(t, db, map[string][]bson.M{
		"flow_checkpoints": {
			{"_id.run": "open", "_id.name": "action hotel", "kind": "action", "action": "book"},
			{"_id.run": "kept", "_id.name": "keep hotel", "kind": "keep"},
			{"_id.run": "undoing", "_id.name": "undo car", "role": "undo"},
			{"_id.run": "asked", "_id.name": "now began"},
			{"_id.run": "resolved", "_id.name": "step tax", "resolved": true, "data": "19"},
		},
		limitsCollection: {
			{"_id": "tenants", "status": "SPLIT"}, {"_id.holder_of": "tenants", "run": "busy-1"}, {"_id.starts_of": "tenants", "_id.key": "spent"},
		},
	})
}

// removedFields has the fields that the current code neither reads nor writes, each with a run in which the releases have stored it.
var removedFields = map[string]string{
	"unreached_payments": "unreached", "published_after": "asked", "reached_at": "retrying", "added": "rewound",
}

// requireRemovedFields checks which of removedFields are in their runs' documents. want must be sorted.
func requireRemovedFields(t *testing.T, db *mongo.Database, want ...string) {
	t.Helper()
	var found []string
	for _, field := range slices.Sorted(maps.Keys(removedFields)) {
		var doc struct{ Data string }
		require.NoError(t, db.Collection(runsCollection).FindOne(t.Context(), bson.M{"_id": removedFields[field]}).Decode(&doc))
		if strings.Contains(doc.Data, `"`+field+`":`) {
			found = append(found, field)
		}
	}
	require.Equal(t, want, found)
}

// TestStoredSagas reads the actions, requests, repairs and split limit that a release has stored, and continues the runs to their ends.
func TestStoredSagas(t *testing.T) {
	t.Parallel()
	forEachRelease(t, "sagas.json", func(t *testing.T, dir string) {
		db, recorded := restoreDatabase(t, mongotest.ReplicaSet(t), filepath.Join(dir, "sagas"))
		requireDumpedSagas(t, db)
		ctx, clock := t.Context(), mongostoretest.NewClock(stored.Now)
		app, err := stored.OpenSagas(db, clock, wf.Options{Name: "current"})
		require.NoError(t, err)
		t.Cleanup(func() { require.NoError(t, app.Close(context.Background())) })
		before, err := app.ReadAll(ctx)
		require.NoError(t, err)
		requireSameJSON(t, unreachedPayments.ReplaceAll(recorded["sagas"], nil), before)
		requireWaitingRunsReplay(t, app.App)
		logs, err := app.Effects.Read(ctx)
		require.NoError(t, err)

		requireRemovedFields(t, db, slices.Sorted(maps.Keys(removedFields))...)
		continueStoredSagas(t, app.Engines[""], clock)
		after, err := app.ReadAll(ctx)
		require.NoError(t, err)
		require.Len(t, after.Runs, len(storedSagaRuns))
		for id, want := range storedSagaRuns {
			assert.Equal(t, want.state, sagaState(before.Runs[id]), id)
			assert.Equal(t, want.end, sagaState(after.Runs[id]), id)
			assert.Subset(t, after.Runs[id].Checkpoints, before.Runs[id].Checkpoints, id)
		}
		reply, err := app.Ask(ctx, "c")
		require.NoError(t, err)
		require.Equal(t, []string{"11:50:00 a", "11:50:00 a b", "11:50:00 a b c"}, append(after.Replies, reply))
		require.Equal(t, []stored.Limit{{Name: stored.TenantsLimit, PerKey: before.Limits[0].PerKey}}, after.Limits, "no slot may stay taken")
		stats, err := app.Engines[""].Stats(ctx)
		require.NoError(t, err)
		require.Zero(t, stats)
		effects := requireNewEffects(t, app.App, logs)
		for id, want := range storedSagaRuns {
			assert.Equal(t, want.effects, effects[id], id)
		}
		finishUnreachedPayment(t, app, clock)
		requireRemovedFields(t, db, "published_after", "unreached_payments") // the others have gone with their finished calls
	})
}

// finishUnreachedPayment reopens the run that has failed without reaching its payment, and lets it finish without paying again.
func finishUnreachedPayment(t *testing.T, app *stored.SagaApp, clock *mongostoretest.Clock) {
	ctx := t.Context()
	engine := app.Engines[""]
	logs, err := app.Effects.Read(ctx)
	require.NoError(t, err)
	whilePaused(t, engine, "unreached", func() error {
		return errors.Join(engine.Rewind(ctx, "unreached", "step pay"), engine.ResolveStep(ctx, "unreached", "step pay", 1, nil))
	})
	clock.RunFor(t, 0, engine)
	run, err := app.Read(ctx, "", "unreached")
	require.NoError(t, err)
	require.Equal(t, "DONE pay now", endOf(run))
	after, err := app.Effects.Read(ctx)
	require.NoError(t, err)
	require.Equal(t, logs, after)
}

// continueStoredSagas checks that the stored backoffs, pauses, holders and starts apply.
func continueStoredSagas(t *testing.T, engine *flow.Engine, clock *mongostoretest.Clock) {
	set, err := limits.Open(engine.Store())
	require.NoError(t, err)
	admin.ForStore(engine.Store()).ExtendClaimTimeout()
	admin.ForStore(set.Store()).ExtendClaimTimeout()
	drainAfter := func(d time.Duration, want map[string]string) {
		t.Helper()
		clock.Advance(d) // RunFor would stop at each sweep of the split limit
		clock.RunFor(t, 0, engine)
		for id, state := range want {
			run, err := engine.Store().Inspect(t.Context(), id)
			require.NoError(t, err, id)
			require.Equal(t, state, strings.TrimSpace(run.Summary.Status+" "+run.Summary.ActivePath), id)
		}
	}
	const waitsForBusy, waitsForSpent = "WAITING limit tenants busy", "WAITING limit tenants spent"
	drainAfter(49*time.Minute, map[string]string{"retrying": "RETRYING step flight", "undoing": "RETRYING undo flight"})
	drainAfter(time.Minute, map[string]string{"retrying": "FAILED", "undoing": "FAILED", "rewound": "RUNNING", "busy-2": waitsForBusy})

	for _, id := range []string{"open", "kept", "cancelled", "cancelling", "asked", "busy-1", "busy-2"} {
		require.NoError(t, engine.Signal(t.Context(), id, "go", "now", "now"), id)
	}
	for _, id := range []string{"rewound", "resolved", "resolved-action"} {
		_, err := engine.Store().Resume(t.Context(), id)
		require.NoError(t, err, id)
	}
	drainAfter(stored.SagaQuota.Per-61*time.Minute, map[string]string{"busy-2": "DONE", "spent-3": waitsForSpent})
	drainAfter(time.Minute+stored.SagaQuota.Per/32, map[string]string{"spent-3": "DONE"}) // a start counts for up to Per/32 longer
}

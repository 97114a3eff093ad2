package compat

import (
	"maps"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/tests/compat/stored"
)

const (
	fixedEvening    = "evening@2024-03-01T12:30:00Z"
	editableEvening = "report/waiting@2024-03-01T12:30:00Z"
	waitsForEvening = "WAITING sleep 2024-03-01T12:30:00Z"

	holdsMisspelt = `because the signal "goo" is unexpected`
)

// dumpedGuards is like dumpedFeatures for the guards database.
var dumpedGuards = map[string]map[string]string{
	runsCollection: {
		"held":       `{"blocked": {"attempts": 1}, "signals": [{"name": "goo"}]}`,
		"backdated":  `{"signals": [{"name": "go", "backdated": true}], "dropped_signals": [{"name": "goo", "error": "was discarded"}]}`,
		"superseded": `{"restarts": 1, "signals": [{"name": "go", "superseded": true}]}`,
		"rewound":    `{"rewound": {"from": "step tax"}}`,

		"schedule evening": `{"zone": {"name": "Asia/Kolkata", "next_offset": 19800}}`,
	},
}

// ownInputDocument holds the input of the period of "monthly" that has no checkpoint.
var ownInputDocument = bson.M{"_id.run": "monthly", "_id.name": bson.MaxKey{}, "period_input": isPresent}

// dumpedGuardsFilters is like dumpedRecoveryFilters for the guards database.
var dumpedGuardsFilters = map[string][]bson.M{
	runsCollection: {
		{"_id": "rewound", "data": bson.Regex{Pattern: `"next_seq":`}},
		{"_id": "cron report/waiting", "data": bson.Regex{Pattern: `after_local`}},
	},
	"flow_checkpoints": {
		{"_id.run": "partial", "_id.name": "signal quote#1", "read": `{"Cents":1900}`},
		{"_id.run": "monthly", "_id.name": "step feb", "period_input": isPresent},
		ownInputDocument,
	},
	"outbox_deliveries": {{"_id": stored.BuriedDelivery, "status": "dead", "out_of_turn": true}},
}

// storedGuardRuns is like storedRecoveryRuns for the guards database, without the schedules' own runs.
var storedGuardRuns = map[string]struct{ state, end, effects string }{
	"held":       {isBlocked, "DONE timeout ship", "ship"},
	"backdated":  {"RUNNING", "CANCELLED charge supplied refund", "refund"},
	"superseded": {waitsForGo + ", 1 ContinueAsNew", "DONE corrected timeout ship, 1 ContinueAsNew", "ship"},
	"partial":    {waitsForGo, isDeployed, "ship"},
	"monthly":    {waitsForGo + ", 1 ContinueAsNew, 2 ContinueAsNew", "DONE feb now apr, 2 ContinueAsNew, 3 ContinueAsNew", "apr"},
	"rewound":    {"RUNNING, 1 Rewind", isDeployed + ", 1 Rewind", "tax"},

	fixedEvening:    {"", "DONE", ""},
	editableEvening: {"", "DONE", ""},
}

// TestStoredGuards reads the guarded runs that a release has stored, its inputs of kept periods, its schedules with a time zone, and a
// delivery that it has buried without a token. It then continues all that work.
func TestStoredGuards(t *testing.T) {
	t.Parallel()
	forEachRelease(t, "guards.json", func(t *testing.T, dir string) {
		db, recorded := restoreDatabase(t, mongotest.ReplicaSet(t), filepath.Join(dir, "guards"))
		requireSnapshots(t, db, dumpedGuards)
		requireDocuments(t, db, dumpedGuardsFilters)
		u := upgradedGuards{upgradeRecovery(t, db, stored.OpenGuards)}
		before := u.readGuards()
		requireSameJSON(t, recorded["guards"], before)
		logs, err := u.app.Effects.Read(t.Context())
		require.NoError(t, err)
		requireWaitingRunsReplay(t, u.app.App, "held", "superseded")
		requireConflict(t, u.app.Engines[""], "held", holdsMisspelt)
		requireConflict(t, u.app.Engines[""], "superseded", holdsMalformed)

		u.continueBlockedRuns()
		u.continueTimedWork()
		u.continueRemainingWork()
		after := u.readGuards()
		require.Len(t, after.Runs, len(storedGuardRuns)+2, "each of the two schedules has a run of its own")
		effects := requireNewEffects(t, u.app.App, logs)
		for id, want := range storedGuardRuns {
			assert.Equal(t, want.state, recoveryState(before.Runs[id]), id)
			assert.Equal(t, want.end, recoveryState(after.Runs[id]), id)
			assert.Equal(t, want.effects, effects[id], id)
		}
		require.Equal(t, []string{"monthly 2", "monthly 3", "rewound 1", "superseded 1"}, slices.Sorted(maps.Keys(after.Inputs)))
		require.Equal(t, before.Inputs["monthly 2"], after.Inputs["monthly 2"])
		count, err := db.Collection("flow_checkpoints").CountDocuments(t.Context(), ownInputDocument)
		require.NoError(t, err)
		require.Zero(t, count, "the input of a dropped period must be deleted")
	})
}

// upgradedGuards is the current code on a release's guards database.
type upgradedGuards struct{ *upgradedRecovery }

func (u upgradedGuards) readGuards() *stored.Guards {
	read, err := u.app.ReadGuards(u.t.Context())
	require.NoError(u.t, err)
	return read
}

// continueBlockedRuns checks that the unread signal still holds its wait, and that a deploy may not lose the member that a run has read.
func (u upgradedGuards) continueBlockedRuns() {
	u.app.HasWrongDeploy = true
	u.signal("partial")
	u.runFor(0, map[string]string{"held": isBlocked, "partial": isBlocked})
	requireBlocked(u.t, u.app.Engines[""], "held", holdsMisspelt)
	u.app.HasWrongDeploy = false
	require.NoError(u.t, u.app.Engines[""].DiscardSignals(u.t.Context(), "held", "goo"))
}

// continueTimedWork checks that the stored times apply, neither early nor late.
func (u upgradedGuards) continueTimedWork() {
	u.runFor(29*time.Minute, map[string]string{"held": "DONE", "partial": "DONE", "schedule evening": waitsForEvening})
	require.NotContains(u.t, u.readAll().Runs, editableEvening)
	u.runFor(time.Minute, map[string]string{fixedEvening: "DONE", editableEvening: "DONE"})

	// The release would have ignored the malformed signal, because the run has read a corrected one.
	requireBlocked(u.t, u.app.Engines[""], "superseded", holdsMalformed)
	require.NoError(u.t, u.app.Engines[""].DiscardSignals(u.t.Context(), "superseded", "go"))
	u.runFor(19*time.Minute, map[string]string{"superseded": waitsForGo})
	u.runFor(time.Minute, map[string]string{"superseded": "DONE"})
}

func (u upgradedGuards) continueRemainingWork() {
	ctx := u.t.Context()
	for _, id := range []string{"backdated", "rewound"} {
		_, err := u.app.Engines[""].Store().Resume(ctx, id)
		require.NoError(u.t, err, id)
	}
	u.signal("monthly", "rewound")
	_, err := u.app.Events.Requeue(ctx, stored.BuriedDelivery)
	require.NoError(u.t, err)
	u.runFor(0, nil)
	require.Equal(u.t, []string{"delivery behind", "delivery buried"}, u.handled)
}

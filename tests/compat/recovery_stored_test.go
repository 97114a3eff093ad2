package compat

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/flow/cron"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/runs/limits"
	"github.com/execstore/mongostore/internal/storage/runner"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
	"github.com/execstore/mongostore/outbox"
	"github.com/execstore/mongostore/tests/compat/stored"
	wf "github.com/execstore/mongostore/tests/compat/workflows"
)

const (
	isBlocked     = "RETRYING blocked"
	isPostponed   = "RETRYING step book"
	isDeployed    = "DONE deployed"
	isTimedOut    = "DONE charge timeout ship"
	waitsForNext  = "WAITING select next, select next: signal edit"
	waitsForRuns  = "WAITING limit tokens runs"
	waitsForSteps = "WAITING limit tokens steps"
	waitsForFirst = "WAITING select first, select first: signal no, select first: signal yes"

	childDeclined = `flow: step "charge" failed: card 42: declined`
)

// storedRecoveryRuns has the recoveryState in which a release left each run of the recovery database, the run's expected end, and the
// effects that the current code must perform, once each.
var storedRecoveryRuns = map[string]struct{ state, end, effects string }{
	"renamed":          {isBlocked, isDeployed, "ship"},
	"lossy":            {isBlocked, isDeployed, "ship"},
	"overtaken":        {"RUNNING", "CANCELLED charge refund", "refund"},
	"selecting":        {waitsForFirst, isDeployed, ""},
	"awaits-child":     {"WAITING child awaits-child/kid", isDeployed, ""},
	"awaits-child/kid": {waitsForGo, "DONE now", ""},

	"cron report/waiting":                 {waitsForNext, "DONE", ""},
	"cron report/edited":                  {"RUNNING", "DONE", ""},
	"cron report/deleted":                 {"RUNNING", "DONE", ""},
	"cron report/new":                     {"RUNNING", "DONE", ""},
	"report/waiting@2024-03-01T12:50:00Z": {"", "DONE", ""},
	"report/edited@2024-03-01T11:50:00Z":  {"DONE", "DONE", ""},
	"report/edited@2024-03-01T11:55:00Z":  {"", "DONE", ""},
	"report/edited@2024-03-01T12:55:00Z":  {"", "DONE", ""},
	"report/deleted@2024-03-01T11:50:00Z": {"DONE", "DONE", ""},
	"report/deleted@2024-03-01T11:55:00Z": {"", "DONE", ""},
	"report/new@2024-03-01T11:55:00Z":     {"", "DONE", ""},
	"report/new@2024-03-01T12:55:00Z":     {"", "DONE", ""},

	"declined":   {waitsForGo, isDeployed, ""},
	"parent":     {waitsForGo, isDeployed, ""},
	"parent/pay": {"FAILED failed: " + childDeclined + ", code declined", "FAILED failed: " + childDeclined + ", code declined", ""},

	"spent-1": {"DONE charge", "DONE charge", ""},
	"spent-2": {waitsForRuns, "DONE charge", "charge"},
	"spent-3": {waitsForRuns, "DONE charge", "charge"},
	"metered": {waitsForSteps, isDeployed, "second third"},

	"monthly": {waitsForGo + ", 2 ContinueAsNew, 3 ContinueAsNew", "DONE jan feb mar apr now may, 3 ContinueAsNew, 4 ContinueAsNew", "may"},
	"rerun":   {"RUNNING, 2 ContinueAsNew, 3 Rerun", "DONE apr, 2 ContinueAsNew, 3 Rerun", "apr"},
	"rewound": {"RUNNING, 1 Rewind", "DONE now charge tax mail ship, 1 Rewind", "ship tax"},

	"restored":      {waitsForGo + ", restored", isTimedOut, "ship"},
	"held-back":     {waitsForGo, isTimedOut, "ship"},
	"paused-before": {waitsForGo, isTimedOut, "ship"},

	"locked":   {isPostponed, `FAILED failed: flow: step "book" failed: WriteConflict`, ""},
	"unlocked": {isPostponed, isDeployed, ""},
}

func recoveryState(run stored.RecoveryRun) string {
	parts := []string{strings.TrimSpace(stateOf(run.Run))}
	if run.Code != "" {
		parts = append(parts, "code "+run.Code)
	}
	if run.PausedAfterRestore {
		parts = append(parts, "restored")
	}
	for _, period := range run.EndedPeriods {
		parts = append(parts, fmt.Sprint(period.Number, " ", period.EndedBy))
	}
	return strings.Join(parts, ", ")
}

// TestStoredRecovery reads the blocked, restored and postponed work that a release has stored, and its editable schedules, codes,
// costs and kept periods. It then continues all that work to its end.
func TestStoredRecovery(t *testing.T) {
	t.Parallel()
	forEachRelease(t, "recovery.json", func(t *testing.T, dir string) {
		db, recorded := restoreDatabase(t, mongotest.ReplicaSet(t), filepath.Join(dir, "recovery"))
		requireSnapshots(t, db, dumpedRecovery)
		requireDocuments(t, db, dumpedRecoveryFilters)
		u := upgradeRecovery(t, db, stored.OpenRecovery)
		before := u.readAll()
		requireSameJSON(t, recorded["recovery"], before)
		requireWaitingRunsReplay(t, u.app.App)
		u.requireSpecs()
		logs, err := u.app.Effects.Read(t.Context())
		require.NoError(t, err)

		u.continueBlockedRuns()
		u.continueTimedWork()
		u.requirePostponedWorkEnded()
		u.continueFailedCalls()
		u.continuePausedRuns()
		u.continueRemainingRuns()
		after := u.readAll()
		require.Len(t, after.Runs, len(storedRecoveryRuns))
		effects := requireNewEffects(t, u.app.App, logs)
		for id, want := range storedRecoveryRuns {
			assert.Equal(t, want.state, recoveryState(before.Runs[id]), id)
			assert.Equal(t, want.end, recoveryState(after.Runs[id]), id)
			assert.Equal(t, want.effects, effects[id], id)
			if id != "monthly" && !strings.HasPrefix(id, "cron ") { // these have continued as new
				assert.Subset(t, after.Runs[id].Checkpoints, before.Runs[id].Checkpoints, id)
			}
		}
		u.requirePeriodsKept(before, after)
	})
}

// upgradedRecovery is the current code on a release's recovery database.
type upgradedRecovery struct {
	t     *testing.T
	db    *mongo.Database
	app   *stored.RecoveryApp
	clock *mongostoretest.Clock

	mu       sync.Mutex
	handled  []string         // the calls of RecoveryApp.Handle
	failures map[string]error // the latest call of RecoveryApp.ReportFailure, by run
}

func upgradeRecovery(
	t *testing.T, db *mongo.Database, open func(*mongo.Database, mongostore.Clock, wf.Options) (*stored.RecoveryApp, error),
) *upgradedRecovery {
	clock := mongostoretest.NewClock(stored.Now)
	app, err := open(db, clock, wf.Options{Name: "current"})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, app.Close(context.Background())) })
	set, err := limits.Open(app.Engines[""].Store())
	require.NoError(t, err)
	for _, store := range []*mongostore.Store{app.Store, app.Engines[""].Store(), set.Store()} {
		admin.ForStore(store).ExtendClaimTimeout()
	}
	u := &upgradedRecovery{t: t, db: db, app: app, clock: clock, failures: map[string]error{}}
	app.Handle = u.handle
	app.ReportFailure = u.reportFailure
	return u
}

// handle keeps postponing the work "locked".
func (u *upgradedRecovery) handle(work string) error {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.handled = append(u.handled, work)
	if strings.HasSuffix(work, " locked") {
		return runner.Postpone(5*time.Second, stored.ErrLocked)
	}
	return nil
}

func (u *upgradedRecovery) reportFailure(run string, err error) {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.failures[run] = err
}

func (u *upgradedRecovery) readAll() *stored.Recovery {
	read, err := u.app.ReadAll(u.t.Context())
	require.NoError(u.t, err)
	return read
}

func (u *upgradedRecovery) requireSpecs() {
	for id, want := range map[string]cron.Spec{"waiting": stored.FirstSpec, "edited": stored.EditedSpec, "new": stored.EditedSpec} {
		spec, err := u.app.Reports.Get(u.t.Context(), id)
		require.NoError(u.t, err, id)
		require.Equal(u.t, want, spec, id)
	}
	_, err := u.app.Reports.Get(u.t.Context(), "deleted")
	require.ErrorIs(u.t, err, mongostore.ErrNotFound)
}

func (u *upgradedRecovery) signal(ids ...string) {
	for _, id := range ids {
		require.NoError(u.t, u.app.Engines[""].Signal(u.t.Context(), id, "go", "now", "now"), id)
	}
}

// runFor lets d pass, and then checks the states of some runs. A finished one has only its status.
func (u *upgradedRecovery) runFor(d time.Duration, want map[string]string) {
	u.t.Helper()
	u.clock.RunFor(u.t, d, u.app.Engines[""], u.app.Relay, u.app.Bus)
	for id, state := range want {
		run, err := u.app.Engines[""].Store().Inspect(u.t.Context(), id)
		require.NoError(u.t, err, id)
		require.Equal(u.t, state, strings.TrimSpace(run.Summary.Status+" "+run.Summary.ActivePath), id)
	}
}

// continueBlockedRuns checks that the current code finds the same differences as the release, until the deploy is fixed.
func (u *upgradedRecovery) continueBlockedRuns() {
	u.app.HasWrongDeploy = true
	u.runFor(0, map[string]string{"renamed": isBlocked, "lossy": isBlocked})
	failing := map[string]stored.FailingRun{}
	for _, run := range u.readAll().Failing {
		failing[run.ID] = run
	}
	for id, difference := range map[string]string{"renamed": `"step charge"`, "lossy": `"Cents"`} {
		require.Equal(u.t, 2, failing[id].Attempts, id)
		require.Contains(u.t, failing[id].Error, difference)
	}
	u.app.HasWrongDeploy = false
}

// continueTimedWork checks that the stored times and costs apply, neither early nor late. It ends at 12:59.
func (u *upgradedRecovery) continueTimedWork() {
	u.runFor(49*time.Minute, map[string]string{
		"renamed": "DONE", "lossy": "DONE", "cron report/deleted": "DONE",
		"selecting": waitsForFirst, "locked": isPostponed, "unlocked": isPostponed, "spent-2": waitsForRuns, "metered": waitsForSteps,
	})
	require.Empty(u.t, u.handled)
	u.runFor(time.Minute, map[string]string{"selecting": "DONE", "unlocked": "DONE"})
	u.runFor(9*time.Minute, map[string]string{
		"spent-2": "DONE", "spent-3": waitsForRuns, "metered": waitsForSteps,
		"cron report/waiting": waitsForNext, "cron report/edited": waitsForNext, "cron report/new": waitsForNext,
	})
	u.requireSpecs()
}

// requirePostponedWorkEnded checks that the stored postponement counts toward the limit of 20, and not as an attempt.
func (u *upgradedRecovery) requirePostponedWorkEnded() {
	t := u.t
	const lockedCalls = 19 + 1 // the remaining postponements, and the only attempt
	counts := map[string]int{}
	for _, work := range u.handled {
		counts[work]++
	}
	require.Equal(t, map[string]int{
		"entry locked": lockedCalls, "entry unlocked": 1, "entry behind": 1,
		"delivery locked": lockedCalls, "delivery unlocked": 1, "delivery behind": 1,
		"step locked": lockedCalls, "step unlocked": 1,
	}, counts)
	for _, kind := range []string{"entry", "delivery"} {
		require.Less(t, slices.Index(u.handled, kind+" unlocked"), slices.Index(u.handled, kind+" behind"), kind)
	}
	entries, err := u.app.Store.Stats(t.Context())
	require.NoError(t, err)
	require.Equal(t, mongostore.Stats{Dead: 1}, entries)
	deliveries, err := u.app.Events.Stats(t.Context())
	require.NoError(t, err)
	require.Equal(t, outbox.Stats{Completed: 2, Dead: 1}, deliveries)
}

// continueFailedCalls checks that a replay gets the stored codes of a step and of a child.
func (u *upgradedRecovery) continueFailedCalls() {
	u.signal("declined", "parent")
	u.runFor(0, nil)
	for id, message := range map[string]string{"declined": "card 42: declined", "parent": childDeclined} {
		var failure *flow.StepError
		require.ErrorAs(u.t, u.failures[id], &failure, id)
		require.Equal(u.t, message, failure.Message, id)
		require.Equal(u.t, stored.ErrDeclined, errors.Unwrap(failure), id)
	}
	_, err := u.app.Scripts().Handle("parent/pay").Result(u.t.Context())
	var failure *flow.WorkflowError
	require.ErrorAs(u.t, err, &failure)
	require.Equal(u.t, childDeclined, failure.Message)
	require.Equal(u.t, stored.ErrDeclined, errors.Unwrap(failure))
}

// continuePausedRuns checks that the pauses have held, and that the call of `after-restore -resume` ends only the pause of the restore.
func (u *upgradedRecovery) continuePausedRuns() {
	store := u.app.Engines[""].Store()
	u.runFor(0, map[string]string{"restored": waitsForGo})
	others := map[string]string{"held-back": waitsForGo, "paused-before": waitsForGo, "rewound": "RUNNING"}
	for _, id := range append(slices.Collect(maps.Keys(others)), "restored") {
		isResumed, err := admin.ForStore(store).ResumeAfterRestore(u.t.Context(), id)
		require.NoError(u.t, err, id)
		require.Equal(u.t, id == "restored", isResumed, id)
	}
	u.runFor(0, map[string]string{"restored": "DONE"})
	u.runFor(0, others)
	for id := range others {
		_, err := store.Resume(u.t.Context(), id)
		require.NoError(u.t, err, id)
	}
}

func (u *upgradedRecovery) continueRemainingRuns() {
	u.signal("monthly", "awaits-child/kid")
	for _, id := range []string{"waiting", "edited", "new"} {
		require.NoError(u.t, u.app.Reports.Delete(u.t.Context(), id))
	}
	u.runFor(stored.TokensQuota.Per, nil)
	stats, err := u.app.Engines[""].Stats(u.t.Context())
	require.NoError(u.t, err)
	require.Equal(u.t, flow.Stats{}, stats)
}

// requirePeriodsKept checks that the kept periods are unchanged, that the dropped ones are gone, and that each key is the step's own.
func (u *upgradedRecovery) requirePeriodsKept(before, after *stored.Recovery) {
	t := u.t
	require.Equal(t, before.Runs["monthly"].EndedPeriods[1], after.Runs["monthly"].EndedPeriods[0])
	require.Equal(t, before.Runs["rerun"].EndedPeriods, after.Runs["rerun"].EndedPeriods)
	require.Equal(t, before.Runs["rewound"].EndedPeriods, after.Runs["rewound"].EndedPeriods)
	checkpoints := u.db.Collection("flow_checkpoints")
	require.ErrorIs(t, checkpoints.FindOne(t.Context(), orphanedCheckpoint).Err(), mongo.ErrNoDocuments)
	require.ErrorIs(t, checkpoints.FindOne(t.Context(), oldestKeptCheckpoint).Err(), mongo.ErrNoDocuments)

	logs, err := u.app.Effects.Read(t.Context())
	require.NoError(t, err)
	require.Equal(t, logs["monthly feb"].Attempts[0].IdempotencyKey, before.Runs["monthly"].EndedPeriods[0].Keys["step feb"])
	rewound := after.Runs["rewound"]
	for _, step := range []string{"charge", "tax", "mail", "ship"} {
		attempts := logs["rewound "+step].Attempts
		require.Equal(t, attempts[0].IdempotencyKey, rewound.EndedPeriods[0].Keys["step "+step], step)
		require.Equal(t, attempts[len(attempts)-1].IdempotencyKey, rewound.Keys["step "+step], step)
	}
}

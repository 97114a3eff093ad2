package compat

import (
	"context"
	"errors"
	"maps"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
	"github.com/execstore/mongostore/tests/compat/stored"
	wf "github.com/execstore/mongostore/tests/compat/workflows"
)

// uncheckedRun is a run that a release has damaged without an error.
type uncheckedRun struct {
	cause   string // part of the errors of CheckReplay and of the blocked run
	remedy  func(u *upgradedUnchecked, id string)
	effects string // those that the current code must perform, once each
}

// uncheckedRuns has the runs of the unchecked database that the current code blocks, with the remedies of the changelog.
var uncheckedRuns = map[string]uncheckedRun{
	"finished-step":      {`"step mail"`, makeCallAgain("step mail"), "ship"},
	"retrying-step":      {`"step mail"`, resolveAndMakeCallAgain("step mail", 1, nil), "ship"},
	"retrying-action":    {`"action flaky"`, resolveAndMakeCallAgain("step flaky", nil, errors.New("no effect")), "ship"},
	"wait-before-step":   {`"sleep nap"`, rewindAndResolve("step pack", atGo), "ship"},
	"wait-before-signal": {`"signal review#1"`, rewindAndResolve("step pack", "signal packed#1", atGo), "ship"},
	"wait-after-step":    {`"sleep nap"`, rewindAndResolve("step charge", "step pay", atGo), "ship"},
	"wait-before-action": {`"signal review#1"`, makeCallInBranch("signal review#1"), "ship"},
	"first-wait":         {`"sleep nap"`, makeCallInBranch("sleep nap"), "ship"},

	"old-price": {"another input", useStoredInput, "ship-1900"},
	"lossy":     {`"Tax"`, restoreField, "ship"},

	"corrected":  {holdsMalformed, discardMalformed, "ship"},
	"unseen":     {holdsMalformed, discardMalformed, "ship"},
	"untagged":   {`the signal "quote" cannot be read`, makeFieldOptional, "ship"},
	"unexpected": {`the signal "opened" is unexpected`, expectSignal, "ship"},
}

// intactRuns has the other runs of the unchecked database, with their effects.
var intactRuns = map[string]string{"unchanged": "ship", "new-price": "ship-2400"}

// TestStoredUnchecked checks that each run which a release has damaged without Strict is reported, is blocked before it has an effect, and
// finishes after its remedy.
func TestStoredUnchecked(t *testing.T) {
	t.Parallel()
	forEachRelease(t, "unchecked.json", func(t *testing.T, dir string) {
		u := upgradeUnchecked(t, dir)
		for _, id := range []string{"old-price", "lossy", "new-price"} {
			require.NoError(t, u.engine.Signal(t.Context(), id, "go", "now", "new key"), id)
		}
		u.drainAfter(50 * time.Minute) // up to the deadlines
		effects := requireNewEffects(t, u.app.App, u.logs)
		for id, run := range uncheckedRuns {
			requireBlocked(t, u.engine, id, run.cause)
			assert.Empty(t, effects[id], id)
			run.remedy(u, id)
			require.NoError(t, u.engine.CheckReplay(t.Context(), id), id)
		}
		u.drainAfter(10 * time.Minute) // too short for a deadline that a remedy has restarted
		u.requireEnds()
	})
}

// TestStoredUncheckedRepairedInTime applies the remedies before any engine has executed the runs. None may be blocked, or time out early.
func TestStoredUncheckedRepairedInTime(t *testing.T) {
	t.Parallel()
	forEachRelease(t, "unchecked.json", func(t *testing.T, dir string) {
		u := upgradeUnchecked(t, dir)
		for id, run := range uncheckedRuns {
			if id != "unseen" {
				run.remedy(u, id)
			}
		}
		u.drainAfter(49 * time.Minute)
		// Until a wait has found a signal unreadable, a discard would drop the corrected one too.
		requireBlocked(t, u.engine, "unseen", holdsMalformed)
		discardMalformed(u, "unseen")
		for id := range readRuns(t, u.app.App) {
			if id != "unseen" && id != "untagged" {
				mongostoretest.RequireStatus(t, u.engine.Store(), id, "WAITING")
				require.NoError(t, u.engine.Signal(t.Context(), id, "go", "now", "new key"), id)
			}
		}
		u.drainAfter(0)
		u.requireEnds()
	})
}

// upgradedUnchecked is the current code on a release's unchecked database.
type upgradedUnchecked struct {
	t      *testing.T
	app    *stored.UncheckedApp
	engine *flow.Engine
	clock  *mongostoretest.Clock
	logs   map[string]wf.StepLog // of the release
}

// upgradeUnchecked also checks that CheckReplay reports exactly the damaged runs.
func upgradeUnchecked(t *testing.T, dir string) *upgradedUnchecked {
	db, recorded := restoreDatabase(t, mongotest.ReplicaSet(t), filepath.Join(dir, "unchecked"))
	runs, err := stored.ReadUnchecked(t.Context(), db)
	require.NoError(t, err)
	requireSameJSON(t, recorded["runs"], runs)
	require.Len(t, runs, len(uncheckedRuns)+len(intactRuns))

	u := &upgradedUnchecked{t: t, clock: mongostoretest.NewClock(stored.Now)}
	u.app, err = stored.OpenUnchecked(db, u.clock, wf.Options{Name: "current"})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, u.app.Close(context.Background())) })
	u.engine = u.app.Engines[""]
	admin.ForStore(u.engine.Store()).ExtendClaimTimeout()
	u.logs, err = u.app.Effects.Read(t.Context())
	require.NoError(t, err)

	requireWaitingRunsReplay(t, u.app.App, slices.Collect(maps.Keys(uncheckedRuns))...)
	for id, run := range uncheckedRuns {
		require.NotEqual(t, isBlocked, stateOf(runs[id]), id)
		requireConflict(t, u.engine, id, run.cause)
	}
	return u
}

func (u *upgradedUnchecked) requireEnds() {
	want := maps.Clone(intactRuns)
	for id, run := range uncheckedRuns {
		want[id] = run.effects
	}
	runs := readRuns(u.t, u.app.App)
	for id, run := range runs {
		assert.Equal(u.t, "DONE", run.Summary.Status, "%s: %s", id, run.Summary.Outcome)
	}
	assert.Equal(u.t, want, requireNewEffects(u.t, u.app.App, u.logs))
	assert.Equal(u.t, "corrected ship", runs["unseen"].Result)
	stats, err := u.engine.Store().Stats(u.t.Context())
	require.NoError(u.t, err)
	require.Equal(u.t, mongostore.Stats{}, stats)
}

// drainAfter lets d pass at once, because RunFor would stop at each retry of a blocked run.
func (u *upgradedUnchecked) drainAfter(d time.Duration) {
	u.clock.Advance(d)
	u.clock.RunFor(u.t, 0, u.engine)
}

// makeCallAgain deploys the removed call at its old place, for the runs that have stored it.
func makeCallAgain(call string) func(*upgradedUnchecked, string) {
	return func(u *upgradedUnchecked, id string) {
		r := stored.RemovalOf(id)
		u.app.Deployed[id] = func(c *flow.Context) error {
			err := u.app.CallAll(c, r.Before...)
			if err != nil {
				return err
			}
			if c.HasCall(call) {
				_ = u.app.CallAll(c, r.Removed) // the run has gone on whatever the outcome
			}
			return u.app.CallAndShip(c, r.After...)
		}
	}
}

// resolveAndMakeCallAgain first gives the removed step an outcome, so that a replay can pass it.
func resolveAndMakeCallAgain(step string, result any, failure error) func(*upgradedUnchecked, string) {
	return func(u *upgradedUnchecked, id string) {
		whilePaused(u.t, u.engine, id, func() error { return u.engine.ResolveStep(u.t.Context(), id, step, result, failure) })
		makeCallAgain(step)(u, id)
	}
}

// rewindAndResolve makes the run forget the removed call. except must name all later checkpoints, and the wait that keeps its deadline.
func rewindAndResolve(step string, except ...string) func(*upgradedUnchecked, string) {
	return func(u *upgradedUnchecked, id string) {
		const oldResult = 1 // the number of the step's only attempt
		ctx := u.t.Context()
		whilePaused(u.t, u.engine, id, func() error {
			return errors.Join(u.engine.Rewind(ctx, id, step, except...), u.engine.ResolveStep(ctx, id, step, oldResult, nil))
		})
	}
}

// makeCallInBranch serves a run that has no step to rewind to. In a branch of its own, the removed wait hides no later call.
func makeCallInBranch(wait string) func(*upgradedUnchecked, string) {
	return func(u *upgradedUnchecked, id string) {
		rest := u.app.Deployed[id]
		u.app.Deployed[id] = func(c *flow.Context) error {
			if !c.HasCall(wait) {
				return rest(c)
			}
			return flow.Parallel(c, rest, func(c *flow.Context) error { return u.app.CallAll(c, stored.RemovalOf(id).Removed) })
		}
	}
}

// useStoredInput deploys one function for the runs of both prices.
func useStoredInput(u *upgradedUnchecked, id string) {
	u.app.Deployed[id] = func(c *flow.Context) error {
		payment, hasBegun := u.app.Pay.StoredInput(c, "pay")
		if !hasBegun {
			payment.Cents = stored.NewPrice
		}
		return u.app.PayAndShip(c, payment.Cents)
	}
	u.app.Deployed["new-price"] = u.app.Deployed[id]
}

func restoreField(u *upgradedUnchecked, id string) {
	u.app.Deployed[id] = stored.QuoteAndShip(u.app, struct{ Cents, Tax int }{})
}

func discardMalformed(u *upgradedUnchecked, id string) {
	require.NoError(u.t, u.engine.DiscardSignals(u.t.Context(), id, "go"))
}

func makeFieldOptional(u *upgradedUnchecked, id string) {
	type quote struct {
		Cents int
		Tax   int `json:",omitzero"`
	}
	u.app.Deployed[id] = stored.ReadQuoteAndShip[quote](u.app)
}

func expectSignal(u *upgradedUnchecked, id string) {
	rest := u.app.Deployed[id]
	u.app.Deployed[id] = func(c *flow.Context) error {
		c.ExpectSignals("opened")
		return rest(c)
	}
}

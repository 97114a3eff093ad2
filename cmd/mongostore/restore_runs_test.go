package main

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestSupportExplainsRestoresAndErasesARun(t *testing.T) {
	t.Parallel()
	s := newBankShop(t)
	drain := func(after time.Duration) {
		s.clock.Advance(after)
		_, err := s.orders.Drain(t.Context())
		require.NoError(t, err)
	}
	_, err := s.subscription.Start(t.Context(), "sub", 1)
	require.NoError(t, err)
	drain(0)
	drain(billingPeriod)
	s.requireRun(t, "show -flow sub", exitOK, "before the current period 2", "idempotency key "+s.bank.onlyKeyOf(t, "mail sub#2"))
	s.requireRun(t, "show -period 1 sub", exitOK, "ended by ContinueAsNew", "idempotency key "+s.bank.onlyKeyOf(t, "charge sub#1"))

	s.requireRun(t, "after-restore -pause -yes", exitOK, "paused 1 unfinished run")
	drain(24 * time.Hour)
	require.Empty(t, s.bank.keysOf("charge sub#3"))
	s.requireRun(t, "after-restore -resume -yes", exitOK, "1 of 1 run")
	drain(0)
	s.bank.onlyKeyOf(t, "charge sub#3")

	require.NoError(t, s.orders.Terminate(t.Context(), "sub", "the customer has left"))
	s.requireRun(t, "erase sub -yes", exitOK, "-flow sub\n", "1 of 1 run")
	require.NotContains(t, s.databaseAsText(t), "sub#")
}

// newRestoredShop has the finished run "done", the sleeping "sub", and three orders. The waits of "late" and "on-hold" have expired by the
// command's clock, and an operator has paused "on-hold".
func newRestoredShop(t *testing.T) *bankShop {
	t.Helper()
	s := newBankShop(t)
	s.setUp(t)
	s.startOrders(t, purchase{}, "done", "late", "on-hold")
	s.ship(t, []string{"done"})
	s.requireRun(t, "pause -flow on-hold -yes", exitOK)
	s.subscribe(t, "sub", 2)
	s.startOrders(t, purchase{}, "recent")
	s.now = mongotest.FixedClock(s.clock.Now().Add(shippingTimeout - time.Second)).Now
	s.takeAttemptedRuns()
	return s
}

func TestAfterRestoreListsOpenActionsAndExpiredWaits(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newRestoredShop(t)
	before := s.databaseAsText(t)
	preview := s.requireRun(t, "after-restore -pause", exitDryRun, "4 unfinished runs and schedules would be paused").out
	s.requireRun(t, "after-restore", exitDryRun, "without -pause, the restored workflow runs may repeat or undo effects")
	require.Equal(t, before, s.databaseAsText(t))

	rows := s.requireRun(t, "after-restore -pause -yes -json", exitOK, "paused 4 unfinished runs").jsonLines(t)
	before = s.databaseAsText(t)
	resumePreview := s.requireRun(t, "after-restore -resume", exitDryRun, "3 runs").out
	require.Equal(t, before, s.databaseAsText(t))

	s.requireRun(t, "after-restore -resume -yes", exitOK, "3 of 3 runs")
	s.requireRun(t, "resume -flow on-hold -yes", exitOK)
	s.catchUp(t) // the refunds reveal the keys of the undos
	text, keys := map[string]string{}, map[string]map[string]any{}
	for _, id := range []string{"late", "on-hold", "recent"} {
		charge, refund := s.bank.onlyKeyOf(t, "charge "+id), s.bank.onlyKeyOf(t, "refund "+id)
		text[id] = fmt.Sprintf("    action charge, key %s\n    undo charge, key %s\n", charge, refund)
		keys[id] = map[string]any{"action charge": charge, "undo charge": refund}
	}
	late, recent := "-flow late\n"+text["late"]+"    expired: signal shipped#1\n", "-flow recent\n"+text["recent"]
	require.Equal(t, late+"-flow on-hold  (paused before the restore)\n"+text["on-hold"]+"    expired: signal shipped#1\n"+recent, preview)
	require.Equal(t, late+recent, resumePreview)
	expired := []any{"signal shipped#1"}
	require.Equal(t, []map[string]any{
		{"queue": "", "id": "late", "open_actions": keys["late"], "expired": expired},
		{"queue": "", "id": "on-hold", "open_actions": keys["on-hold"], "expired": expired, "paused_before": true},
		{"queue": "", "id": "recent", "open_actions": keys["recent"]},
	}, rows[:len(rows)-1])
}

func TestPauseAfterRestoreIsDistinguishable(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newRestoredShop(t)
	s.addSchedules(t)
	s.runFor(t, 0)
	require.Empty(t, s.listedIDs(t, "-restored"))
	var pausedAt []time.Time
	for range 2 {
		s.requireRun(t, "after-restore -pause -yes", exitOK, "-flow late\n", "-flow on-hold  (paused before the restore)\n")
		require.Equal(t, []string{"late", "recent", "sub"}, s.listedIDs(t, "-restored"))
		require.Equal(t, []string{"cron report/acme", "schedule sweep"}, s.listedIDs(t, "-restored -queue billing"))
		pausedAt = append(pausedAt, s.summaryOf(t, "late").PausedAt)
	}
	require.Equal(t, pausedAt[0], pausedAt[1], "a repeat keeps the pause")
	require.Regexp(t, `\(paused after restore\) .* late\n.*\(paused\) .* on-hold\n`, s.requireRun(t, "list -flow -paused", exitOK).out)
	s.requireRun(t, "list -restored -json", exitOK, `"paused_after_restore":true`)
	s.requireRun(t, "show -flow late", exitOK, "paused after a restore; check its effects, then use `mongostore resume -flow late`")
	s.requireRun(t, "show -flow late -json", exitOK, `"paused_after_restore":true`)
	require.NotContains(t, s.requireRun(t, "show -flow on-hold -json", exitOK, "paused for").out, "restore")

	s.requireRun(t, "after-restore -resume -yes", exitOK, "5 of 5 runs")
	require.Equal(t, []string{"on-hold"}, s.listedIDs(t, "-flow -paused"))
	s.requireRun(t, "after-restore -resume -yes -json", exitOK, `"found":0,"done":0`)
}

func TestLaterPauseIsNotTakenForThatOfARestore(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newRestoredShop(t)
	s.requireRun(t, "after-restore -pause -yes", exitOK)
	var stored bson.M
	require.NoError(t, s.coll("flow_executions").FindOne(t.Context(), bson.M{"_id": "late"}).Decode(&stored))
	require.NotNil(t, stored["restored_at"])
	s.requireRun(t, "resume -flow late recent -yes", exitOK)
	s.overwrite(t, "flow_executions", "late", "restored_at", stored["restored_at"]) // a resumed run may still have the field
	require.False(t, s.summaryOf(t, "late").PausedAfterRestore)

	s.requireRun(t, "pause -flow late recent -yes", exitOK)
	require.Equal(t, []string{"sub"}, s.listedIDs(t, "-restored"))
	s.requireRun(t, "after-restore -pause", exitDryRun, "-flow late  (paused before the restore)")
	s.requireRun(t, "after-restore -resume -yes", exitOK, "1 of 1 run")
	require.Equal(t, []string{"late", "on-hold", "recent"}, s.listedIDs(t, "-flow -paused"))
}

func TestAfterRestoreResumesATerminatedChild(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newBankShop(t)
	s.setUp(t)
	_, err := s.order.Start(t.Context(), "o", purchase{HasInvoice: true})
	require.NoError(t, err)
	_, err = s.orders.Drain(t.Context())
	require.NoError(t, err)
	s.requireRun(t, "after-restore -pause -yes", exitOK, "paused 2 unfinished runs")
	s.requireRun(t, "terminate -queue billing o/invoice -yes", exitOK)
	s.catchUp(t)
	require.Equal(t, "WAITING", s.summaryOf(t, "o").Status)

	s.requireRun(t, "after-restore -resume -yes", exitOK, "2 of 2 runs")
	s.catchUp(t)
	require.Empty(t, s.listedIDs(t, "-queue billing -paused"))
	require.Equal(t, "FAILED", s.summaryOf(t, "o").Status)
	require.Empty(t, s.bank.keysOf("charge o/invoice"))
	s.bank.onlyKeyOf(t, "refund o")
}

func TestAfterRestoreCannotBothPauseAndResume(t *testing.T) {
	t.Parallel()
	new(fixture).requireRefusal(t, "after-restore -pause -resume", exitUsage, "-pause cannot be used with -resume")
}

func TestRestoreAndErasureWithTheDocumentedRole(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "starts a server with authentication")
	root := newRoleFixture(t, mongotest.StartWithAuth(t))
	s, user := root.withBankShop(t, new(fakeBank), flow.Options{}), root.application(t)
	s.startOrders(t, purchase{}, "o")
	user.requireRun(t, "after-restore -pause -yes", exitOK, "may not list", "action charge, key "+s.bank.onlyKeyOf(t, "charge o"))
	require.Equal(t, []string{"o"}, user.listedIDs(t, "-restored"))
	user.requireRun(t, "signal o shipped -yes", exitOK)
	user.requireRun(t, "backdate o shipped -yes "+s.clock.Now().Format(time.RFC3339), exitOK)
	user.requireRun(t, "after-restore -resume -yes", exitOK, "1 of 1 run")
	s.catchUp(t)
	require.Equal(t, "DONE", s.summaryOf(t, "o").Status)
	user.requireRun(t, "erase o -yes", exitOK, "only in the queues of its role", "1 of 1 run")
	user.requireRun(t, "show -flow o", exitNotFound)
}

// The run of a scheduled time may have been lost by the restore, although it has had its effects.
func TestTerminatedRunKeepsItsScheduledTimeFromRunningAgain(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	for _, isTaken := range []bool{false, true} {
		s := newBankShop(t)
		s.setUp(t)
		s.addSchedules(t)
		s.runFor(t, 0)
		s.requireRun(t, "after-restore -pause -yes", exitOK)
		missed := s.clock.Advance(24 * time.Hour)
		runsAt := func(at time.Time) []string {
			return []string{"report/acme@" + at.Format(time.RFC3339), "sweep@" + at.Format(time.RFC3339)}
		}
		want := runsAt(missed)
		if isTaken {
			for _, id := range want {
				s.requireRun(t, "start -queue billing -yes job "+id, exitOK, "1 of 1 run")
				s.requireRun(t, "terminate -queue billing -yes "+id, exitOK, "1 of 1 run")
			}
			want = nil
		}
		s.requireRun(t, "after-restore -resume -yes", exitOK, "2 of 2 runs")
		s.runFor(t, time.Minute)
		require.Equal(t, want, s.takeAttemptedRuns())
		require.Empty(t, s.listedIDs(t, "-queue billing -status RETRYING"), "no schedule is blocked")
		s.runFor(t, 15*time.Minute)
		require.Equal(t, runsAt(missed.Add(15*time.Minute)), s.takeAttemptedRuns())
	}
}

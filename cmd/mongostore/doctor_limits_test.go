package main

import (
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestDoctorFindsLimitsThatNoEngineServes(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newLimitsFixture(t)
	s.enqueue(t, "imports", "acme", "a1", "a2")
	require.Contains(t, s.doctorReport(t, "-flow", exitProblemFound)["limits bad"], "runs wait for limit imports, which no engine has stored")
	m := s.startMonitor(t)
	m.requireText("", "Runs wait for the limit “imports”, which no engine has stored")

	_, err := s.engine.Drain(t.Context()) // an hour ago
	require.NoError(t, err)
	problem := s.doctorReport(t, "-flow", exitProblemFound)["limits bad"]
	require.Contains(t, problem, "no engine is serving limit imports, for which 1 run or step waits")
	require.Contains(t, problem, "PollEvery")
	m.requireText("", "No engine is serving the limit “imports”")
	s.paste(t, problem)

	s.drain(t)
	s.now = s.clock.Now
	require.Equal(t, []string{"limits bad"}, s.limitFindings(t), "only the long wait remains of an old backlog with a recent pass")
	s.clock.Advance(time.Hour)
	require.NoError(t, s.engine.Cancel(t.Context(), "a2"))
	s.enqueue(t, "imports", "acme", "a3")
	s.clock.Advance(time.Minute)
	require.Contains(t, s.limitFindings(t), "limits ok", "a new ticket for a limit that was idle")
}

func TestDoctorFindsALimitThatOnlyAStarterDeclares(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "a variant")
	s := newFixture(t, mongotest.Standalone(t)).withLimits(t)
	s.requireRun(t, "setup -flow -yes", exitOK) // without limits, so the tickets have no index
	s.enqueue(t, "imports", "acme", "a1", "a2")
	problem := s.doctorReport(t, "-flow", exitProblemFound)["limits bad"]
	require.Equal(t, 1, strings.Count(problem, "runs wait for limit imports, which no engine has stored"), problem)
	s.startMonitor(t).requireText("", "Runs wait for the limit “imports”, which no engine has stored")
	s.now = s.clock.Now
	require.Empty(t, s.limitFindings(t), "the tickets are new")
}

func TestIdleHolderAndTheWaitThatItCausesAreOneFinding(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newLimitsFixture(t)
	s.backlog(t)
	s.requireRun(t, "pause -flow -yes a1", exitOK)
	require.Equal(t, []string{"limits bad"}, s.limitFindings(t))
	problem := s.doctorReport(t, "-flow", exitProblemFound)["limits bad"]
	require.Regexp(t, `runs with the key acme have waited 1h.* for the limit imports, and 1 paused run \(a1\) holds a slot`, problem)
	page := s.startMonitor(t).requireText("", "Runs with the key “acme” have waited")
	require.Equal(t, 1, strings.Count(page, "The paused run “a1” holds a slot"))
	require.Contains(t, page, "1 problem needs")
	s.paste(t, problem)
}

// limitFindings returns the levels of the check "limits", whatever the other checks make of the fixture's clock.
func (s *limitsFixture) limitFindings(t *testing.T) (found []string) {
	t.Helper()
	for _, f := range s.run(t, "doctor", "-flow", "-json").jsonLines(t) {
		if f["check"] == "limits" {
			found = append(found, "limits "+f["level"].(string))
		}
	}
	return found
}

func TestDoctorNotesAQuotaThatAdmitsNothing(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newLimitsFixture(t)
	for i, key := range []string{"", "-a b" + unprintable} {
		id := string(rune('a' + i))
		require.NoError(t, s.engine.SetQuota(t.Context(), awkwardLimit, key, &flow.Quota{Concurrency: -1}))
		s.drain(t)
		require.Contains(t, s.doctorReport(t, "-flow", exitOK), "limits ok")
		s.enqueue(t, awkwardLimit, key, id)
		s.requireAdmitted(t, id, false)
		note := s.doctorReport(t, "-flow", exitOK)["limits note"]
		require.Contains(t, note, "admits nothing, and 1 run or step waits")
		s.paste(t, note)
		s.requireAdmitted(t, id, true)
		require.NoError(t, s.engine.Terminate(t.Context(), id, "done"))
	}
}

func TestDoctorFindsIdleHolders(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newLimitsFixture(t)
	s.enqueue(t, "imports", "acme", "-paused")
	s.drain(t)
	s.requireRun(t, "pause -flow -yes -- -paused", exitOK)
	require.Contains(t, s.doctorReport(t, "-flow", exitOK)["limits note"], "1 paused run (-paused) holds a slot of limit imports: ")
	s.enqueue(t, "imports", "acme", "behind")
	problem := s.doctorReport(t, "-flow", exitProblemFound)["limits bad"]
	require.Contains(t, problem, "other runs cannot start until a slot is free")
	s.paste(t, problem)
	require.Contains(t, s.doctorReport(t, "-flow", exitOK), "limits ok")

	require.NoError(t, s.engine.Signal(t.Context(), "-paused", "other", 1, ""))
	require.NoError(t, s.engine.Store().Bury(t.Context(), pendingEntries(s.inspect(t, "-paused"))[0].storeEntry, errors.New("crashed")))
	problem = s.doctorReport(t, "-flow", exitProblemFound)["limits bad"]
	require.Contains(t, problem, "1 dead-lettered run (-paused) holds a slot")
	s.paste(t, problem)

	s.enqueue(t, "imports", "bolt", "panic")
	s.drain(t)
	note := s.doctorReport(t, "-flow", exitProblemFound)["limits note"]
	require.Contains(t, note, "1 blocked run (panic) holds a slot of limit imports")
	s.paste(t, note)
	require.Contains(t, s.doctorReport(t, "-flow", exitOK), "limits ok")
}

func TestDoctorFindsMissingSetupOfLimits(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newLimitsFixture(t)
	s.backlog(t)
	s.requireMissingSetupIsFixed(t, s.fixture)
}

// requireMissingSetupIsFixed drops parts of the setup, has user run doctor, and runs the remedy as the fixture's own user.
func (s *limitsFixture) requireMissingSetupIsFixed(t *testing.T, user *fixture) {
	t.Helper()
	for _, name := range []string{"tickets", "tickets_others"} {
		require.NoError(t, s.coll("flow_executions").Indexes().DropOne(t.Context(), name))
	}
	require.NoError(t, s.coll("flow__limits_bell").Drop(t.Context()))
	report := user.doctorReport(t, "-flow", exitProblemFound)
	require.Contains(t, report["setup bad"], "is missing index tickets, tickets_others, so")
	require.Contains(t, report["setup note"], "flow__limits_bell does not exist")
	user.requireRun(t, "limits imports", exitOK, "waiting   2,")
	s.paste(t, report["setup bad"])
	require.NotContains(t, user.run(t, "doctor", "-flow").out, "does not exist")
	require.NotContains(t, user.doctorReport(t, "-flow", exitProblemFound), "setup bad") // the backlog remains
}

func testLimitsWithRole(t *testing.T, root *roleFixture) {
	ofLimits := []string{limitsCollection, "flow__limits_bell"}
	ofQueue := slices.DeleteFunc(slices.Clone(root.role.Flow), func(name string) bool { return slices.Contains(ofLimits, name) })
	narrow, user := root.userOf(t, ofQueue), root.userOf(t, ofQueue, ofLimits)
	narrow.requireRun(t, "limits", exitOK, "the queue has no limits")
	narrow.requireRun(t, "limits imports", exitNotFound)
	require.NotContains(t, narrow.doctorReport(t, "-flow", exitOK), "limits ok")

	root.requireRun(t, "setup -flow -limits -yes", exitOK)
	user.withLimits(t).backlog(t)
	require.Contains(t, user.doctorReport(t, "-flow", exitProblemFound)["limits bad"], "have waited")
	user.requireRun(t, "limits", exitOK, "holders   2")
	require.NotContains(t, user.requireRun(t, "limits set imports -key acme -rate 5 -per 1m -yes", exitOK).err, "failed")
	root.overwrite(t, limitsCollection, "imports", "version", "one")
	user.requireRun(t, "limits repair imports -yes", exitOK, "repaired version")

	report := narrow.doctorReport(t, "-flow", exitProblemFound)
	require.Contains(t, report["rights bad"], "update on "+limitsCollection)
	require.Contains(t, report["limits bad"], "cannot read the limits")
	narrow.requireRun(t, "limits", exitServerError, "lacks the privilege")
	root.withLimits(t).requireMissingSetupIsFixed(t, user)
}

package main

import (
	"maps"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// The subtests share one server that requires authentication. Their users have the role of docs/privileges.md#privileges, or a
// part of it.
func TestDocumentedRole(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "starts a server with authentication")
	server := mongotest.StartWithAuth(t)
	for name, test := range map[string]func(*testing.T, *roleFixture){
		"DoctorFindsDeadDeliveries":   testDoctorFindsDeadDeliveries,
		"DoctorFindsMissingIndexes":   testDoctorFindsMissingIndexes,
		"DoctorListsSkippedChecks":    testDoctorListsSkippedChecks,
		"DoctorFailsIfItSeesNothing":  testDoctorFailsIfItSeesNothing,
		"DoctorTimesReads":            testDoctorTimesReads,
		"MonitorShowsTheOutbox":       testMonitorShowsTheOutbox,
		"MonitorNamesUnreadableStore": testMonitorNamesUnreadableStore,
		"MissingStoreIsReported":      testMissingStoreIsReported,
		"Limits":                      testLimitsWithRole,
		"Queues":                      testQueuesWithRole,
		"EveryCommand":                testEveryCommand,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			test(t, newRoleFixture(t, server))
		})
	}
}

func testDoctorFindsDeadDeliveries(t *testing.T, s *roleFixture) {
	s.deadDeliveries(t, "e-1", "e-2", "e-3")
	report := s.application(t).doctorReport(t, "", exitProblemFound)
	require.Contains(t, report["outbox-work bad"], "3 dead letters need attention")
	require.Contains(t, report["queues note"], "may not list all collections")
	require.Contains(t, report["setup note"], "the options of collections and indexes")
	require.Contains(t, report["outbox-setup note"], "the options of collections and indexes")
	require.Contains(t, report, "queue-work ok")
	maps.DeleteFunc(report, func(key, _ string) bool { return strings.HasPrefix(key, queueCheckPrefix) })
	require.Equal(t, []string{
		"clocks", "database", "forgotten", "majority", "pipelines", "process-clocks", "rights", "server", "settings", "version", "work",
	}, passedChecks(report))
}

func testDoctorFindsMissingIndexes(t *testing.T, s *roleFixture) {
	require.NoError(t, s.coll("executions").Indexes().DropOne(t.Context(), "due_at_partial"))
	require.NoError(t, s.coll("outbox_deliveries").Indexes().DropAll(t.Context()))
	require.NoError(t, s.coll("bell").Drop(t.Context()))
	user := s.application(t)
	report := user.doctorReport(t, "", exitProblemFound)
	require.Contains(t, report["setup bad"], "is missing index due_at_partial, so")
	require.Contains(t, report["setup note"], "bell does not exist")
	require.Contains(t, report["outbox-setup bad"], "Setup was never called")
	require.Contains(t, user.doctorReport(t, "-flow", exitOK), "work ok")
}

func testDoctorListsSkippedChecks(t *testing.T, s *roleFixture) {
	for _, c := range []struct {
		collections, skipped []string
	}{
		{s.role.Executions, []string{"outbox-setup", "outbox-work"}},
		{s.role.Outbox, []string{"setup", "settings", "work", "forgotten"}},
		{slices.DeleteFunc(slices.Clone(s.role.Executions), func(name string) bool { return name == "bell" }), []string{"process-clocks"}},
	} {
		report := s.userOf(t, c.collections).doctorReport(t, "", exitOK)
		for _, check := range c.skipped {
			require.NotContains(t, passedChecks(report), check)
			require.Contains(t, report[check+" note"], "check skipped: this user may not read")
		}
	}
	user := s.userOf(t, s.role.Executions)
	user.requireRun(t, "doctor", exitOK, "note  outbox-setup, outbox-work, outbox-pauses: check skipped")
	user.requireRun(t, "doctor -json", exitOK, `"skipped":true`)
}

func testDoctorFailsIfItSeesNothing(t *testing.T, s *roleFixture) {
	anonymous := &fixture{uri: s.server.AnonymousURI(), db: s.db}
	report := anonymous.doctorReport(t, "", exitProblemFound)
	require.Contains(t, report["database bad"], "requires a login")
	require.Subset(t, []string{"clocks", "server", "version"}, passedChecks(report))

	for flags, collections := range map[string][]string{
		"": {"unrelated"}, "-outbox": s.role.Executions, "-flow": s.role.Outbox, "-db other": s.role.Executions,
	} {
		report = s.userOf(t, collections).doctorReport(t, flags, exitProblemFound)
		require.Contains(t, report["database bad"], "this user may not read", flags)
		require.Equal(t, []string{"clocks", "server", "version"}, passedChecks(report), flags)
	}
}

func testMonitorShowsTheOutbox(t *testing.T, s *roleFixture) {
	s.deadDeliveries(t, "e-1", "e-2", "e-3")
	status, page := s.application(t).startMonitor(t).request("", nil)
	require.Equal(t, http.StatusOK, status)
	require.Contains(t, page, "3 deliveries are dead-lettered")
}

func testMonitorNamesUnreadableStore(t *testing.T, s *roleFixture) {
	for unreadable, collections := range map[string][]string{"outbox_deliveries": s.role.Executions, "executions": s.role.Outbox} {
		status, page := s.userOf(t, collections).startMonitor(t).request("", nil)
		require.Equal(t, http.StatusOK, status)
		require.NotContains(t, page, "Nothing is stuck")
		require.Contains(t, page, "may not read "+unreadable)
	}
	status, page := (&fixture{uri: s.server.AnonymousURI(), db: s.db}).startMonitor(t).request("", nil)
	require.Equal(t, http.StatusInternalServerError, status)
	require.Contains(t, page, "Permission denied")
}

func testMissingStoreIsReported(t *testing.T, s *roleFixture) {
	require.NoError(t, s.coll("executions").Drop(t.Context()))
	user := s.application(t)
	user.requireRun(t, "stuck", exitNotFound, "executions does not exist", "-flow")
	user.startMonitor(t).requireStatus(http.StatusSeeOther, "?page=executions", nil) // to the runs of the queue
}

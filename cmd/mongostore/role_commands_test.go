package main

import (
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
)

// testEveryCommand runs each subcommand that needs a server, on each store to which it applies.
func testEveryCommand(t *testing.T, s *roleFixture) {
	user, covered := s.application(t), map[string]bool{}
	requireRun := func(line string, code int, want ...string) {
		t.Helper()
		words := strings.Fields(line + " -")
		covered[words[0]], covered[words[0]+" "+words[1]] = true, true
		user.requireRun(t, line, code, want...)
	}
	for _, store := range []string{"", " -outbox", " -flow"} {
		requireRun("doctor"+store, exitOK)
		requireRun("setup -yes"+store, exitServerError, "lacks the privilege")
	}
	stages := []func(*testing.T, *roleFixture) (reads, changes []string){stageExecutions, stageDeliveries, stageBlockedRuns, stageRuns}
	for _, stage := range stages {
		reads, changes := stage(t, s)
		for _, line := range reads {
			requireRun(line, exitOK)
		}
		for _, line := range changes {
			requireRun(line, exitDryRun)
			requireRun(line+" -yes", exitOK)
		}
	}
	requireRun("pause -flow waiting -yes", exitOK)
	for _, line := range []string{"rewind waiting 'step charge'", "resolve waiting 'step charge' null"} {
		user.requireShell(t, line+" -yes", exitOK, "1 of 1 run")
		name, _, _ := strings.Cut(line, " ")
		covered[name] = true
	}
	requireRun("show waiting", exitNotFound, "use -flow")
	requireRun("after-restore -yes", exitOK, ".counters", ".flow_counters", "may not list")
	for _, store := range []string{"", "-outbox", "-flow"} {
		ctx, cancel := context.WithCancel(t.Context())
		r := user.runWithContext(t, ctx, func(string) { cancel() }, strings.Fields("watch "+store)...)
		cancel()
		require.Contains(t, r.out, "PENDING", r.err)
	}
	for _, name := range []string{"watch", "monitor", "limits", "limits set", "limits repair", "erase", "backdate"} { // tested separately
		covered[name] = true
	}
	for _, c := range subcommands {
		require.True(t, c.needsNoServer || covered[c.name], "%s was not run with the role", c.name)
	}
}

// The stage functions store the data that their command lines need. Each change has an effect.
func stageExecutions(t *testing.T, s *roleFixture) (reads, changes []string) {
	failing, dead, discarded := s.failing(t, "failing", "", "503"), s.dead(t, "dead", "", "no"), s.dead(t, "discarded", "failing", "no")
	s.leased(t, "hung", "")
	commit(t, s.store, order{Header: mongostore.Header{ID: "done", Status: "DONE"}}, mongostore.Changes{Trace: map[string]string{"event_kind": "Paid"}})
	commit(t, s.store, order{Header: mongostore.Header{ID: "damaged"}}, mongostore.Changes{})
	_, err := s.coll("executions").UpdateByID(t.Context(), "damaged", map[string]any{"$set": map[string]any{"trace": 1}})
	require.NoError(t, err)
	reads = []string{"stats", "stats -running", "stuck", "stuck -causes", "show failing", "trace done", "list", "list -status DONE", "list -paused", "dead", "dead -causes"}
	return reads, []string{
		"requeue " + dead, "discard " + discarded, "retry failing", "bury " + failing, "interrupt hung", "pause hung", "resume hung",
		"repair damaged", "repair -all -accept-status DONE", "delete dead", "purge -older 0s",
	}
}

func stageDeliveries(t *testing.T, s *roleFixture) (reads, changes []string) {
	s.deadDeliveries(t, "dead", "discarded", "purged")
	require.NoError(t, s.events.Retry(t.Context(), s.claimedDeliveries(t, "failing")[0], time.Hour, errors.New("503")))
	require.NoError(t, s.events.Complete(t.Context(), s.claimedDeliveries(t, "done")[0]))
	s.claimedDeliveries(t, "hung")
	recordFax(t, s.events)
	s.ageHandlerRecords(t)
	return withFlag("-outbox", "stats", "stats -running", "stuck", "show mailer:failing", "show failing", "list", "dead", "dead -causes"),
		withFlag("-outbox", "requeue mailer:dead", "discard mailer:discarded", "retry mailer:failing", "bury mailer:failing", "interrupt mailer:hung",
			"purge -older 0s", "purge -dead -older 0s", "pause -handler fax", "resume -handler fax", "retire fax")
}

func stageRuns(t *testing.T, s *roleFixture) (reads, changes []string) {
	engine, err := flow.New(s.store, flow.Options{Step: flow.StepOptions{Backoff: func(int) time.Duration { return time.Hour }}})
	require.NoError(t, err)
	workflow := flow.Register(engine, "order", (&flowFixture{emits: true}).executeOrder)
	for _, id := range []string{"retry", "fail", "waiting", "cancelled", "terminated", "deleted", "redone"} {
		_, err := workflow.Start(t.Context(), id, id)
		require.NoError(t, err)
	}
	workflow.Schedule("sync", nextHalfHour, func(time.Time) string { return "" })
	_, err = engine.Drain(t.Context())
	require.NoError(t, err)
	require.NoError(t, engine.Terminate(t.Context(), "schedule sync", "by mistake"))
	return withFlag("-flow", "schedules", "stats", "stats -running", "stuck", "show retry", "stream waiting",
			"stream -follow fail", "list", "dead", "redo -since 1h -cause none"),
		append([]string{"schedules restart sync", "start order new"}, withFlag("-flow", "signal waiting approval true", "cancel cancelled",
			"discard-signals waiting approval", "terminate terminated", "terminate deleted", "delete deleted",
			"resume fail", "retry retry", "pause waiting", "resume waiting", "pause -definition order", "resume -definition order",
			"terminate -reason mistake redone", "redo redone", "purge -older 0s")...)
}

func withFlag(flag string, lines ...string) []string {
	for i, line := range lines {
		lines[i] = strings.Replace(line+" ", " ", " "+flag+" ", 1)
	}
	return lines
}

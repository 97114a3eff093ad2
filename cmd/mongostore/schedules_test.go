package main

import (
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func nextHalfHour(after time.Time) time.Time { return after.Add(30 * time.Minute) }

func (s *flowFixture) requireSchedule(t *testing.T, state string, doctorCode int) (findings string) {
	t.Helper()
	require.Equal(t, state, s.requireRun(t, "schedules -json", exitOK).jsonLines(t)[0]["state"])
	report := s.doctorReport(t, "", doctorCode)
	require.Equal(t, doctorCode != exitOK, report["queue-schedules bad"] != "")
	return report["queue-schedules bad"] + report["queue-schedules note"]
}

func TestStoppedScheduleIsReportedAndRestarted(t *testing.T) {
	t.Parallel()
	const name = "-it's nightly"
	s := newFixture(t, mongotest.Standalone(t)).withPastQueue(t, mongostore.Config{}, "")
	s.order.Schedule(name, nextHalfHour, func(time.Time) string { return "ok" })
	s.startInPast(t)
	require.Contains(t, s.requireSchedule(t, "overdue", exitProblemFound), "has been overdue for 2h")
	s.drain(t)
	require.Empty(t, s.requireSchedule(t, "active", exitOK))
	require.Regexp(t, `LAST RUN +CRON\n.*nightly'  active  20.*Z  WAITING .*nightly@20`, s.requireRun(t, "schedules", exitOK).out)
	s.requireRefusal(t, "schedules restart absent", exitNotFound, "`mongostore schedules -flow`")
	require.Contains(t, s.run(t, "schedules", "restart", "-yes", "--", name).err, "is not stopped\nmongostore: nothing to restart")

	require.Zero(t, s.run(t, "pause", "-flow", "-yes", "schedule "+name).code)
	s.paste(t, s.requireSchedule(t, "paused", exitOK))

	s.stdin = s.requireRun(t, "list -flow -status WAITING -ids", exitOK).out
	s.requireRun(t, "cancel -", exitDryRun, "is a schedule", "; this stops 1 schedule")
	s.requireRun(t, "cancel - -yes", exitOK, "is a schedule", "; this stops 1 schedule")
	s.drain(t)
	s.requireRun(t, "stats -flow -json", exitOK, `"stopped_schedules":1`)
	require.Equal(t, exitDryRun, s.run(t, "schedules", "restart", "schedule "+name).code)
	s.paste(t, s.requireSchedule(t, "stopped", exitProblemFound))
	s.drain(t)
	require.Empty(t, s.requireSchedule(t, "active", exitOK))
}

func TestPurgeNeitherCountsNorDeletesAStoppedSchedule(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newFixture(t, mongotest.Standalone(t)).withPastQueue(t, mongostore.Config{}, "")
	s.order.Schedule("sync", nextHalfHour, func(time.Time) string { return "ok" })
	s.startInPast(t)
	require.NoError(t, s.engine.Terminate(t.Context(), "schedule sync", ""))

	s.requireRun(t, "purge -flow -older 1h -yes -json", exitOK, `"found":0`)

	s.requireSchedule(t, "stopped", exitProblemFound)
}

func TestHeldUpAndBlockedSchedules(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newFixture(t, mongotest.Standalone(t)).withPastQueue(t, mongostore.Config{}, "")
	hasBug := false
	next := func(after time.Time) time.Time {
		if hasBug {
			panic("no time zone")
		}
		return nextHalfHour(after)
	}
	s.order.ScheduleWith("sync", next, func(time.Time) string { return "ok" }, flow.ScheduleOptions{SkipOverlap: true})
	for range 2 {
		s.startInPast(t)
		s.clock.Advance(30 * time.Minute)
	}
	s.drain(t)
	require.Contains(t, s.paste(t, s.requireSchedule(t, "held_up", exitProblemFound)).out, "waiting for signal approval")

	hasBug = true
	s.clock.Advance(30 * time.Minute)
	s.drain(t)
	now := s.now
	s.now = s.clock.Now // the failure would otherwise be in the future
	findings := s.requireSchedule(t, "blocked", exitProblemFound)
	s.now = now
	require.Contains(t, findings, "no time zone")
	s.requireRefusal(t, "schedules restart sync", exitProblemFound, "is blocked")
	hasBug = false
	s.paste(t, findings)
	s.drain(t)
	s.requireSchedule(t, "held_up", exitProblemFound)

	_, removal, _ := strings.Cut(findings, "no longer has it")
	s.paste(t, removal)
	_, removal, _ = strings.Cut(s.requireSchedule(t, "stopped", exitProblemFound), "no longer has it")
	s.paste(t, removal)
	s.requireRun(t, "schedules", exitOK, "the queue has no schedules")
}

func TestDoctorAndMonitorAgreeOnSchedules(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	const id = "schedule sync"
	for _, c := range []struct {
		state, label string
		stage        func(*testing.T, *flowFixture)
	}{
		{"damaged", "Damaged", func(t *testing.T, s *flowFixture) { s.overwrite(t, "flow_executions", id, "version", "x") }},
		{"damaged", "Damaged", func(t *testing.T, s *flowFixture) { s.overwrite(t, "flow_executions", id, "data", "{") }},
		{"dead_lettered", "Dead-lettered", func(t *testing.T, s *flowFixture) {
			in, err := s.engine.Store().Inspect(t.Context(), id)
			require.NoError(t, err)
			require.NoError(t, s.engine.Store().Bury(t.Context(), in.Timers[0], errors.New("crashed")))
		}},
		{"overdue", "Overdue", func(t *testing.T, s *flowFixture) {
			require.NoError(t, s.engine.Terminate(t.Context(), id, ""))
			require.NoError(t, s.engine.RestartSchedule(t.Context(), "sync"))
		}},
	} {
		t.Run(c.state, func(t *testing.T) {
			t.Parallel()
			s := newFixture(t, mongotest.Standalone(t)).withPastQueue(t, mongostore.Config{}, "")
			s.order.Schedule("sync", func(last time.Time) time.Time { return last.Add(2 * time.Hour) }, func(time.Time) string { return "ok" })
			s.startInPast(t)
			c.stage(t, s)
			finding := s.requireSchedule(t, c.state, exitProblemFound)
			m := s.startMonitor(t)
			m.requireText("", "The schedule “sync” is "+strings.ToLower(c.label))
			m.requireText("?queue=-&page=schedules", `class="status bad">`+c.label)
			if _, removal, _ := strings.Cut(finding, "if that fails"); strings.Contains(finding, "JSON") {
				s.paste(t, removal)
				s.requireRun(t, "schedules", exitOK, "the queue has no schedules")
			} else if c.state != "overdue" {
				s.paste(t, finding)
				s.drain(t)
				s.requireSchedule(t, "active", exitOK)
			}
		})
	}
}

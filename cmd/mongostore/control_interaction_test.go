package main

import (
	"cmp"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestDelayedRunIsNoProblem(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "a variant")
	s := newFlowFixture(t, mongostore.Config{}, "")
	require.NoError(t, s.engine.Setup(t.Context()))
	at := s.clock.Now().Add(48 * time.Hour)
	s.startWorkflow(t, "r", func(*flow.Context) error { return nil }, flow.StartOptions{At: at, Timeout: time.Hour})
	s.clock.Advance(at.Sub(s.clock.Now()) - 2*time.Hour)

	until := "delayed until " + formatTime(at)
	s.requireRun(t, "show -flow r", exitOK, "why         "+until, "\nstart  the run may begin in 2h", "\ndeadline  the run times out in 3h")
	s.requireRun(t, "stuck -flow", exitOK, "nothing is stuck")
	require.NotContains(t, s.run(t, "doctor", "-flow").out, "work has been due")
	for _, line := range []string{"retry -flow r -yes", "resume r -yes", "signal r go -yes"} {
		s.requireRun(t, line, exitOK, until)
	}
	s.requireRun(t, "delete -flow r", exitProblemFound, until)

	s.clock.Advance(150 * time.Minute)
	s.requireRun(t, "show -flow r", exitOK, "due but unclaimed", "\nstart  passed 30m")
	require.NotContains(t, s.requireRun(t, "cancel r -yes", exitOK, "will be cancelled at once if still delayed").err, "undo")
	require.Equal(t, "CANCELLED", s.describe(t, "r").Summary.Status)
}

// raceChild starts the run "r", which races two signals against its child "kid". It sleeps for an hour after any outcome.
func (s *flowFixture) raceChild(t *testing.T, opts flow.StartOptions) {
	s.startWorkflow(t, "r", func(c *flow.Context) error {
		kid, err := flow.StartChild(c, s.order, "kid", "")
		if err == nil {
			_, err = flow.Select(c, "verdict", 0, flow.OnSignal[any]("approve"), flow.OnSignal[any]("reject"+unprintable), kid)
		}
		return cmp.Or(flow.Sleep(c, "cool off", time.Hour), err)
	}, opts)
}

func TestShowExplainsSelectAndTimeout(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newFlowFixture(t, mongostore.Config{}, "")
	s.raceChild(t, flow.StartOptions{Timeout: time.Hour})
	s.requireRun(t, "show -flow r", exitOK, `why         waiting for select verdict (signal approve, signal reject\x1b]0;x\a), child kid`+"\n",
		"\nselect verdict: signal approve  waiting for", "\ndeadline  the run times out in")
	s.requireRun(t, "signal r aprove", exitDryRun, "is waiting for the signal")
	s.requireRun(t, "cancel r", exitDryRun, "also cancels its attached children")
	require.NotContains(t, s.requireRun(t, "cancel kid", exitDryRun).err, "children")

	s.clock.Advance(time.Hour)
	s.drain(t)
	s.requireRun(t, "show -flow r", exitOK, "why         timed out, and is being cancelled; waiting for sleep cool off\n")
	s.clock.Advance(time.Hour)
	s.drain(t)
	s.requireRun(t, "show -flow r", exitOK, "why         timed out; finished", "CANCELLED timed out: ")
}

func TestTerminatedRunHasYetToCancelItsChildren(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	for remedy, want := range map[string]string{"resume r -yes": "1 of 1", "discard -flow -all -yes": "children of run r may keep running"} {
		t.Run(remedy, func(t *testing.T) {
			t.Parallel()
			s := newFlowFixture(t, mongostore.Config{}, "")
			s.raceChild(t, flow.StartOptions{})
			s.requireRun(t, "terminate r -yes", exitOK, "also cancels its attached children")
			s.clock.Advance(time.Hour) // the command commits in real time
			const pending = "terminated, and an event has yet to cancel its children; "
			shown := s.requireRun(t, "show -flow -json r", exitOK, pending+"due but unclaimed").jsonLines(t)[0]
			s.requireRun(t, "delete -flow r", exitProblemFound, "run r has yet to cancel its children")

			s.requireRun(t, "bury -flow -yes "+shown["owes"].([]any)[0].(map[string]any)["id"].(string), exitOK)
			s.requireRun(t, "show -flow r", exitOK, pending+"dead-lettered; fix the cause, then resume the run")
			s.requireRun(t, "delete -flow r -yes", exitProblemFound, "run r has yet to cancel its children")
			s.requireRun(t, remedy, exitOK, want)
			s.drain(t)
			require.Equal(t, "CANCELLED", s.describe(t, "kid").Summary.Status)
			s.requireRun(t, "delete -flow r -yes", exitOK)
		})
	}
}

func TestCancelAndShowNameTheCallThatReceivedTheCancellation(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newFlowFixture(t, mongostore.Config{}, "")
	s.startWorkflow(t, "r", func(c *flow.Context) error {
		_ = flow.Sleep(c, "ignored", time.Hour)
		return cmp.Or(flow.Sleep(c, "month", time.Hour), flow.ContinueAsNew(0))
	})
	require.NotContains(t, s.requireRun(t, "cancel r -yes", exitOK).err, "terminate")
	require.NotContains(t, s.requireRun(t, "show -flow r", exitOK).out, "received")

	const received = `"sleep ignored" has received the cancellation`
	s.drain(t)
	s.requireRun(t, "show -flow r", exitOK, received, "mongostore terminate")
	s.requireRun(t, "cancel r", exitDryRun, received, "mongostore terminate")
	s.clock.Advance(time.Hour)
	s.drain(t)
	require.NotContains(t, s.requireRun(t, "show -flow r", exitOK, "CANCELLED").out, "received")
}

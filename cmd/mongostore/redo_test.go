package main

import (
	"errors"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/internal/testenv/storetest"
	"github.com/execstore/mongostore/mongostoretest"
	"github.com/execstore/mongostore/tests/monitortest"
)

// newBadDeploy returns a queue whose workflow "order" fails and refunds until it is fixed.
func newBadDeploy(t *testing.T) (*flowFixture, *monitortest.BadDeploy) {
	t.Helper()
	s := &flowFixture{fixture: newFixture(t, mongotest.Standalone(t)), clock: mongostoretest.NewClock(time.Now().Truncate(time.Second))}
	s.now = s.clock.Now
	s.engine = storetest.NewEngine(t, storetest.New(t, s.client, mongostore.Config{Database: s.db.Name(), Clock: s.clock}), flow.Options{})
	require.NoError(t, s.engine.Setup(t.Context()))
	return s, monitortest.NewBadDeploy(s.engine)
}

func (s *fixture) untilNow() string {
	return " -older " + s.now().Add(time.Second).UTC().Format(time.RFC3339)
}

func TestRepeatedRedoSkipsRunsThatHaveFailedAgain(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s, deploy := newBadDeploy(t)
	deploy.Order(t, "order", 2)
	s.requireRun(t, "redo -since 1h -yes", exitUsage, "requires -older TIME")
	hint := s.requireRun(t, "redo -since 1h", exitDryRun).err
	apply := "redo -since 1h " + regexp.MustCompile(`-older \S+ -yes`).FindString(hint)
	s.clock.Advance(time.Second)

	s.requireRun(t, apply, exitOK, "redo: 2 of 2 runs")
	s.drain(t)
	require.Equal(t, "FAILED", s.describe(t, "order-1").Summary.Status)
	s.requireRun(t, apply, exitOK, "nothing to redo")
}

func TestRedoPreviewsAndRedoesASelection(t *testing.T) {
	t.Parallel()
	s, deploy := newBadDeploy(t)
	deploy.Order(t, "order", 2)
	deploy.Order(t, monitortest.Declined, 1)
	s.requireRun(t, "redo -since 1h", exitDryRun, "no carrier for order-*", "1 run resumes", "2 runs begin again", "2  step reserve",
		"3 runs in database")
	deploy.IsFixed.Store(true)
	s.requireRun(t, "redo -since 1h -definition order -cause carrier"+s.untilNow()+" -yes", exitOK, "redo: 2 of 2 runs")
	s.drain(t)
	require.Equal(t, "DONE", s.describe(t, "order-2").Summary.Status)
	require.Equal(t, "FAILED", s.describe(t, "declined-1").Summary.Status)
	require.Equal(t, []int64{4, 2}, []int64{deploy.Charges.Load(), deploy.Refunds.Load()})
}

func TestRedoSelectsRunsThatHaveTimedOutButNotCancelledOnes(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s, _ := newBadDeploy(t)
	wait := func(c *flow.Context) error { return flow.Sleep(c, "long", 24*time.Hour) }
	s.startWorkflow(t, "late", wait, flow.StartOptions{Timeout: time.Minute})
	s.startWorkflow(t, "unwanted", wait)
	require.NoError(t, s.engine.Cancel(t.Context(), "unwanted"))
	s.clock.Advance(time.Minute)
	s.drain(t)

	s.requireRun(t, "redo -since 1h", exitDryRun, "timed out")
	s.requireRun(t, "redo -since 1h -yes"+s.untilNow(), exitOK, "redo: 1 of 1 run")
	require.Equal(t, "RUNNING", s.describe(t, "late").Summary.Status)
}

func TestRedoByIDReportsRefusals(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s, deploy := newBadDeploy(t)
	deploy.Order(t, "order", 2)
	monitortest.StartFamilies(t, s.engine, 2, func(*flow.Context, any) (any, error) { return nil, errors.New("full" + unprintable) })
	s.requireRun(t, "redo order-1 missing -yes", exitNotFound, "missing")
	require.Equal(t, "FAILED", s.describe(t, "order-1").Summary.Status)
	r := s.requireRun(t, "redo -since 1h", exitDryRun, "2 children are left to their selected parents")
	require.NotContains(t, r.out, "refused")
	s.requireRun(t, "redo trip-1/hotel", exitProblemFound, "1 run is refused", `"trip-1"`)
	s.requireRun(t, "pause -flow order-2 -yes", exitOK)
	s.requireRun(t, "redo order-2", exitDryRun, "1 run stays paused")
	s.stdin = "order-1\norder-1\ntrip-2/hotel\n"
	out := s.requireRun(t, "redo - -yes -json", exitProblemFound, "1 run was not redone").jsonLines(t)
	require.Len(t, out, 1)
	require.EqualValues(t, 1, out[0]["done"])
	require.Subset(t, out[0]["redo"], map[string]any{"begins_again": 1.0, "refused": 1.0})
	s.requireRun(t, "redo order-1 -yes", exitProblemFound, "has not failed")
}

func TestRedoRejectsAnUnclearSelection(t *testing.T) {
	t.Parallel()
	s := &fixture{dbVariable: "unused"}
	for line, want := range map[string]string{
		"redo": "-since", "redo -definition order": "-since", "redo order-1 -cause x": "not both", "redo -since soon": "-since must",
		"redo -since 1h -older 2020-01-01": "-older must", "redo -since 1h -older 30m": "requires -older TIME",
		"redo -since 1h -cause-id x": "-cause-id must", "redo -since 2999-01-01": "-since must not be in the future",
	} {
		s.requireRun(t, line+" -yes", exitUsage, want)
	}
}

func TestRedoSkipsARunThatHasFailedAgainSinceThePreview(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s, deploy := newBadDeploy(t)
	deploy.Order(t, "order", 2)
	s.onLog = func(string) {
		if deploy.Charges.Load() == 2 {
			require.NoError(t, s.engine.Redo(t.Context(), "order-1"))
			s.drain(t)
		}
	}
	s.requireRun(t, "redo -since 1h -yes"+s.untilNow(), exitProblemFound,
		"redo: 1 of 2 runs", `skipped: run "order-1"`, "1 run was not redone")
	s.drain(t)
	require.EqualValues(t, 4, deploy.Charges.Load())
}

func TestDoctorLeadsToTheRedoOfRecentFailures(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s, deploy := newBadDeploy(t)
	deploy.Order(t, monitortest.Declined, 1)
	r := s.requireRun(t, "doctor", exitOK, "note  queue-failures", "1 run of order failed")
	require.Equal(t, 1, strings.Count(r.out, "queue-failures"), "the check is not also ok")
	deploy.Order(t, "order", 10)
	r = s.requireRun(t, "doctor", exitProblemFound, "BAD   queue-failures", "10 runs of order failed", "note  queue-failures")
	deploy.IsFixed.Store(true)
	command := regexp.MustCompile("`mongostore (redo [^`]*)`").FindStringSubmatch(r.out)[1]
	s.requireRun(t, command+" -yes", exitOK, "redo: 10 of 10 runs")
	s.drain(t)
	require.NotContains(t, s.requireRun(t, "doctor", exitOK, "card declined").out, "carrier")

	require.NoError(t, s.db.Collection("flow_executions").Indexes().DropOne(t.Context(), "run_failed"))
	s.requireRun(t, "doctor", exitOK, "check skipped")
	s.requireRun(t, "redo -since 1h", exitProblemFound, "mongostore setup -flow -yes")
}

func TestResumeAndRewindOfARefundedRunLeadToRedo(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s, deploy := newBadDeploy(t)
	deploy.Order(t, "order", 1)
	const hint = "`mongostore redo -flow order-1`"
	s.requireRun(t, "resume order-1 -yes", exitProblemFound, "`mongostore help redo`")
	require.Contains(t, s.run(t, "rewind", "order-1", "step ship", "-yes").err, hint)
	s.requireRun(t, "pause -flow order-1 -yes", exitOK)
	require.Contains(t, s.run(t, "rewind", "order-1", "step ship", "-yes").err, hint)
}

func TestStoppingAChildWarnsOfItsParent(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s, _ := newBadDeploy(t)
	monitortest.StartFamilies(t, s.engine, 2, monitortest.WaitForever)
	s.requireRun(t, "cancel trip-1/hotel trip-2/hotel", exitDryRun, "2 parents that are not selected can fail", ": trip-1, trip-2")
	s.requireRun(t, "terminate trip-1/hotel trip-2/hotel trip-2", exitDryRun, "1 parent that is not selected can fail")
	require.NotContains(t, s.requireRun(t, "cancel trip-1/hotel trip-1", exitDryRun).err, "can fail")
}

package flow_test

import (
	"context"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/storage/runformat"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// rewindOrResolve is a repair of a run that beginRetrying has started.
type rewindOrResolve func(ctx context.Context, e *flow.Engine, id string) error

var rewindAndResolve = map[string]rewindOrResolve{
	"Rewind": func(ctx context.Context, e *flow.Engine, id string) error { return e.Rewind(ctx, id, "step a") },
	"Resolve": func(ctx context.Context, e *flow.Engine, id string) error {
		return e.ResolveStep(ctx, id, "step b", nil, nil)
	},
}

func (s *rewindSaga) beginRetrying(then ...call) {
	s.loseReplies("b")
	s.begin(s.step("a"), s.request("b"), inOrder(then...))
	s.replies.Clear()
}

func TestRewindAndResolveCheckTheRunAndTheContext(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	rewindCases(t, rewindAndResolve, func(t *testing.T, s *rewindSaga, repair rewindOrResolve) {
		s.beginRetrying()
		session, err := s.client.StartSession()
		require.NoError(t, err)
		defer session.EndSession(s.ctx())
		require.NoError(t, session.StartTransaction())
		s.requireUnchangedBy(func() {
			s.requireRefusal(repair(s.ctx(), s.operator, "r"), "not paused")
			s.pause("r")
			require.ErrorIs(t, repair(mongo.NewSessionContext(s.ctx(), session), s.operator, "r"), mongostore.ErrInvalid)
		})
		require.ErrorIs(t, repair(s.ctx(), s.operator, "unknown"), mongostore.ErrNotFound)
		requireInvalidField(t, repair(s.ctx(), s.operator, ""), "id")

		s.deploy()
		s.w.Schedule("daily", scheduleEvery(24*time.Hour), func(time.Time) int { return 0 })
		s.drain(s.e)
		s.pause(runformat.SchedulePrefix + "daily")
		requireInvalidField(t, repair(s.ctx(), s.operator, runformat.SchedulePrefix+"daily"), "id")
	})
}

func TestRewindReopensATerminatedRunOnlyIfItIsPaused(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	rewindTest(t, func(t *testing.T, s *rewindSaga) {
		s.beginRetrying()
		require.NoError(t, s.e.Terminate(s.ctx(), "r", "by mistake"))
		s.requireRefusal(s.operator.Rewind(s.ctx(), "r", "step a"), "not paused")
		s.rewind("step a")
		s.proceed()
		s.requireOutcome("DONE", "a", "b", "a", "b")
	})
}

func TestRewindAndResolveWaitForTheEndOfARevokedLease(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	rewindCases(t, rewindAndResolve, func(t *testing.T, s *rewindSaga, repair rewindOrResolve) {
		s.beginRetrying()
		pass, reached, open := newGate(s.fixture)
		s.replies.Store("b", func() error { pass(); return errReplyLost })
		s.deployOn(s.engineThatStalls(), s.step("a"), s.request("b"))
		require.NoError(t, s.operator.Resume(s.ctx(), "r"))
		drained := s.drainAside(s.e)
		s.awaitClosed(reached)
		s.pause("r")
		s.requireRefusal(repair(s.ctx(), s.operator, "r"), "lease")

		isRevoked, err := s.operator.Store().Interrupt(s.ctx(), "r")
		require.NoError(t, err)
		require.True(t, isRevoked)
		s.clock.Advance(59 * time.Minute)
		s.requireRefusal(repair(s.ctx(), s.operator, "r"), "lease")
		s.clock.Advance(2 * time.Minute)
		require.NoError(t, repair(s.ctx(), s.operator, "r"))

		open()
		s.awaitClosed(drained)
		s.replies.Clear()
		s.proceed()
		s.requireStatus(s.e, "r", "DONE")
	})
}

func TestRewindAndResolveKeepASignalThatRacesTheCommit(t *testing.T) {
	rewindCases(t, rewindAndResolve, func(t *testing.T, s *rewindSaga, repair rewindOrResolve) {
		s.beginRetrying(s.echo)
		s.pause("r")
		s.hookOperator("find flow_checkpoints", sync.OnceFunc(func() { s.expectNoError(s.e.Signal(s.ctx(), "r", "item", "x", "")) }))
		require.NoError(t, repair(s.ctx(), s.operator, "r"))
		s.proceed()
		s.requireStatus(s.e, "r", "DONE")
		s.requireCheckpoints("step a", "step b", "signal item#1", "step x")
	})
}

func TestRewindAndResolveRefuseARunWhosePauseEndsBeforeTheCommit(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	rewindCases(t, rewindAndResolve, func(_ *testing.T, s *rewindSaga, repair rewindOrResolve) {
		s.beginRetrying()
		s.pause("r")
		s.hookOperator("find flow_checkpoints", func() { _, err := s.e.Store().Resume(s.ctx(), "r"); s.expectNoError(err) })
		s.requireRefusal(repair(s.ctx(), s.operator, "r"), "not paused")
		s.requireCheckpoints("step a")
		s.advance(time.Minute)
		s.requireOutcome("DONE", "a", "b")
	})
}

func TestRewindRefusesARunThatKeepsChanging(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	rewindTest(t, func(t *testing.T, s *rewindSaga) {
		s.begin(s.step("a"), s.step("b"), awaitParcel)
		s.hookOperator("find flow_checkpoints", func() { s.expectNoError(s.e.Signal(s.ctx(), "r", "noise", 0, "")) })
		s.requireRefusal(s.tryRewind("step b"), "keeps changing")
		s.requireCheckpoints("step a", "step b")
		s.clock.Advance(60 * 24 * time.Hour)
		s.drain(s.newEngine())
		require.Equal(t, 2, countStoredCheckpoints(s.fixture, "r"), "the scan for orphans deletes the unused copies")
	})
}

func TestRewindDatesItsGenerationAheadOfTheScanForOrphans(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	rewindTest(t, func(t *testing.T, s *rewindSaga) {
		s.begin(s.step("a"), s.step("b"))
		s.rewind("step b")
		generation, err := bson.ObjectIDFromHex(snapshotFields(s.fixture, s.e, "r")["generation"].(string))
		require.NoError(t, err)
		require.WithinDuration(t, s.clock.Now().Add(time.Hour), generation.Timestamp(), time.Second)
		s.advance(60 * 24 * time.Hour)
		s.proceed()
		s.requireOutcome("DONE", "a", "b", "b")
	})
}

func TestRewindIsNotUndoneByAStalledHolder(t *testing.T) {
	rewindTest(t, func(_ *testing.T, s *rewindSaga) {
		calls := []call{s.step("a"), s.request("b"), s.request("c")}
		stalled := s.beginAndFreezeIn("c", calls...)
		s.rewind("step b")
		stalled.thaw()
		s.requireOutcome("RUNNING", "a", "b", "c")
		s.requireCheckpoints("step a")
		s.deploy(calls...)
		s.proceed()
		s.requireOutcome("DONE", "a", "b", "c", "b", "c")
	})
}

func TestRewindAndResolveContinueADeadLetteredRun(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	rewindCases(t, rewindAndResolve, func(t *testing.T, s *rewindSaga, repair rewindOrResolve) {
		s.beginRetrying()
		require.NoError(t, s.operator.Resume(s.ctx(), "r"))
		for range 20 {
			p := newFreezingProcess(s.fixture)
			s.deployOn(p.Engine, s.step("a"), func(c *flow.Context) error { return stepThatCalls(c, "b", p.freeze) })
			if !p.drainUntilFrozen(1) {
				break
			}
		}
		require.NotEmpty(t, s.describe(s.operator, "r").DeadLetter)
		s.pause("r")
		require.NoError(t, repair(s.ctx(), s.operator, "r"))
		s.deploy(s.step("a"), s.request("b"))
		s.proceed()
		if strings.HasSuffix(t.Name(), "/Resolve") { // only Rewind replaces the dead letter
			require.NoError(t, s.operator.Resume(s.ctx(), "r"))
			s.drain(s.e)
		}
		s.requireStatus(s.e, "r", "DONE")
		require.Empty(t, s.describe(s.e, "r").DeadLetter)
	})
}

func TestRewindKeepsTheMarkOfTheFirstCheckpointAfterACrash(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	rewindTest(t, func(t *testing.T, s *rewindSaga) {
		isRecovered := func(cp flow.Checkpoint) bool { return cp.Recovered }
		calls := []call{s.step("a"), s.request("b"), s.step("c"), sleepFor("nap", time.Hour), s.step("d")}
		s.beginAndFreezeIn("b", calls...)
		s.deploy(calls...)
		s.clock.RunUntilIdle(t, s.e)
		require.Equal(t, []string{"step b"}, s.checkpointsWhere(isRecovered))
		s.rewind("step d")
		s.proceed()
		require.Equal(t, []string{"step b"}, s.checkpointsWhere(isRecovered))
	})
}

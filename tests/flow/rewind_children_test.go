package flow_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// child returns a call of RunChild. Its workflow has the name id, and is registered on e.
func (s *rewindSaga) child(e *flow.Engine, id string, calls ...call) call {
	w := registerProcedure(e, id, inOrder(calls...))
	return func(c *flow.Context) error { _, err := flow.RunChild(c, w, id, 0); return err }
}

// beginOn is like begin, for an engine that has the children's workflows.
func (s *rewindSaga) beginOn(e *flow.Engine, calls ...call) {
	s.deployOn(e, calls...)
	start(s.fixture, s.w, "r", 0)
	s.drain(e)
}

func TestRewindDeletesDroppedDescendantsInAnyQueue(t *testing.T) {
	rewindTest(t, func(t *testing.T, s *rewindSaga) {
		e, gpu := s.newEngine(), s.engine(flow.Options{Queue: "gpu"})
		s.beginOn(e, s.child(gpu, "kept", s.step("k")), s.child(gpu, "c", s.step("x"), s.child(e, "g", s.step("y"))))
		s.clock.RunUntilIdle(t, e, gpu)
		s.rewind("start c")
		s.requireCheckpoints("start kept", "child kept")
		for id, queue := range map[string]*flow.Engine{"c": gpu, "g": e} {
			_, err := queue.Describe(s.ctx(), id)
			require.ErrorIs(t, err, mongostore.ErrNotFound, id)
		}
		require.Zero(t, countStoredCheckpoints(s.fixture, "g"))
		s.proceed()
		s.clock.RunUntilIdle(t, e, gpu)
		s.requireOutcome("DONE", "k", "x", "y", "x", "y")

		s.rewind("start kept", "child c")
		s.proceed()
		s.clock.RunUntilIdle(t, e, gpu)
		s.requireOutcome("DONE", "k", "x", "y", "x", "y", "k")
	})
}

func TestRewindRefusesAnUnfinishedDescendantInAnyQueue(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	rewindTest(t, func(t *testing.T, s *rewindSaga) {
		e, gpu := s.newEngine(), s.engine(flow.Options{Queue: "gpu"})
		s.beginOn(e, s.step("a"), s.child(e, "c", s.child(gpu, "g")))
		s.requireRewindRefused("step a", `"c" has not finished`)
		require.NoError(t, e.Terminate(s.ctx(), "c", "stuck"))
		s.drain(e)
		s.requireRewindRefused("step a", `"g" has not finished`)
		s.requireRefusal(s.tryRewind("step a", "start c"), `"g" has not finished`)
		s.drain(gpu)
		s.rewind("step a")
	})
}

func TestRewindRefusesATerminatedDescendantThatIsStillInAStep(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	rewindCases(t, map[string]bool{"FirstAttempt": false, "Resumed": true}, func(t *testing.T, s *rewindSaga, isResumed bool) {
		e, gpu := s.newEngine(), s.engine(flow.Options{Queue: "gpu"})
		pass, reached, open := newGate(s.fixture)
		s.beginOn(e, s.step("a"), s.child(gpu, "c", s.request("x")))
		if isResumed {
			s.decline("x")
			s.drain(gpu)
			s.drain(e)
			s.requireStatus(e, "r", "FAILED")
			s.replies.Clear()
			require.NoError(t, e.Resume(s.ctx(), "r"))
			s.drain(e)
		}
		s.replies.Store("x", func() error { pass(); return nil })
		drained := s.drainAside(gpu)
		s.awaitClosed(reached)
		require.NoError(t, gpu.Terminate(s.ctx(), "c", "stuck"))
		s.requireStatus(gpu, "c", "FAILED")
		s.requireRewindRefused("step a", `"c" has not finished`)

		open()
		s.awaitClosed(drained)
		s.rewind("step a")
		_, err := gpu.Describe(s.ctx(), "c")
		require.ErrorIs(t, err, mongostore.ErrNotFound)
	})
}

func TestRewindKeepsTheResultOfAChildThatFinishedAfterTheTarget(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	rewindCases(t, map[string]bool{"Reported": true, "NotYetReported": false}, func(t *testing.T, s *rewindSaga, isReported bool) {
		e := s.newEngine()
		s.beginOn(e, awaitsChild(registerProcedure(e, "c", inOrder(waitFor("end"), s.step("x"))), "c", s.step("a")))
		s.pause("r")
		if !isReported {
			s.pause("c")
		}
		require.NoError(t, e.Terminate(s.ctx(), "c", "out of stock"))
		s.drain(e)
		s.rewind("step a")
		s.proceed()
		s.requireOutcome("FAILED", "a", "a")
		require.Contains(t, s.describe(e, "r").Summary.Outcome, "out of stock")
	})
}

func TestRewindLetsResumeRetryAKeptChildThatHadFailed(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	rewindCases(t, map[string]string{"Parent": "r", "Child": "c"}, func(t *testing.T, s *rewindSaga, resumed string) {
		e := s.newEngine()
		s.decline("y")
		s.beginOn(e, s.step("a"), s.child(e, "c", s.step("x"), s.request("y")))
		s.replies.Clear()
		s.rewind("step a", "start c")
		s.proceed()
		s.requireOutcome("FAILED", "a", "x", "a")

		require.NoError(t, e.Resume(s.ctx(), resumed))
		s.drain(e)
		s.requireOutcome("DONE", "a", "x", "a", "y")

		s.rewind("start c", "step a")
		s.proceed()
		s.requireOutcome("DONE", "a", "x", "a", "y", "x", "y")
	})
}

func TestRewindRefusesAChildsResultAndAFinishedChild(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	rewindTest(t, func(t *testing.T, s *rewindSaga) {
		e := s.newEngine()
		s.beginOn(e, s.child(e, "c", s.step("a")))
		err := s.tryRewind("child c")
		requireInvalidField(t, err, "from")
		require.ErrorContains(t, err, `"start c"`)
		s.pause("c")
		for _, repair := range rewindAndResolve {
			s.requireRefusal(repair(s.ctx(), s.operator, "c"), `parent "r"`)
		}
	})
}

func TestRewindAndResolveOfAnUnfinishedChildReachItsParent(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	rewindCases(t, rewindAndResolve, func(t *testing.T, s *rewindSaga, repair rewindOrResolve) {
		s.loseReplies("b")
		s.deploy(s.step("a"), s.request("b"))
		start(s.fixture, registerProcedure(s.e, "parent", awaitsChild(s.w, "r")), "p", 0)
		s.drain(s.e)
		s.replies.Clear()
		s.pause("r")
		require.NoError(t, repair(s.ctx(), s.operator, "r"))
		s.proceed()
		s.requireStatus(s.e, "p", "DONE")
	})
}

func TestRewindRefusesToDropAChildThatMayHaveHadAnAction(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	type childCase struct {
		reason string
		begin  func(s *rewindSaga, e *flow.Engine)
	}
	rewindCases(t, map[string]childCase{
		"Action": {`"c" has an action`, func(s *rewindSaga, e *flow.Engine) { s.beginOn(e, s.step("a"), s.child(e, "c", s.charge("x"))) }},
		"ActionOfGrandchild": {`"g" has an action`, func(s *rewindSaga, e *flow.Engine) {
			s.beginOn(e, s.step("a"), s.child(e, "c", s.child(e, "g", s.charge("x"))))
		}},
		"Deleted": {`"c" was deleted`, func(s *rewindSaga, e *flow.Engine) {
			s.beginOn(e, s.step("a"), s.child(e, "c", s.charge("x")))
			require.NoError(s.t, e.Delete(s.ctx(), "c"))
		}},
		"ContinuedAsNew": {"continued as new", func(s *rewindSaga, e *flow.Engine) {
			s.beginOn(e, s.step("a"), awaitsChild(flow.Register(e, "c", func(c *flow.Context, n int) (int, error) {
				if n > 0 {
					return 0, nil
				}
				return 0, inOrder(s.charge("x"), keepActions, func(*flow.Context) error { return flow.ContinueAsNew(1) })(c)
			}), "c"))
		}},
	}, func(_ *testing.T, s *rewindSaga, tc childCase) {
		tc.begin(s, s.newEngine())
		s.requireRewindRefused("step a", tc.reason)
		s.rewind("step a", "start c")
		s.proceed()
		s.requireOutcome("DONE", "a", "charge x", "a")
	})
}

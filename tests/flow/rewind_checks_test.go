package flow_test

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestRewindRefusesToPassACancellationThatAWaitForAChildHasReceived(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	rewindTest(t, func(t *testing.T, s *rewindSaga) {
		var waiter *flow.Workflow[int, int]
		var child *flow.Child[int]
		s.deploy(func(c *flow.Context) (err error) { child, err = flow.StartChild(c, waiter, "child", 0); return err },
			s.step("a"), s.step("b"), s.payment("pay"), s.orRefund(func(c *flow.Context) error { _, err := child.Wait(c); return err }))
		waiter = flow.Register(s.e, "waiter", func(c *flow.Context, _ int) (int, error) { return flow.WaitForSignal[int](c, "go", 0) })
		start(s.fixture, s.w, "r", 0)
		s.drain(s.e)
		s.cancel()
		require.Equal(t, []string{"pay", "refund"}, s.requests.all())
		s.requireRewindRefused("step b", "has received its cancellation")
	})
}

func TestRewindRefusesToPassACancellationThatAMapHasReceived(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	rewindTest(t, func(_ *testing.T, s *rewindSaga) {
		s.loseReplies("x")
		s.begin(s.step("a"), s.orRefund(func(c *flow.Context) error {
			_, err := flow.Map(c, "m", []string{"x", "y"}, 1, func(c *flow.Context, _ int, item string) (int, error) {
				return 0, s.payment(item)(c)
			})
			return err
		}))
		s.cancel()
		s.resolve("step x", nil, nil)
		s.proceed()
		s.requireStatus(s.e, "r", "CANCELLED")
		s.requireRewindRefused("step a", "has received its cancellation")
		s.requireRewindRefused("map m", "has received its cancellation")
	})
}

func TestRewindReplacesAResolvedResultThatPrecedesACancellation(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	rewindTest(t, func(t *testing.T, s *rewindSaga) {
		s.loseReplies("pay")
		s.begin(s.payment("pay"), s.orRefund(awaitParcel))
		s.resolve("step pay", nil, nil)
		s.proceed()
		s.cancel()
		before := s.requests.all()
		s.requireRewindRefused("step pay", "has received its cancellation")
		s.rewind("step pay", "signal shipped#1", "step refund")
		s.resolve("step pay", nil, nil)
		s.proceed()
		s.requireStatus(s.e, "r", "CANCELLED")
		require.Equal(t, before, s.requests.all())
	})
}

func TestRewindKeepsAnItemOnlyWithItsMap(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	rewindTest(t, func(_ *testing.T, s *rewindSaga) {
		s.begin(s.step("a"), func(c *flow.Context) error {
			_, err := flow.Map(c, "m", []string{"x"}, 1, func(c *flow.Context, _ int, item string) (int, error) {
				return 0, flow.Do(c, item, func(context.Context) error { return nil })
			})
			return err
		})
		s.requireRefusal(s.tryRewind("step a", "step x"), `belongs to "map m"`)
		s.rewind("step a", "step x", "map m")
		s.requireCheckpoints("map m", "step x")
	})
}

func TestRewindOfACancelledRunCannotGoBackStepByStep(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	rewindTest(t, func(_ *testing.T, s *rewindSaga) {
		s.begin(func(c *flow.Context) error { _ = awaitParcel(c); return nil }, s.step("a"), s.step("b"))
		s.cancel()
		s.rewind("step b")
		s.requireRewindRefused("step a", "has received its cancellation")
	})
}

func TestRewindReachesAResolvedItemThatIsAnException(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	rewindTest(t, func(t *testing.T, s *rewindSaga) {
		s.loseReplies("y")
		s.begin(func(c *flow.Context) error {
			_, err := flow.Map(c, "m", []string{"x", "y"}, 1, func(c *flow.Context, _ int, item string) (int, error) {
				return 0, s.payment(item)(c)
			})
			return err
		})
		s.resolve("step y", nil, nil)
		s.rewind("step x", "step y")
		s.decline("x")
		s.proceed()
		s.requireStatus(s.e, "r", "FAILED")
		require.Empty(t, s.describe(s.e, "r").UnreachedPayments)
	})
}

func TestRewindRefusesToKeepAResolvedItemOfAnEarlierRelease(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	rewindTest(t, func(_ *testing.T, s *rewindSaga) {
		s.loseReplies("y")
		s.begin(func(c *flow.Context) error {
			_, err := flow.Map(c, "m", []string{"x", "y"}, 1, func(c *flow.Context, _ int, item string) (int, error) {
				return 0, s.payment(item)(c)
			})
			return err
		})
		patchSnapshot(s.fixture, s.e, "r", func(run map[string]any) {
			run["calls"] = map[string]any{"step y": map[string]any{"attempts": 1, "pending": true}}
		})
		s.resolve("step y", nil, nil)
		s.requireRefusal(s.tryRewind("step x", "step y"), "an earlier release began")
	})
}

func TestRewindToAResumedAndResolvedStepCanBeRepeated(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	rewindTest(t, func(t *testing.T, s *rewindSaga) {
		s.decline("a")
		s.begin(s.request("a"))
		s.replies.Clear()
		s.loseReplies("a")
		require.NoError(t, s.e.Resume(s.ctx(), "r"))
		s.drain(s.e)
		s.resolve("step a", nil, nil)
		s.rewind("step a")
		s.requireUnchangedBy(func() { s.rewind("step a") })
	})
}

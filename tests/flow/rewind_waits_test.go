package flow_test

import (
	"context"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestRewindReturnsDroppedSignalsInOrder(t *testing.T) {
	type signalCase struct {
		from    string
		except  []string
		unread  int
		effects []string
	}
	rewindCases(t, map[string]signalCase{
		"All":          {"step a", nil, 3, []string{"a", "x", "y", "a", "x", "y", "z"}},
		"NotTheTarget": {"signal item#1", nil, 2, []string{"a", "x", "y", "y", "z"}},
		"NotExcepted":  {"step a", []string{"signal item#2"}, 2, []string{"a", "x", "y", "a", "x", "y", "z"}},
	}, func(t *testing.T, s *rewindSaga, tc signalCase) {
		s.begin(s.step("a"), s.echo, s.echo, s.echo, s.echo)
		s.sendItems("x", "y")
		s.pause("r")
		s.sendItems("z")
		s.rewind(tc.from, tc.except...)
		s.sendItems("x") // its key is still known
		require.Equal(t, tc.unread, s.describe(s.e, "r").UnreadSignals)
		s.proceed()
		s.requireOutcome("WAITING", tc.effects...)
	})
}

func TestRewindReturnsASignalOnceThatACrashedProcessHasTaken(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	rewindTest(t, func(t *testing.T, s *rewindSaga) {
		p := newFreezingProcess(s.fixture)
		s.deployOn(p.Engine, s.step("a"), s.echo, func(c *flow.Context) error { return stepThatCalls(c, "crash", p.freeze) })
		_, err := s.w.SignalWithStart(s.ctx(), "r", 0, "item", "x", "x")
		require.NoError(t, err)
		require.True(t, p.drainUntilFrozen(1))
		s.rewind("step a")
		require.Equal(t, 1, s.describe(s.operator, "r").UnreadSignals)
	})
}

func TestRewindRejectsMoreSignalsThanARunCanHold(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	rewindTest(t, func(t *testing.T, s *rewindSaga) {
		take := func(c *flow.Context) error { _, err := flow.WaitForSignal[string](c, "part", 0); return err }
		s.begin(s.step("a"), take, take, take, take, take)
		for range 5 {
			require.NoError(t, s.e.Signal(s.ctx(), "r", "part", strings.Repeat("x", 250<<10), ""))
			s.drain(s.e)
		}
		s.requireUnchangedBy(func() { require.ErrorIs(t, s.tryRewind("step a"), flow.ErrTooManySignals) })
		s.rewind("step a", "signal part#1")
		s.proceed()
		s.requireOutcome("DONE", "a", "a")
	})
}

func TestRewindRestartsAPendingWaitUnlessItIsExcepted(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	selects := func(c *flow.Context) error {
		_, err := flow.Select(c, "s", parcelTimeout, flow.OnSignal[int]("x"))
		return err
	}
	type waitCase struct {
		name, status string
		wait         call
	}
	rewindCases(t, map[string]waitCase{
		"Sleep":  {"sleep nap", "DONE", sleepFor("nap", parcelTimeout)},
		"Signal": {"signal shipped#1", "FAILED", awaitParcel},
		"Select": {"select s", "FAILED", selects},
	}, func(_ *testing.T, s *rewindSaga, tc waitCase) {
		s.begin(s.step("a"), tc.wait)
		s.advance(time.Hour)
		s.rewind("step a")
		s.proceed()
		s.advance(parcelTimeout - time.Minute)
		s.requireOutcome("WAITING", "a", "a")

		s.rewind("step a", tc.name)
		s.proceed()
		s.requireOutcome("WAITING", "a", "a", "a")
		s.advance(time.Minute)
		s.requireStatus(s.e, "r", tc.status)
	})
}

func TestRewindRepeatsASleepButNotAPastSleepUntil(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	rewindTest(t, func(t *testing.T, s *rewindSaga) {
		noon := s.clock.Now().Add(time.Hour)
		s.begin(func(c *flow.Context) error { return flow.SleepUntil(c, "noon", noon) }, s.step("a"), sleepFor("nap", time.Hour))
		s.clock.RunUntilIdle(t, s.e)
		s.requireOutcome("DONE", "a")
		s.rewind("sleep noon")
		s.proceed()
		s.advance(59 * time.Minute)
		s.requireOutcome("WAITING", "a", "a")
		s.advance(time.Minute)
		s.requireOutcome("DONE", "a", "a")
	})
}

func TestRewindRestartsTheTimeout(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	cases := map[string]time.Duration{"BeforeTheDeadline": 30 * time.Minute, "PausedPastTheDeadline": 2 * time.Hour}
	rewindCases(t, cases, func(t *testing.T, s *rewindSaga, pause time.Duration) {
		s.deploy(s.step("a"), awaitParcel)
		_, err := s.w.Start(s.ctx(), "r", 0, flow.StartOptions{Timeout: time.Hour})
		require.NoError(t, err)
		s.drain(s.e)
		s.pause("r")
		s.advance(pause)
		s.rewind("step a")
		s.proceed()
		s.advance(59 * time.Minute)
		s.requireOutcome("WAITING", "a", "a")
		s.advance(time.Minute)
		s.requireOutcome("CANCELLED", "a", "a")
	})
}

func TestRewindClearsTheStateAndKeepsTheReplies(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	rewindTest(t, func(t *testing.T, s *rewindSaga) {
		r := &askedRun{fixture: s.fixture, caller: s.operator}
		var base atomic.Int64
		r.start(func(c *flow.Context, _ int) (int, error) {
			sum, err := flow.Step(c, "base", func(context.Context) (int, error) { return int(base.Add(100)), nil })
			if err != nil {
				return 0, err
			}
			return addForever(c, sum)
		})
		s.e = r.e
		r.send("first", 1)
		s.drain(s.e)
		require.Equal(t, 101, r.state())
		s.pause("r")
		r.send("second", 2)

		s.rewind("step base")
		require.Equal(t, noState, r.state())
		r.requireReply("first", 101)
		s.proceed()
		require.Equal(t, 203, r.state())
		r.requireReply("first", 101)
		r.requireReply("second", 203)
	})
}

package flow_test

import (
	"context"
	"fmt"
	"math"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestStateOutlastsContinueAsNewAndTheEndButNotARerun(t *testing.T) {
	withAskedRun(t, func(t *testing.T, r *askedRun) {
		r.start(func(c *flow.Context, in int) (int, error) {
			if in > 0 {
				return 0, nil
			}
			in = 7
			c.SetState(&in)
			in++
			return 0, flow.ContinueAsNew(in)
		})
		require.Equal(t, noState, r.state())
		r.drain(r.e)

		require.Equal(t, 7, r.state())
		status, err := r.caller.State(r.ctx(), "r", nil)
		require.NoError(t, err)
		require.Equal(t, "DONE", status)
		_, err = r.caller.State(r.ctx(), "r", new(string))
		require.ErrorIs(t, err, mongostore.ErrDamaged)
		_, err = r.caller.State(r.ctx(), "r", 0)
		requireInvalidField(t, err, "v")

		r.start(returnAtOnce, flow.StartOptions{Rerun: true})
		require.Equal(t, noState, r.state())
	})
}

func TestMisuseOfStateAnswerOrNowBlocksTheRun(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	for cause, misuse := range map[string]func(*flow.Context){
		"the limit is 65536": func(c *flow.Context) { c.SetState(strings.Repeat("x", 64<<10-1)) },
		"SetState":           func(c *flow.Context) { c.SetState(math.NaN()) },
		"in a branch":        func(c *flow.Context) { _ = flow.Parallel(c, func(c *flow.Context) error { c.SetState(1); return nil }) },
		"inside a step":      func(c *flow.Context) { _ = stepThatCalls(c, "a", func() { c.SetState(1) }) },
		"must not be nil":    func(c *flow.Context) { _ = flow.Answer[int, int](c, "add", 0, nil) },
		"must not be empty":  func(c *flow.Context) { flow.Now(c, "") },
		"used twice":         func(c *flow.Context) { flow.Now(c, "a"); flow.Now(c, "a") },
	} {
		t.Run(cause, func(t *testing.T) {
			withAskedRun(t, func(_ *testing.T, r *askedRun) {
				r.start(func(c *flow.Context, _ int) (int, error) { misuse(c); return 0, nil })
				r.drain(r.e)
				requireBlockedBy(r.fixture, r.e, "r", cause)
			})
		})
	}
}

func TestReplayAfterADeployDoesNotTakeTheStateBack(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	for name, added := range map[string]call{
		"panic": func(*flow.Context) error { panic("bug") },
		"error": rejectOrder,
		"waits": inOrder(sleepFor("a", time.Second), waitFor("b")),
		"failing step": func(c *flow.Context) error {
			return flow.Do(c, "a", func(context.Context) error { return errOrderRejected })
		},
	} {
		t.Run(name, func(t *testing.T) {
			withAskedRun(t, func(t *testing.T, r *askedRun) {
				r.start(addForever)
				r.send("a", 5)
				r.drain(r.e)
				r.deploy(func(c *flow.Context, _ int) (int, error) {
					c.SetState(0)
					if err := added(c); err != nil {
						return 0, err
					}
					return addForever(c, 0)
				})

				r.send("b", 1)
				r.clock.RunFor(t, 2*time.Second, r.e)

				r.requireReply("a", 5)
				require.Equal(t, 5, r.state())
			})
		})
	}
}

func TestStateFollowsARunWhoseAnswerADeployHasRemoved(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withAskedRun(t, func(t *testing.T, r *askedRun) {
		countSignals := func(c *flow.Context, n int) (_ int, err error) {
			for ; err == nil; n++ {
				c.SetState(n)
				err = waitFor("go")(c)
			}
			return 0, err
		}
		r.start(func(c *flow.Context, _ int) (int, error) { _ = answerAdd(c, new(int)); return countSignals(c, 0) })
		r.send("a", 5)
		r.drain(r.e)
		r.deploy(countSignals)

		for want := 1; want <= 2; want++ {
			r.signalAndDrain("go")
			require.Equal(t, want, r.state())
		}
	})
}

func TestStateAndReplyAreStoredDuringASlowStep(t *testing.T) {
	withAskedRun(t, func(t *testing.T, r *askedRun) {
		pass, reached, open := newGate(r.fixture)
		r.start(func(c *flow.Context, sum int) (int, error) {
			_ = answerAdd(c, &sum)
			c.SetState(sum)
			_ = stepThatCalls(c, "slow", pass)
			return addForever(c, sum)
		})
		*internalsOf(r.e).TimeSlice = 24 * time.Hour // no periodic save
		r.send("a", 5)
		drained := r.drainAside(r.e)
		r.awaitClosed(reached)
		r.send("b", 1)

		r.requireReply("a", 5)
		require.Equal(t, 5, r.state())
		open()
		r.awaitClosed(drained)
		r.requireReply("b", 6)
	})
}

func TestSetStateAddsAtMostTwoCommitsASecond(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withAskedRun(t, func(t *testing.T, r *askedRun) {
		r.start(func(c *flow.Context, _ int) (int, error) {
			for i := range 200 {
				_ = stepThatCalls(c, fmt.Sprint(i), func() { time.Sleep(5 * time.Millisecond) })
				c.SetState(i)
			}
			return 0, nil
		})
		*internalsOf(r.e).TimeSlice = 24 * time.Hour
		began := time.Now()
		r.drain(r.e)

		elapsed, added := time.Since(began), r.describe(r.e, "r").Summary.Version-2
		t.Logf("%d added commits in %v", added, elapsed)
		require.LessOrEqual(t, added, int64(2*elapsed.Seconds()))
		require.Equal(t, 199, r.state())
	})
}

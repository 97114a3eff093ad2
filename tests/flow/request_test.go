package flow_test

import (
	"context"
	"fmt"
	"math"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestRepeatedKeyGetsTheFirstReply(t *testing.T) {
	withAskedRun(t, func(t *testing.T, r *askedRun) {
		r.start(addForever)
		r.send("a", 5)
		r.drain(r.e)
		r.requireReply("a", 5)

		r.deploy(func(c *flow.Context, sum int) (int, error) {
			if sum += 100; answerAdd(c, &sum) == nil && sum < 200 {
				return 0, flow.ContinueAsNew(sum)
			}
			return sum, nil
		})
		r.send("b", 1)
		r.drain(r.e)
		require.Equal(t, 206, result(r.fixture, r.w.Handle("r")))
		r.requireReply("a", 5)
		require.ErrorIs(t, r.askAgain("new", nil), flow.ErrFinished)

		r.start(addForever, flow.StartOptions{Rerun: true})
		r.requireReply("b", 206)
		r.drain(r.e)
		require.Zero(t, r.state())
		require.ErrorIs(t, r.askAgain("a", new(string)), mongostore.ErrDamaged)
		requireInvalidField(t, r.caller.Ask(r.ctx(), "r", "other", 1, "a", nil), "key")
	})
}

func TestAskRejectsBadInputBeforeWriting(t *testing.T) {
	withAskedRun(t, func(t *testing.T, r *askedRun) {
		var inStep error
		r.start(func(c *flow.Context, _ int) (int, error) {
			_ = flow.Do(c, "ask", func(ctx context.Context) error { inStep = r.caller.Ask(ctx, "r", "add", 1, "a", nil); return nil })
			return addForever(c, 0)
		})
		r.drain(r.e)

		requireInvalidField(t, inStep, "ctx")
		requireInvalidField(t, r.askAgain("", nil), "key")
		requireInvalidField(t, r.askAgain("a", 1), "reply")
		requireInvalidField(t, r.askAgain("a", (*int)(nil)), "reply")
		requireInvalidField(t, r.caller.Ask(r.ctx(), "r", "", 1, "a", nil), "name")
		requireInvalidField(t, r.caller.Ask(r.ctx(), "r", "add", math.NaN(), "a", nil), "payload")
		require.ErrorIs(t, r.caller.Ask(r.ctx(), "r", "add", strings.Repeat("x", 1<<20), "a", nil), mongostore.ErrTooLarge)
		require.Zero(t, r.describe(r.e, "r").UnreadSignals)
	})
}

func TestAnswerHasTheCheckpointsAndErrorsOfAWaitAndMayMakeCalls(t *testing.T) {
	withAskedRun(t, func(t *testing.T, r *askedRun) {
		var errs [3]error
		r.start(func(c *flow.Context, _ int) (int, error) {
			for i := range errs {
				errs[i] = flow.Answer(c, "add", time.Hour, func(n int) int { _ = flow.Sleep(c, "think", time.Minute); return n })
			}
			return 0, nil
		})
		done := r.askAside(r.ctx(), "a", 5)
		r.clock.RunFor(t, 90*time.Minute, r.e)
		require.NoError(t, <-done)
		require.NoError(t, r.e.CheckReplay(r.ctx(), "r"))
		require.NoError(t, r.e.Cancel(r.ctx(), "r"))
		r.drain(r.e)

		r.requireReply("a", 5)
		require.Equal(t, [3]error{nil, flow.ErrTimeout, flow.ErrCancelled}, errs)
		want := []string{"signal add#1: signal", "sleep think: result", "signal add#2: timeout", "signal add#3: cancelled"}
		require.Equal(t, want, r.checkpoints(r.e, "r"))
	})
}

func TestBranchRepliesWhileItsSiblingWorks(t *testing.T) {
	withAskedRun(t, func(t *testing.T, r *askedRun) {
		pass, reached, open := newGate(r.fixture)
		r.start(func(c *flow.Context, sum int) (int, error) {
			return 0, flow.Parallel(c,
				func(c *flow.Context) error { return answerAdd(c, &sum) },
				func(c *flow.Context) error { return stepThatCalls(c, "slow", pass) })
		})
		drained := r.drainAside(r.e)
		r.awaitClosed(reached)

		requireInvalidField(t, r.caller.Ask(r.ctx(), "r", "add", "text", "bad", nil), "payload")
		r.requireReply("a", 1000)
		open()
		r.awaitClosed(drained)
	})
}

func TestReplyDoesNotWaitForASlowStep(t *testing.T) {
	t.Parallel()
	answer := func(c *flow.Context) error { return answerAdd(c, new(int)) }
	for name, workflow := range map[string]func(c *flow.Context, slow, waitForSlow call) error{
		"the step follows": func(c *flow.Context, slow, _ call) error { return inOrder(answer, slow)(c) },
		"the state is set in between": func(c *flow.Context, slow, _ call) error {
			setState := func(c *flow.Context) error { c.SetState(1); return nil }
			return inOrder(setState, answer, setState, slow)(c)
		},
		"the step is in another branch": func(c *flow.Context, slow, waitForSlow call) error {
			return flow.Parallel(c, slow, inOrder(waitForSlow, answer))
		},
	} {
		t.Run(name, func(t *testing.T) {
			withAskedRun(t, func(t *testing.T, r *askedRun) {
				pass, reached, open := newGate(r.fixture)
				r.start(func(c *flow.Context, _ int) (int, error) {
					return 0, workflow(c,
						func(c *flow.Context) error { return stepThatCalls(c, "slow", pass) },
						func(c *flow.Context) error {
							return stepThatCalls(c, "first", func() { awaitClosed(r.fixture, reached) })
						})
				})
				*internalsOf(r.e).TimeSlice, *internalsOf(r.e).MaxWatchInterval = 24*time.Hour, time.Hour // no periodic save
				r.send("a", 5)
				drained := r.drainAside(r.e)

				r.requireReply("a", 5)
				open()
				r.awaitClosed(drained)
				r.requireStatus(r.e, "r", "DONE")
			})
		})
	}
}

func TestReplyWaitsForAStateThatIsSetAfterAQuickStep(t *testing.T) {
	withAskedRun(t, func(t *testing.T, r *askedRun) {
		r.start(func(c *flow.Context, sum int) (int, error) {
			c.SetState(sum)
			_ = answerAdd(c, &sum)
			work := func(context.Context) error { time.Sleep(50 * time.Millisecond); return nil }
			_ = flow.Do(c, "work", work, flow.StepOptions{Interruptible: true}) // such a step also starts the syncer
			return addForever(c, sum)
		})
		*internalsOf(r.e).TimeSlice, *internalsOf(r.e).MaxWatchInterval = 24*time.Hour, time.Hour
		r.send("a", 5)
		before := r.describe(r.e, "r").Summary.Version
		r.drain(r.e)

		require.Equal(t, before+1, r.describe(r.e, "r").Summary.Version, "one commit stores the reply and the state")
		r.requireReply("a", 5)
		require.Equal(t, 5, r.state())
	})
}

func TestRequestWaitsWhileItsRunIsQueued(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		r := &askedRun{fixture: f, caller: f.engine(flow.Options{})}
		r.deployOn(f.engine(concurrencyOf(1)), addForever)
		enqueue(f, r.w, "holder", "", 1)
		enqueue(f, r.w, "r", "", 0)
		r.send("a", 5)
		r.drain(r.e)
		require.Equal(t, noState, r.state())

		require.NoError(t, r.e.Cancel(f.ctx(), "holder"))
		r.drain(r.e)
		r.requireReply("a", 5)
	})
}

func TestRejectedRequestIsNotAppliedAfterADeploy(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withAskedRun(t, func(t *testing.T, r *askedRun) {
		r.start(func(c *flow.Context, _ int) (int, error) { return 0, flow.Answer(c, "add", 0, strings.ToUpper) })
		done := r.askAside(r.ctx(), "a", 5)
		r.drain(r.e)
		requireInvalidField(t, <-done, "payload")

		r.deploy(addForever)
		r.send("b", 1)
		r.drain(r.e)

		require.Equal(t, 1, r.state())
		requireInvalidField(t, r.askAgain("a", nil), "payload")
		require.True(t, r.describe(r.e, "r").RejectedSignals[0].Dropped)
	})
}

func TestReplyThatCannotBeStoredIsReportedAndTheRunContinues(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withAskedRun(t, func(t *testing.T, r *askedRun) {
		replies := []any{math.NaN(), strings.Repeat("x", 64<<10-1), strings.Repeat("x", 64<<10-2), nil}
		r.start(func(c *flow.Context, _ int) (int, error) {
			for range replies {
				_ = flow.Answer(c, "add", 0, func(i int) any { return replies[i] })
			}
			return 0, nil
		})
		for i := range replies {
			r.send(fmt.Sprint(i), i)
		}
		r.drain(r.e)

		require.ErrorIs(t, r.askAgain("0", nil), flow.ErrNoReply)
		require.ErrorContains(t, r.askAgain("1", nil), "the limit is 65536")
		require.NoError(t, r.askAgain("2", new(string)))
		require.NoError(t, r.askAgain("3", new(any)))
		r.requireStatus(r.e, "r", "DONE")
	})
}

func TestResumeAnswersARequestThatAFailedRunLeftUnread(t *testing.T) {
	withAskedRun(t, func(t *testing.T, r *askedRun) {
		failure := mongostore.Permanent(errOrderRejected)
		r.start(func(c *flow.Context, _ int) (int, error) {
			if err := flow.Do(c, "check", func(context.Context) error { return failure }); err != nil {
				return 0, err
			}
			return addForever(c, 0)
		})
		done := r.askAside(r.ctx(), "a", 5)
		r.drain(r.e)
		require.ErrorIs(t, <-done, flow.ErrFinished)

		failure = nil
		require.NoError(t, r.e.Resume(r.ctx(), "r"))
		r.drain(r.e)
		r.requireReply("a", 5)
	})
}

func TestRunThatStartsOverAnswersOnlyTheRequestsThatItInherits(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withAskedRun(t, func(t *testing.T, r *askedRun) {
		r.start(func(c *flow.Context, _ int) (int, error) {
			if c.ChildID("first") == "r/first" {
				return 0, nil
			}
			return addForever(c, 0)
		})
		r.send("before", 5)
		_, err := r.w.SignalWithStart(r.ctx(), "r", 0, "add", 10, "signal")
		require.NoError(t, err)
		r.send("after", 1)
		r.drain(r.e)

		require.ErrorIs(t, r.askAgain("before", nil), flow.ErrFinished)
		require.ErrorIs(t, r.askAgain("signal", nil), flow.ErrNoReply)
		r.requireReply("after", 11)
	})
}

func TestRequestThatWaitForSignalHasTaken(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	for name, end := range map[string]error{"return": nil, "ContinueAsNew": flow.ContinueAsNew(0), "deploy": nil} {
		t.Run(name, func(t *testing.T) {
			withAskedRun(t, func(t *testing.T, r *askedRun) {
				r.start(func(c *flow.Context, _ int) (int, error) {
					_ = inOrder(waitFor("add"), waitFor("go"))(c)
					return 0, end
				})
				done, want := r.askAside(r.ctx(), "a", 5), flow.ErrNoReply
				if r.drain(r.e); name == "deploy" {
					r.deploy(addForever)
					want = nil
				}
				r.signalAndDrain("go")
				require.ErrorIs(t, <-done, want)
			})
		})
	}
}

func TestAskEndsIfItsRunIsDeletedAndStartedAgain(t *testing.T) {
	withAskedRun(t, func(t *testing.T, r *askedRun) {
		pass, reached, open := newGate(r.fixture)
		var reads atomic.Int64
		caller := r.engineOn(clientWithCommandHook(r.fixture, "find flow_executions", func() {
			if reads.Add(1) > 1 {
				pass()
			}
		}), mongostore.Config{Clock: r.clock}, flow.Options{})
		r.start(addForever)
		done := make(chan error, 1)
		go func() { done <- caller.Ask(r.ctx(), "r", "add", 1, "a", nil) }()
		r.awaitClosed(reached)

		require.NoError(t, r.e.Terminate(r.ctx(), "r", ""))
		require.NoError(t, r.e.Delete(r.ctx(), "r"))
		r.clock.Advance(time.Second)
		r.start(addForever)
		open()

		require.ErrorIs(t, <-done, flow.ErrNoReply)
	})
}

func TestFormerLeaseHolderCannotReplaceAReplyOrTheState(t *testing.T) {
	withAskedRun(t, func(t *testing.T, r *askedRun) {
		pass, reached, open := newGate(r.fixture)
		r.start(func(c *flow.Context, _ int) (int, error) {
			return 0, flow.Answer(c, "add", 0, func(int) int { pass(); c.SetState(99); return 99 })
		})
		r.send("a", 5)
		drained := r.drainAside(r.e)
		r.awaitClosed(reached)
		r.deploy(addForever)
		interrupt(r.fixture, r.e, "r")
		r.drain(r.e)
		open()
		r.awaitClosed(drained)

		r.requireReply("a", 5)
		require.Equal(t, 5, r.state())
	})
}

func TestOneDeadlineOverSeveralAnswersLosesNoRequestInAnOutage(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withAskedRun(t, func(t *testing.T, r *askedRun) {
		r.start(func(c *flow.Context, count int) (_ int, err error) {
			for deadline := flow.Now(c, "opened").Add(time.Hour); err == nil; {
				err = flow.Answer(c, "add", deadline.Sub(flow.Now(c, fmt.Sprint(count))), func(int) int { count++; return count })
			}
			return count, nil
		})
		r.drain(r.e)
		r.send("a", 1)
		r.send("b", 1)
		r.clock.Advance(2 * time.Hour)
		r.drain(r.e)

		require.Equal(t, 2, result(r.fixture, r.w.Handle("r")))
	})
}

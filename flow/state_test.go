package flow_test

import (
	"context"
	"errors"
	"fmt"
	"math"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/storage/runformat"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/internal/testenv/storetest"
	"github.com/execstore/mongostore/mongostoretest"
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

// askedRun is the run "r", and an engine that has no workflows and only asks.
type askedRun struct {
	*fixture
	caller, e *flow.Engine
	w         *flow.Workflow[int, int]
}

type intFunc = func(*flow.Context, int) (int, error)

func withAskedRun(t *testing.T, test func(t *testing.T, r *askedRun)) {
	t.Helper()
	onAnyServer(t, func(t *testing.T, f *fixture) { test(t, &askedRun{fixture: f, caller: f.engine(flow.Options{})}) })
}

func (r *askedRun) deployOn(e *flow.Engine, fn intFunc) { r.e, r.w = e, flow.Register(e, "w", fn) }

func (r *askedRun) deploy(fn intFunc) { r.deployOn(r.engineThatStalls(), fn) }

func (r *askedRun) start(fn intFunc, opts ...flow.StartOptions) {
	r.deploy(fn)
	_, err := r.w.Start(r.ctx(), "r", 0, opts...)
	require.NoError(r.t, err)
}

// answerAdd answers one request "add" with the new sum.
func answerAdd(c *flow.Context, sum *int) error {
	return flow.Answer(c, "add", 0, func(n int) int { *sum += n; return *sum })
}

// addForever sets its state after each Answer, instead of inside, which must make no difference.
func addForever(c *flow.Context, sum int) (int, error) {
	for {
		c.SetState(sum)
		if err := answerAdd(c, &sum); err != nil {
			return 0, err
		}
	}
}

func returnAtOnce(*flow.Context, int) (int, error) { return 0, nil }

func stepThatCalls(c *flow.Context, name string, fn func()) error {
	return flow.Do(c, name, func(context.Context) error { fn(); return nil })
}

// askAside returns once the request is stored. The channel gets the error of Ask.
func (r *askedRun) askAside(ctx context.Context, key string, payload any) <-chan error {
	done := make(chan error, 1)
	go func() { done <- r.caller.Ask(ctx, "r", "add", payload, key, nil) }()
	pollUntil(r.fixture, "the request is stored", func() bool {
		isStored, err := r.caller.Store().IsProcessed(ctx, "r", runformat.SignalEventID("add", key))
		return isStored && err == nil
	})
	return done
}

// send stores a request whose caller then stops waiting.
func (r *askedRun) send(key string, payload any) {
	require.NoError(r.t, askUntilStored(r.ctx(), r.caller, key, payload))
}

func (r *askedRun) askAgain(key string, reply any) error {
	return r.caller.Ask(r.ctx(), "r", "add", 1000, key, reply)
}

func (r *askedRun) requireReply(key string, want int) {
	r.t.Helper()
	var got int
	require.NoError(r.t, r.askAgain(key, &got))
	require.Equal(r.t, want, got)
}

const noState = -1

func (r *askedRun) state() int {
	state := noState
	_, err := r.caller.State(r.ctx(), "r", &state)
	require.NoError(r.t, err)
	return state
}

func (r *askedRun) signalAndDrain(name string) {
	require.NoError(r.t, r.caller.Signal(r.ctx(), "r", name, 1, ""))
	r.drain(r.e)
}

func TestRepeatedKeyGetsTheFirstReply(t *testing.T) {
	mongotest.SkipIfShort(t, "a variant")
	withAskedRun(t, func(t *testing.T, r *askedRun) {
		r.start(addForever)
		r.send("a", 5)
		r.drain(r.e)
		r.requireReply("a", 5)

		r.deploy(func(c *flow.Context, sum int) (int, error) {
			if sum == 0 { // the stored request
				_ = answerAdd(c, &sum)
			}
			sum += 100
			if answerAdd(c, &sum) == nil && sum < 200 {
				return 0, flow.ContinueAsNew(sum)
			}
			return sum, nil
		})
		r.send("b", 1)
		r.send("c", 0)
		r.drain(r.e)
		require.Equal(t, 206, result(r.fixture, r.w.Handle("r")))
		r.requireReply("a", 5)
		require.ErrorIs(t, r.askAgain("new", nil), flow.ErrFinished)

		r.start(addForever, flow.StartOptions{Rerun: true})
		r.requireReply("c", 206)
		r.drain(r.e)
		require.Zero(t, r.state())
		require.ErrorIs(t, r.askAgain("a", new(string)), mongostore.ErrDamaged)
	})
}

func TestKeyOfARequestWithAnotherNameIsNoRepetition(t *testing.T) {
	mongotest.SkipIfShort(t, "a variant")
	withAskedRun(t, func(t *testing.T, r *askedRun) {
		r.start(func(c *flow.Context, sum int) (int, error) {
			return 0, errors.Join(answerAdd(c, &sum), flow.Answer(c, "negate", 0, func(n int) int { return -n }), waitFor("end")(c))
		})
		r.send("a", 5)
		r.run(r.e)
		r.requireReply("a", 5)

		var reply int
		require.NoError(t, r.caller.Ask(r.ctx(), "r", "negate", 1, "a", &reply))

		require.Equal(t, -1, reply)
		r.requireReply("a", 5)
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
					r.deploy(func(c *flow.Context, sum int) (int, error) {
						return 0, errors.Join(answerAdd(c, &sum), waitFor("go")(c))
					})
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

func TestRequestsSurviveACrashAtEachWrite(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	t.Parallel()
	mongostoretest.CrashAfterEachWrite(t, func(t testing.TB, client *mongo.Client, db string, clock *mongostoretest.Clock) mongostoretest.App {
		e := storetest.NewEngine(t, storetest.New(t, client, mongostore.Config{Database: db, Clock: clock}), flow.Options{})
		w := flow.Register(e, "w", func(c *flow.Context, sum int) (int, error) {
			err := flow.Answer(c, "add", 0, func(n int) int {
				sum, _ = flow.Step(c, "add", func(context.Context) (int, error) { return sum + n, nil })
				c.SetState(sum)
				return sum
			})
			return 0, errors.Join(err, flow.ContinueAsNew(sum))
		})
		start := func(ctx context.Context) error { _, err := w.Start(ctx, "r", 0); return err }
		send := func(key string) func(context.Context) error {
			return func(ctx context.Context) error { return askUntilStored(ctx, e, key, 5) }
		}
		return mongostoretest.App{
			Relays: []mongostoretest.Relay{e}, Steps: []func(context.Context) error{start, send("a"), send("a"), send("b")},
			Outcome: func(ctx context.Context) (any, error) {
				var got [3]int
				_, err := e.State(ctx, "r", &got[0])
				if err = errors.Join(err, e.Ask(ctx, "r", "add", 1, "a", &got[1]), e.Ask(ctx, "r", "add", 1, "b", &got[2])); err == nil {
					assert.Equal(t, [3]int{10, 5, 10}, got)
				}
				return got, err
			},
		}
	})
}

// askUntilStored sends a request, and stops waiting for its reply once the run has it.
func askUntilStored(ctx context.Context, e *flow.Engine, key string, payload any) error {
	var asking sync.WaitGroup
	defer asking.Wait()
	askCtx, cancel := context.WithCancel(ctx)
	defer cancel()
	asking.Go(func() { _ = e.Ask(askCtx, "r", "add", payload, key, nil) })
	for ; ; time.Sleep(2 * time.Millisecond) {
		if isStored, err := e.Store().IsProcessed(ctx, "r", runformat.SignalEventID("add", key)); isStored || err != nil {
			return err
		}
	}
}

func TestRunKeeps100RepliesAndThoseOfTheLastMinute(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withAskedRun(t, func(t *testing.T, r *askedRun) {
		r.start(addForever)
		for i := 1; i <= 102; i++ {
			r.send(fmt.Sprint(i), 1)
		}
		r.drain(r.e)
		r.clock.Advance(time.Minute)
		r.signalAndDrain("add")
		r.requireReply("1", 1)

		r.clock.Advance(time.Second)
		r.signalAndDrain("add")

		require.ErrorIs(t, r.askAgain("2", nil), flow.ErrNoReply)
		r.requireReply("3", 3)
		r.drain(r.e)
		require.Equal(t, 104, r.state())
	})
}

// replyAtLength answers each request with 64,000 bytes that double in the snapshot.
func replyAtLength(c *flow.Context, _ int) (_ int, err error) {
	for err == nil {
		err = flow.Answer(c, "add", 0, func(int) string { return strings.Repeat(`"`, 32_000) })
	}
	return 0, err
}

func TestRunKeepsOneMiBOfReplies(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withAskedRun(t, func(t *testing.T, r *askedRun) {
		r.start(replyAtLength)
		for i := range 17 {
			r.send(fmt.Sprint(i), 1)
		}
		r.drain(r.e)

		require.ErrorIs(t, r.askAgain("0", nil), flow.ErrNoReply)
		require.NoError(t, r.askAgain("1", nil))
	})
}

// The members in this test pin the stored form of requests. The run no longer remembers their keys in any other way.
func TestStoredRequestsDeduplicateAndAreLimited(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withAskedRun(t, func(t *testing.T, r *askedRun) {
		r.start(addForever)
		const at = "2024-01-01T00:00:00Z"
		requests := []map[string]any{
			{"key": "a", "name": "add", "signal": 1, "answered_at": at, "reply": map[string]any{"json": "5"}},
			{"key": "b", "name": "add", "signal": 2, "answered_at": at, "failure": "rejected", "error": "bad"},
			{"key": "c", "name": "add", "signal": 3, "answered_at": at, "failure": "unread"},
			{"key": "d", "name": "add", "signal": 4, "answered_at": at, "failure": "bad_reply"},
		}
		for i := range 1000 {
			requests = append(requests, map[string]any{"key": fmt.Sprint(i), "name": "add", "signal": i + 5})
		}
		patchSnapshot(r.fixture, r.e, "r", func(run map[string]any) { run["requests"], run["published"] = requests, map[string]any{"json": "7"} })

		require.Equal(t, 7, r.state())
		r.requireReply("a", 5)
		for key, want := range map[string]error{
			"b": mongostore.ErrInvalid, "c": flow.ErrFinished, "d": flow.ErrNoReply, "new": flow.ErrTooManySignals,
		} {
			require.ErrorIs(t, r.askAgain(key, nil), want)
		}
	})
}

func TestCodecCoversStateAndReplies(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withAskedRun(t, func(t *testing.T, r *askedRun) {
		r.caller = engineWithCodec(r.fixture, newSealingCodec(t, 1))
		r.deployOn(r.caller, func(c *flow.Context, _ int) (int, error) {
			flow.Now(c, "begun")
			return 0, flow.Answer(c, "add", 0, func(in string) string { c.SetState(in + " state"); return in + " reply" })
		})
		start(r.fixture, r.w, "r", 0)
		r.send("a", "secret")
		r.drain(r.e)

		var state, reply string
		_, err := r.caller.State(r.ctx(), "r", &state)
		require.NoError(t, errors.Join(err, r.askAgain("a", &reply)))
		require.Equal(t, "secret state, secret reply", state+", "+reply)
		require.NotContains(t, rawDatabaseContents(r.fixture), "secret")
	})
}

func TestRequestAfter10000Checkpoints(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withAskedRun(t, func(t *testing.T, r *askedRun) {
		r.start(addForever)
		generation, err := bson.ObjectIDFromHex(fmt.Sprint(snapshotFields(r.fixture, r.e, "r")["generation"]))
		require.NoError(t, err)
		var checkpoints []bson.M
		for i := 1; i <= 10_000; i++ {
			id := bson.D{{Key: "gen", Value: generation}, {Key: "run", Value: "r"}, {Key: "name", Value: fmt.Sprint("signal add#", i)}}
			checkpoints = append(checkpoints, bson.M{"_id": id, "kind": "signal", "data": "1", "signal": i, "seq": i})
		}
		_, err = r.client.Database(r.db).Collection("flow_checkpoints").InsertMany(r.ctx(), checkpoints)
		require.NoError(t, err)
		patchSnapshot(r.fixture, r.e, "r", func(run map[string]any) { run["last_signal"] = 10_000 })

		r.send("a", 5)
		r.drain(r.e)

		r.requireReply("a", 10_005)
		require.Equal(t, 10_005, r.state())
	})
}

// The primary changes after the request is stored, and its commit point is from before the run's start.
func TestAskIgnoresANewPrimaryThatDoesNotShowTheRunYet(t *testing.T) {
	withTransactions(t, func(t *testing.T, f *fixture) {
		frontEnd, proxy, stale := f.engineBeforeFailover()
		worker := f.engine(flow.Options{})
		start(f, flow.Register(worker, "doubler", func(c *flow.Context, _ int) (int, error) {
			return 0, flow.Answer(c, "double", time.Hour, func(n int) int { return 2 * n })
		}), "run", 0)
		var hasSent atomic.Bool
		proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
			if m.Command == "update" {
				hasSent.Store(true)
			}
			if m.Command == "find" && hasSent.Swap(false) {
				_, err := worker.Drain(t.Context())
				f.expectNoError(err)
				stale.FailOver()
			}
			return stale.Serve(m)
		})

		var reply int
		require.NoError(t, frontEnd.Ask(f.ctx(), "run", "double", 21, "key", &reply))
		require.Equal(t, 42, reply)
	})
}

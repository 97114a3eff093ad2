package flow_test

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/event"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// The tests in this file cover the passes that a running engine performs without a stored nudge and without the limit's lease.

// directEngine is an engine that does not poll, so its passes are those that its own changes ask for.
type directEngine struct {
	*flow.Engine
	f         *fixture
	rec       mongotest.Commands
	hook      atomic.Pointer[func(command bson.Raw)]
	pollID    atomic.Int64
	hasPolled atomic.Bool
}

func newDirectEngine(f *fixture, cfg mongostore.Config, opts flow.Options) *directEngine {
	e := &directEngine{f: f}
	record := e.rec.Monitor().Started
	monitor := &event.CommandMonitor{
		Started: func(ctx context.Context, started *event.CommandStartedEvent) {
			record(ctx, started)
			if limitCommandForm(started.Command) == "any waiter of l" {
				e.pollID.Store(started.RequestID)
			}
			hook := e.hook.Load()
			if hook != nil {
				(*hook)(started.Command)
			}
		},
		Succeeded: func(_ context.Context, succeeded *event.CommandSucceededEvent) {
			if succeeded.RequestID == e.pollID.Load() {
				e.hasPolled.Store(true)
			}
		},
	}
	opts.PollEvery = time.Hour
	e.Engine = f.engineOn(f.server.Client(f.t, options.Client().SetMonitor(monitor)), cfg, opts)
	return e
}

// runPastFirstPoll stores the quotas and runs the engine. It returns once the only poll has found no waiting ticket.
func (e *directEngine) runPastFirstPoll() (stop func()) {
	e.f.drain(e.Engine)
	e.hasPolled.Store(false)
	stop = e.f.run(e.Engine)
	pollUntil(e.f, "the engine has polled the limit", e.hasPolled.Load)
	return stop
}

// stallBefore makes the engine's next command to target that contains text wait until resume is called.
func (e *directEngine) stallBefore(target, text string) (isStalled <-chan struct{}, resume func()) {
	hang, isStalled, resume := newGate(e.f)
	e.f.t.Cleanup(resume)
	e.hook.Store(new(func(command bson.Raw) {
		if commandTarget(command) == target && bytes.Contains(command, []byte(text)) {
			hang()
		}
	}))
	return isStalled, resume
}

func TestLoneLimitedStepNeedsThreeWrites(t *testing.T) {
	withLimits(t, func(t *testing.T, f *fixture) {
		e := newDirectEngine(f, mongostore.Config{Clock: f.clock}, concurrencyOf(1))
		sent := make(chan []mongotest.Command, 1)
		w := registerProcedure(e.Engine, "w", func(c *flow.Context) error {
			return flow.Do(c, "limited", func(context.Context) error { sent <- e.rec.Commands(); return nil }, inLimit(""))
		})
		e.runPastFirstPoll()

		// On a slow machine, the ticket is committed before the run suspends, which adds writes to the run. So try until that does not happen.
		want := []string{"update flow_executions", "update " + limitsCollection, "update flow_executions"} // ticket, slot and admission
		runs := 0
		pollUntil(f, "a step has needed only three writes", func() bool {
			pollUntil(f, "the slot is free", func() bool { return statsOf(f, e.Engine).Holders == 0 })
			runs++
			e.rec.Reset()
			result(f, start(f, w, fmt.Sprint(runs), 0))
			var writes []string
			for _, command := range mongotest.Receive(t, sent) {
				require.NotEqual(t, "nudge", limitCommandForm(command.Body))
				target := commandTarget(command.Body)
				if (command.Name == "update" || command.Name == "findAndModify") && strings.HasSuffix(target, "executions") {
					writes = append(writes, target)
				}
			}
			return slices.Equal(want, writes)
		})
	})
}

func TestDirectPassesOfTwoEnginesDoNotShareTheLastSlot(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	for name, quota := range map[string]flow.Quota{"Concurrency": {Concurrency: 1}, "Rate": dailyRate(1)} {
		t.Run(name, func(t *testing.T) {
			withLimits(t, func(t *testing.T, f *fixture) {
				var begun stepJournal
				opts := limitOf(flow.Limit{Total: quota})
				slow := newDirectEngine(f, mongostore.Config{Clock: f.clock}, opts)
				fast := newDirectEngine(f, mongostore.Config{Clock: f.clock}, opts)
				onSlow := registerSlotHolder(slow.Engine, &begun)
				onFast := registerSlotHolder(fast.Engine, &begun)
				f.drain(fast.Engine)
				stopSlow := slow.runPastFirstPoll()
				stopFast := fast.runPastFirstPoll()
				isStalled, resume := slow.stallBefore("update "+limitsCollection, `"holders"`)
				enqueue(f, onSlow, "low", "", 0)
				f.awaitClosed(isStalled) // it has chosen "low", and is about to commit that

				enqueue(f, onFast, "high", "", 1)
				pollUntil(f, "a run has begun", func() bool { return len(begun.all()) > 0 }) // no lease has to expire first
				slow.rec.Reset()
				resume()
				isNudge := func(c mongotest.Command) bool { return limitCommandForm(c.Body) == "nudge" }
				pollUntil(f, "the conflict has led to a stored nudge", func() bool { return slices.ContainsFunc(slow.rec.Commands(), isNudge) })
				stopSlow()
				stopFast()
				f.clock.RunFor(t, time.Minute, fast.Engine)

				require.Len(t, begun.all(), 1)
				require.Equal(t, 1, statsOf(f, fast.Engine).Waiting)
			})
		})
	}
}

func TestDirectPassesOfCompetingEnginesKeepTheQuotaAndLoseNoNudge(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	for _, isSplit := range []bool{false, true} {
		t.Run(fmt.Sprint("Split=", isSplit), func(t *testing.T) {
			withLimits(t, func(t *testing.T, f *fixture) { testCompetingEngines(f, isSplit) })
		})
	}
}

func testCompetingEngines(f *fixture, isSplit bool) {
	const concurrency, callers, each = 3, 8, 25
	var inSteps overlap
	meet, _ := newRendezvous(f, concurrency) // the first steps prove that all slots are used
	var workflows []*flow.Workflow[int, int]
	for range 4 {
		e := newDirectEngine(f, mongostore.Config{}, concurrencyOf(concurrency))
		if isSplit {
			splitAtAnySize(f, e.Engine)
		}
		workflows = append(workflows, registerProcedure(e.Engine, "w", func(c *flow.Context) error {
			return flow.Do(c, "work", func(context.Context) error {
				defer inSteps.enter()()
				meet()
				time.Sleep(2 * time.Millisecond) // only makes an overlap likelier
				return nil
			}, inLimit(""))
		}))
		e.runPastFirstPoll()
	}

	mongotest.Concurrently(callers, func(caller int) {
		for i := range each {
			run, err := workflows[caller%len(workflows)].Start(f.ctx(), fmt.Sprint(caller, "-", i), 0)
			if err == nil {
				_, err = run.Result(f.ctx())
			}
			f.expectNoError(err)
		}
	})

	require.Equal(f.t, concurrency, inSteps.highest())
}

func TestTimerOfADirectPassAdmitsTheNextTicketOfARate(t *testing.T) {
	mongotest.SkipIfShort(t, "waits for real time")
	withLimits(t, func(t *testing.T, f *fixture) {
		e := newDirectEngine(f, mongostore.Config{}, limitOf(flow.Limit{Total: flow.Quota{Rate: 1, Per: 300 * time.Millisecond}}))
		var mu sync.Mutex
		var starts []time.Time
		w := registerProcedure(e.Engine, "w", func(c *flow.Context) error {
			return flow.Do(c, "work", func(context.Context) error {
				mu.Lock()
				defer mu.Unlock()
				starts = append(starts, time.Now())
				return nil
			}, inLimit(""))
		})
		e.runPastFirstPoll()

		for _, id := range []string{"a", "b", "c"} {
			result(f, start(f, w, id, 0))
		}

		mu.Lock()
		defer mu.Unlock()
		for i := 1; i < len(starts); i++ {
			require.GreaterOrEqual(t, starts[i].Sub(starts[i-1]), 300*time.Millisecond)
		}
	})
}

func TestPollOfAnotherEngineCompletesADirectPassThatCrashed(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	for name, before := range map[string][2]string{
		"BeforeItsCommit": {"update " + limitsCollection, `"holders"`}, "AfterItsCommit": {"update flow_executions", `"admitted"`},
	} {
		t.Run(name, func(t *testing.T) {
			withLimits(t, func(t *testing.T, f *fixture) {
				var begun stepJournal
				crashed := newDirectEngine(f, mongostore.Config{Clock: f.clock}, concurrencyOf(1))
				w := registerSlotHolder(crashed.Engine, &begun)
				crashed.runPastFirstPoll()
				isStalled, _ := crashed.stallBefore(before[0], before[1])
				enqueue(f, w, "a", "", 0)
				f.awaitClosed(isStalled)

				e := f.engine(concurrencyOf(1))
				registerSlotHolder(e, &begun)
				f.run(e)

				pollUntil(f, "the run has begun", func() bool { return len(begun.all()) > 0 }) // the clock stands still, so no lease expires
				require.Equal(t, 1, statsOf(f, e).Holders)
			})
		})
	}
}

func TestShutdownDuringADirectPassLeavesAStoredNudge(t *testing.T) {
	mongotest.SkipIfShort(t, "waits for real time")
	withLimits(t, func(t *testing.T, f *fixture) {
		opts := concurrencyOf(1)
		opts.PollEvery = time.Hour
		e, proxy := engineBehindProxy(f, opts)
		w := registerShortJob(e)
		f.drain(e)
		stop := f.run(e)
		result(f, enqueue(f, w, "first", "", 0))
		hang, isHanging, wake := newGate(f)
		defer wake()
		proxy.OnReply(func(m *mongotest.Message) mongotest.Action {
			if strings.HasPrefix(limitCommandForm(m.Request), "oldest:") && bytes.Contains(m.Reply, []byte("second")) {
				hang()
			}
			return mongotest.Pass
		})
		enqueue(f, w, "second", "", 0)
		f.awaitClosed(isHanging)

		stop() // it does not wait for the reply
		require.NoError(t, e.Store().Close(f.ctx()))

		require.True(t, isLimitNudged(f))
	})
}

// The clock stands still, so no sweep is due. Only the release that the engine has noted can free the slot.
func TestDirectPassThatFindsASplitLimitKeepsTheRelease(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		var begun stepJournal
		e := newDirectEngine(f, mongostore.Config{Clock: f.clock}, concurrencyOf(1))
		w := registerSlotHolder(splitAtAnySize(f, e.Engine), &begun)
		enqueueInOrder(f, w, "a", "b")
		f.drain(e.Engine)
		f.drain(e.Engine)
		require.Equal(t, 1, countLimitDocuments(f, bson.M{"_id.holder_of": "l"}))
		e.rec.Reset()
		f.run(e.Engine)
		pollUntil(f, "the first poll has had its pass", func() bool {
			return len(commandsTo(&e.rec, "aggregate "+limitsCollection)) > 0 && !isLimitNudged(f)
		})

		require.NoError(t, e.Signal(f.ctx(), "a", "end", nil, ""))

		pollUntil(f, "the next run has begun", func() bool { return len(begun.all()) == 2 })
	})
}

func TestPassesDoNotEndOnAnOutdatedCopyOfTheLimit(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		var begun stepJournal
		opts := concurrencyOf(1)
		opts.PollEvery = time.Hour
		e, proxy := engineBehindProxy(f, opts)
		w := registerSlotHolder(e, &begun)
		f.drain(e)
		hang, isHanging, wake := newGate(f)
		defer wake()
		proxy.OnReply(func(m *mongotest.Message) mongotest.Action {
			if commandTarget(m.Request) == "update "+limitsCollection && bytes.Contains(m.Request, []byte(`"holders"`)) {
				hang()
			}
			return mongotest.Pass
		})
		f.run(e)
		enqueue(f, w, "a", "", 0)
		f.awaitClosed(isHanging)

		outsider, _ := engineWithoutNudges(f, opts)
		setConcurrency(f, outsider, 2)
		enqueue(f, w, "b", "", 0)
		wake()

		pollUntil(f, "both runs have begun", func() bool { return len(begun.all()) == 2 })
	})
}

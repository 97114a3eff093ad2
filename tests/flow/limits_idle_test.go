package flow_test

import (
	"bytes"
	"context"
	"errors"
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
	"github.com/execstore/mongostore/mongostoretest"
)

// This file tests runs that wait for an operator: paused, dead-lettered and failed ones.

// runIdler makes a run that has a pending event idle, and lets it continue.
type runIdler struct {
	stop, resume func(f *fixture, e *flow.Engine, id string)
}

var pausingIdler = runIdler{
	stop: func(f *fixture, e *flow.Engine, id string) {
		_, err := e.Store().Pause(f.ctx(), id)
		require.NoError(f.t, err)
	},
	resume: func(f *fixture, e *flow.Engine, id string) {
		_, err := e.Store().Resume(f.ctx(), id)
		require.NoError(f.t, err)
	},
}

var buryingIdler = runIdler{
	stop: func(f *fixture, e *flow.Engine, id string) {
		stored, err := e.Store().Inspect(f.ctx(), id)
		require.NoError(f.t, err)
		require.Len(f.t, stored.Outbox, 1)
		require.NoError(f.t, e.Store().Bury(f.ctx(), stored.Outbox[0], errors.New("poison")))
	},
	resume: func(f *fixture, e *flow.Engine, id string) { require.NoError(f.t, e.Resume(f.ctx(), id)) },
}

func withEachRunIdler(t *testing.T, test func(t *testing.T, f *fixture, idler runIdler)) {
	t.Helper()
	for name, idler := range map[string]runIdler{"Paused": pausingIdler, "DeadLettered": buryingIdler} {
		t.Run(name, func(t *testing.T) {
			withLimits(t, func(t *testing.T, f *fixture) { test(t, f, idler) })
		})
	}
}

// registerTwoLimitedSteps registers a workflow with the steps "first" and "second". during is called in the run "a".
func registerTwoLimitedSteps(e *flow.Engine, steps *stepJournal, during ...func()) *flow.Workflow[int, int] {
	return registerProcedure(e, "job", func(c *flow.Context) error {
		var hooks []func()
		if c.RunID() == "a" {
			hooks = during
		}
		if err := steps.doLimited(c, "first", hooks...); err != nil {
			return err
		}
		return steps.doLimited(c, "second")
	})
}

// freezeInStepSlot starts the run "a" of registerTwoLimitedSteps unless it exists, and lets a new process freeze in its
// first step. The lease has then expired by f.clock. isFrozen is false if the run was not due.
func freezeInStepSlot(f *fixture, steps *stepJournal) (p *freezingProcess, isFrozen bool) {
	opts := concurrencyOf(1)
	opts.Workers, opts.LeaseFor = 1, freezingLease
	p = newFreezingProcess(f)
	p.Engine = f.engineOn(f.client, mongostore.Config{Clock: mongostoretest.NewClock(f.clock.Now())}, opts)
	start(f, registerTwoLimitedSteps(p.Engine, steps, p.freeze), "a", 0)
	return p, p.drainUntilFrozen(1)
}

func TestLimitNeverChoosesAPausedQueuedRun(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		var begun stepJournal
		e := f.engine(concurrencyOf(1))
		enqueueInOrder(f, registerGatedHolder(e, &begun), "a", "b", "c")
		pausingIdler.stop(f, e, "a")
		f.drain(e)
		require.Equal(t, []string{"b"}, begun.all())
		require.Equal(t, 1, statsOf(f, e).Waiting)

		pausingIdler.resume(f, e, "a")
		finishGatedHolder(f, e, "b")
		require.Equal(t, []string{"b", "a"}, begun.all(), "the run has kept its place")
	})
}

func TestLimitNeverChoosesTheStepOfAnIdleRun(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withEachRunIdler(t, func(t *testing.T, f *fixture, idler runIdler) {
		var steps stepJournal
		e := f.engine(concurrencyOf(1))
		setConcurrency(f, e, -1)
		w := registerProcedure(e, "job", inParallel(func(c *flow.Context) error { return steps.doLimited(c, "work") }, waitFor("go")))
		start(f, w, "a", 0)
		f.drain(e)
		require.NoError(t, e.Signal(f.ctx(), "a", "go", nil, ""))
		idler.stop(f, e, "a")
		before := f.describe(e, "a").Summary.Version

		setConcurrency(f, e, 1)
		start(f, w, "b", 0)
		f.drain(e)
		require.Equal(t, []string{"b work"}, steps.all())
		require.Equal(t, before, f.describe(e, "a").Summary.Version, "the run was admitted")

		idler.resume(f, e, "a")
		f.drain(e)
		f.requireStatus(e, "a", "DONE")
	})
}

func TestLimitLeavesAnIdleRunItsOwnSlot(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withEachRunIdler(t, func(t *testing.T, f *fixture, idler runIdler) {
		var begun stepJournal
		e := f.engine(concurrencyOf(1))
		enqueueInOrder(f, registerGatedHolder(e, &begun), "a", "b")
		f.drain(e)
		require.NoError(t, e.Signal(f.ctx(), "a", "go", nil, ""))
		idler.stop(f, e, "a")
		f.drain(e)
		requireWaitsFor(f, e, "b", "limit l")

		idler.resume(f, e, "a")
		f.drain(e)
		f.requireStatus(e, "a", "DONE")
		require.Equal(t, []string{"a", "b"}, begun.all())
	})
}

func TestLimitTakesTheStepSlotOfAnIdleRunWithoutLettingCancelSkipTheStep(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withEachRunIdler(t, func(t *testing.T, f *fixture, idler runIdler) {
		var steps stepJournal
		_, isFrozen := freezeInStepSlot(f, &steps)
		require.True(t, isFrozen)
		e := f.engine(concurrencyOf(1))
		start(f, registerTwoLimitedSteps(e, &steps), "b", 0)
		idler.stop(f, e, "a")
		f.drain(e)
		require.Equal(t, []string{"a first", "b first", "b second"}, steps.all())

		setConcurrency(f, e, -1)
		require.NoError(t, e.Cancel(f.ctx(), "a"))
		idler.resume(f, e, "a")
		f.drain(e)
		requireWaitsFor(f, e, "a", "limit l")

		setConcurrency(f, e, 1)
		f.drain(e)
		f.requireStatus(e, "a", "CANCELLED")
		require.Equal(t, []string{"a first", "b first", "b second", "a first"}, steps.all())
		require.Zero(t, statsOf(f, e).Holders)
	})
}

func TestLimitIsNotShrunkByARunThatKeepsCrashing(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		for crashes, isFrozen := 0, true; isFrozen; crashes++ {
			require.Less(t, crashes, 20)
			_, isFrozen = freezeInStepSlot(f, new(stepJournal))
		}
		var steps stepJournal
		e := f.engine(concurrencyOf(1))
		start(f, registerTwoLimitedSteps(e, &steps), "b", 0)
		f.drain(e)
		require.NotEmpty(t, f.describe(e, "a").DeadLetter)
		require.Equal(t, []string{"b first", "b second"}, steps.all())

		require.NoError(t, e.Resume(f.ctx(), "a"))
		f.drain(e)
		f.requireStatus(e, "a", "DONE")
	})
}

func TestLimitLeavesAPausedRunTheSlotOfItsRunningStep(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		later := mongostoretest.NewClock(f.clock.Now().Add(time.Minute)) // so that the frozen engine cannot claim b ahead
		e := f.engineOn(f.client, mongostore.Config{Clock: later}, concurrencyOf(1))
		p, _ := freezeInStepSlot(f, &steps) // by the clock of e, its lease is live
		pausingIdler.stop(f, e, "a")
		start(f, registerTwoLimitedSteps(e, &steps), "b", 0)
		f.drain(e)
		requireWaitsFor(f, e, "b", "limit l")

		p.thaw()
		f.drain(e)
		f.requireStatus(e, "b", "DONE")
	})
}

func TestLimitLeavesTheSlotToARunThatIsClaimedDuringThePass(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		freezeInStepSlot(f, &steps)
		stall := mongotest.NewStall()
		monitor := &event.CommandMonitor{Started: func(_ context.Context, e *event.CommandStartedEvent) {
			if commandTarget(e.Command) == "update flow_executions" && bytes.Contains(e.Command, []byte("may_have_begun")) {
				stall.BlockOnce(t)
			}
		}}
		clock := mongostoretest.NewClock(f.clock.Now())
		cfg := mongostore.Config{Clock: clock, OpTimeout: mongotest.Timeout}
		e := f.engineOn(f.server.Client(t, options.Client().SetMonitor(monitor)), cfg, concurrencyOf(1))
		w := registerTwoLimitedSteps(e, &steps)
		pausingIdler.stop(f, e, "a")
		setConcurrency(f, e, 1) // asks for a pass
		drained := f.drainAside(e)
		select {
		case <-stall.Blocked:
		case <-drained:
			require.FailNow(t, "no pass has tried to take the slot")
		}

		pausingIdler.resume(f, e, "a")
		successor, isFrozen := freezeInStepSlot(f, &steps)
		require.True(t, isFrozen)
		tickets := snapshotFields(f, e, "a")["tickets"]
		close(stall.Resume)
		f.awaitClosed(drained)
		clock.Advance(time.Minute) // so that the successor cannot claim b ahead
		start(f, w, "b", 0)
		f.drain(e)
		require.Equal(t, tickets, snapshotFields(f, e, "a")["tickets"])
		requireWaitsFor(f, e, "b", "limit l")

		successor.thaw()
		f.drain(e)
		f.requireStatus(e, "a", "DONE")
		f.requireStatus(e, "b", "DONE")
	})
}

// limitedOutage has workflows whose step "call" fails for good until isOver is set.
type limitedOutage struct {
	stepJournal
	isOver atomic.Bool
}

func (o *limitedOutage) callService(c *flow.Context) error {
	return flow.Do(c, "call", func(context.Context) error {
		if o.add(c.RunID()); !o.isOver.Load() {
			return mongostore.Permanent(errors.New("unavailable"))
		}
		return nil
	})
}

func TestLimitMakesResumedRunsWaitBehindTheBacklog(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		var outage limitedOutage
		e := f.engine(concurrencyOf(1))
		w := registerProcedure(e, "job", inOrder(outage.callService, waitFor("go")))
		enqueueInOrder(f, w, "a", "b")
		f.drain(e)
		outage.isOver.Store(true)
		enqueueInOrder(f, w, "c", "d")
		f.drain(e)

		for _, id := range []string{"b", "a", "b"} { // a second Resume changes nothing
			require.NoError(t, e.Resume(f.ctx(), id))
			f.drain(e)
			requireWaitsFor(f, e, id, "limit l")
		}
		want := []string{"a", "b", "c", "d", "b", "a"}
		for i := 2; i < len(want); i++ {
			require.Equal(t, want[:i+1], outage.all())
			finishGatedHolder(f, e, want[i])
		}
	})
}

func TestLimitKeepsFailedChildrenClosedUntilTheirParentHasItsSlot(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	for name, resumed := range map[string]string{"ResumeParent": "run", "ResumeChild": "run/child/child"} {
		t.Run(name, func(t *testing.T) {
			withLimits(t, func(t *testing.T, f *fixture) {
				var outage limitedOutage
				e := f.engine(concurrencyOf(1))
				leaf := startUnderTicketedAncestor(f, e, e, 2, outage.callService)
				f.drain(e)
				f.requireStatus(e, "run", "FAILED")
				outage.isOver.Store(true)

				setConcurrency(f, e, -1)
				for range 2 {
					require.NoError(t, e.Resume(f.ctx(), resumed))
					f.drain(e)
				}
				requireWaitsFor(f, e, "run", "limit l key of the run", "retry-child 1 run/child")
				f.requireStatus(e, "run/child", "FAILED")
				f.requireStatus(e, leaf, "FAILED")

				setConcurrency(f, e, 1)
				f.drain(e)
				f.requireStatus(e, "run", "DONE")
				require.Equal(t, []string{leaf, leaf}, outage.all())
			})
		})
	}
}

func TestLimitLetsAResumedRunCompensateIfItIsCancelledInTheQueue(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		var outage limitedOutage
		e := f.engine(concurrencyOf(1))
		enqueueInOrder(f, registerProcedure(e, "job", func(c *flow.Context) error {
			err := inOrder(outage.step("reserve"), outage.callService)(c)
			if errors.Is(err, flow.ErrCancelled) {
				return errors.Join(err, outage.do(c, "release"))
			}
			return err
		}), "a")
		f.drain(e)
		setConcurrency(f, e, -1)
		require.NoError(t, e.Resume(f.ctx(), "a"))

		require.NoError(t, e.Cancel(f.ctx(), "a"))
		f.drain(e)
		requireWaitsFor(f, e, "a", "limit l")

		setConcurrency(f, e, 1)
		f.drain(e)
		f.requireStatus(e, "a", "CANCELLED")
		require.Equal(t, []string{"reserve", "a", "release"}, outage.all())
	})
}

// A release without limits makes a queued run due when it cancels or resumes it.
func TestLimitQueuesARunAgainThatIsDueWithoutItsSlot(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	for name, hasTicket := range map[string]bool{"WaitingTicket": true, "NoTicket": false} {
		t.Run(name, func(t *testing.T) {
			withLimits(t, func(t *testing.T, f *fixture) {
				var calls stepJournal
				e := f.engine(concurrencyOf(1))
				setConcurrency(f, e, -1)
				enqueueInOrder(f, registerProcedure(e, "job", func(*flow.Context) error { calls.add("function"); return nil }), "a")
				setFieldsOfQueuedRun(f, "a", bson.M{"active_path": "other"}) // Cancel then wakes the run
				if !hasTicket {
					patchSnapshot(f, e, "a", func(fields map[string]any) { delete(fields, "tickets") })
				}
				require.NoError(t, e.Cancel(f.ctx(), "a"))
				f.requireStatus(e, "a", "RUNNING")

				f.drain(e)
				require.NoError(t, e.Cancel(f.ctx(), "a")) // the other release may have called the function
				requireWaitsFor(f, e, "a", "limit l")
				require.Empty(t, calls.all())

				setConcurrency(f, e, 1)
				f.drain(e)
				require.Equal(t, []string{"function"}, calls.all())
			})
		})
	}
}

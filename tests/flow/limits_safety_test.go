package flow_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/event"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
)

// registerSlotHolder registers a workflow that records its ID, and then waits for the signal "end".
func registerSlotHolder(e *flow.Engine, begun *stepJournal) *flow.Workflow[int, int] {
	return registerProcedure(e, "holder", func(c *flow.Context) error {
		return errors.Join(begun.do(c, c.RunID()), awaitBareSignal(c, "end"))
	})
}

// engineThatStopsBefore returns an engine on a stopped clock that calls hook before each command that contains text.
func engineThatStopsBefore(f *fixture, opts flow.Options, target, text string, hook func()) *flow.Engine {
	monitor := &event.CommandMonitor{Started: func(_ context.Context, e *event.CommandStartedEvent) {
		if commandTarget(e.Command) == target && bytes.Contains(e.Command, []byte(text)) {
			hook()
		}
	}}
	cfg := mongostore.Config{Clock: mongostoretest.NewClock(f.clock.Now()), OpTimeout: mongotest.Timeout}
	return f.engineOn(f.server.Client(f.t, options.Client().SetMonitor(monitor)), cfg, opts)
}

func TestLimitHoldsWhenTwoPassesRace(t *testing.T) {
	withLimits(t, func(t *testing.T, f *fixture) {
		var begun stepJournal
		hang, isHanging, wake := newGate(f)
		slow := engineThatStopsBefore(f, concurrencyOf(1), "update "+limitsCollection, `"holders"`, hang)
		e := f.engine(concurrencyOf(1))
		registerSlotHolder(slow, &begun)
		w := registerSlotHolder(e, &begun)
		enqueue(f, w, "low", "", 0)
		drained := f.drainAside(slow)
		f.awaitClosed(isHanging) // it has chosen "low", and is about to commit that

		enqueue(f, w, "high", "", 1)
		f.clock.RunFor(t, time.Minute, e) // the slow pass loses its lease
		require.Equal(t, []string{"high"}, begun.all())
		wake()
		f.awaitClosed(drained)
		f.clock.RunFor(t, time.Minute, e)

		require.Equal(t, []string{"high"}, begun.all())
		requireWaitsFor(f, e, "low", "limit l")
	})
}

func TestLimitAdmitsTheChoiceOfAPassThatCrashedAfterItsCommit(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		var begun stepJournal
		hang, isHanging, wake := newGate(f)
		defer wake()
		crashed := engineThatStopsBefore(f, concurrencyOf(1), "update flow_executions", `"admitted"`, hang)
		e := f.engine(concurrencyOf(1))
		registerSlotHolder(crashed, &begun)
		w := registerSlotHolder(e, &begun)
		enqueue(f, w, "low", "", 0)
		drained := f.drainAside(crashed)
		f.awaitClosed(isHanging)

		enqueue(f, w, "high", "", 1)
		f.clock.RunFor(t, time.Minute, e)
		require.Equal(t, []string{"low"}, begun.all())
		require.NoError(t, e.Signal(f.ctx(), "low", "end", nil, ""))
		f.drain(e)
		wake()
		f.awaitClosed(drained)
		f.clock.RunFor(t, time.Minute, e)

		require.Equal(t, []string{"low", "high"}, begun.all())
		require.Equal(t, 1, statsOf(f, e).Holders)
	})
}

func TestLimitSlotIsFreeOnceItsTicketIsGone(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		var begun stepJournal
		e := f.engine(concurrencyOf(1))
		w := registerSlotHolder(e, &begun)
		ids := []string{"done", "cancelled", "terminated", "deleted", "last"}
		for _, id := range ids {
			enqueue(f, w, id, "", 0)
		}
		outsider, _ := engineWithoutNudges(f, flow.Options{}) // like a crash after each change, it tells the limit nothing
		for i, end := range []func() error{
			func() error { return outsider.Signal(f.ctx(), "done", "end", nil, "") },
			func() error { return outsider.Cancel(f.ctx(), "cancelled") },
			func() error { return outsider.Terminate(f.ctx(), "terminated", "") },
			func() error {
				return errors.Join(outsider.Terminate(f.ctx(), "deleted", ""), outsider.Delete(f.ctx(), "deleted"))
			},
			func() error { return outsider.Signal(f.ctx(), "last", "end", nil, "") },
		} {
			f.clock.RunFor(t, time.Minute, e)
			require.Equal(t, ids[:i+1], begun.all())
			require.NoError(t, end())
		}
		start(f, registerProcedure(e, "step", func(c *flow.Context) error { // its ticket is gone, although the run goes on
			return errors.Join(begun.doLimited(c, "a"), awaitBareSignal(c, "never"))
		}), "step", 0)
		f.clock.RunFor(t, time.Minute, e)

		require.Equal(t, append(ids, "step a"), begun.all())
		require.Zero(t, statsOf(f, e).Holders)
	})
}

func TestLimitCountsATerminatedRunUntilItsStepReturns(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	for _, kind := range []string{"run", "step"} {
		t.Run(kind, func(t *testing.T) {
			withLimits(t, func(t *testing.T, f *fixture) {
				var begun stepJournal
				hang, isHanging, wake := newGate(f)
				defer wake()
				stepOpts, startOpts := inLimit(""), flow.StartOptions{}
				if kind == "run" {
					stepOpts, startOpts = flow.StepOptions{}, flow.StartOptions{Ticket: stepOpts.Ticket}
				}
				fn := func(c *flow.Context) error {
					return flow.Do(c, "work", func(context.Context) error { begun.add(c.RunID()); hang(); return nil }, stepOpts)
				}
				opts := concurrencyOf(1)
				opts.Workers, opts.LeaseFor, opts.Retention = 1, 1000*time.Hour, time.Minute
				busy, e := f.engine(opts), f.engine(opts)
				registerProcedure(busy, "w", fn)
				w := registerProcedure(e, "w", fn)
				_, err := w.Start(f.ctx(), "first", 0, startOpts)
				require.NoError(t, err)
				ctx, stop := context.WithCancel(f.ctx())
				drained := make(chan struct{})
				go func() { defer close(drained); _, _ = busy.Drain(ctx) }()
				defer func() { wake(); stop(); f.awaitClosed(drained) }()
				f.awaitClosed(isHanging)
				_, err = w.Start(f.ctx(), "second", 0, startOpts)
				require.NoError(t, err)

				require.NoError(t, e.Terminate(f.ctx(), "first", ""))
				deleteErr := e.Delete(f.ctx(), "first")
				f.drain(e)
				f.clock.Advance(2 * time.Hour) // past the retention
				f.drain(e)
				require.Equal(t, []string{"first"}, begun.all())
				require.ErrorIs(t, deleteErr, mongostore.ErrConflict)
				f.requireStatus(e, "first", "FAILED")

				wake()
				f.awaitClosed(drained)
				f.clock.RunFor(t, 10*time.Second, e)
				require.Equal(t, []string{"first", "second"}, begun.all())
				require.NoError(t, e.Delete(f.ctx(), "first"))
			})
		})
	}
}

func TestLimitStepUsesTheSameSlotAfterACrash(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		old, e := newFreezingProcessWith(f, f.client, concurrencyOf(1)), f.engine(concurrencyOf(1))
		start(f, registerProcedure(old.Engine, "w", func(c *flow.Context) error { return steps.doLimited(c, "a", old.freeze) }), "crashed", 0)
		require.True(t, old.drainUntilFrozen(1))
		urgent := registerProcedure(e, "urgent", func(c *flow.Context) error {
			return flow.Do(c, "a", func(context.Context) error { steps.add("urgent"); return nil },
				flow.StepOptions{Ticket: flow.Ticket{Limit: "l", Priority: 9}})
		})
		registerProcedure(e, "w", func(c *flow.Context) error { return steps.doLimited(c, "a") })
		start(f, urgent, "urgent", 0)

		f.clock.RunUntilIdle(t, e)

		require.Equal(t, []string{"crashed a", "crashed a", "urgent"}, steps.all())
		require.Zero(t, statsOf(f, e).Holders)
	})
}

func TestLimitFormerLeaseHolderCannotFreeItsSuccessorsSlot(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		old, e := newFreezingProcessWith(f, f.client, concurrencyOf(1)), f.engine(concurrencyOf(1))
		start(f, registerProcedure(old.Engine, "w", func(c *flow.Context) error {
			return flow.Do(c, "a", func(context.Context) error { old.freeze(); return errors.New("too late") }, inLimit(""))
		}), "r", 0)
		require.True(t, old.drainUntilFrozen(1))
		var holdersAfterThaw atomic.Int64
		registerProcedure(e, "w", func(c *flow.Context) error {
			return steps.doLimited(c, "a", old.thaw, func() {
				tickets, _ := snapshotFields(f, e, "r")["tickets"].([]any)
				for _, ticket := range tickets {
					if ticket.(map[string]any)["state"] == "admitted" {
						holdersAfterThaw.Add(1)
					}
				}
			})
		})

		f.drain(e)

		require.EqualValues(t, 1, holdersAfterThaw.Load())
		f.requireStatus(e, "r", "DONE")
	})
}

func TestLimitDropsTheTicketsThatAReplayDoesNotReach(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	for name, deployed := range map[string]func(*flow.Context) error{
		"removed step": func(c *flow.Context) error { return awaitBareSignal(c, "never") },
		"bug":          func(*flow.Context) error { panic("bug") },
		"removed ticket": func(c *flow.Context) error {
			return errors.Join(new(stepJournal).do(c, "a"), awaitBareSignal(c, "never"))
		},
		"continue as new": func(*flow.Context) error { return flow.ContinueAsNew(1) },
	} {
		t.Run(name, func(t *testing.T) {
			withLimits(t, func(t *testing.T, f *fixture) {
				var steps stepJournal
				limited := func(c *flow.Context) error { return steps.doLimited(c, "a") }
				old, e := f.engine(concurrencyOf(1)), f.engine(concurrencyOf(1))
				setConcurrency(f, old, -1)
				start(f, registerProcedure(old, "changed", limited), "changed", 0)
				f.drain(old)
				flow.Register(e, "changed", func(c *flow.Context, generation int) (int, error) {
					if generation > 0 {
						return 0, awaitBareSignal(c, "never")
					}
					return 0, deployed(c)
				})
				start(f, registerProcedure(e, "w", limited), "next", 0)

				setConcurrency(f, e, 1)
				f.drain(e)

				require.Equal(t, []string{"next a"}, steps.all())
				stats := statsOf(f, e)
				require.Zero(t, stats.Holders+stats.Waiting)
			})
		})
	}
}

func TestLimitHoldsAcrossEngines(t *testing.T) {
	withLimits(t, func(t *testing.T, f *fixture) {
		const concurrency, runs = 3, 24
		var inSteps overlap
		meet, _ := newRendezvous(f, concurrency) // the first steps prove that all slots are used
		opts := concurrencyOf(concurrency)
		opts.LeaseFor = time.Hour
		var w *flow.Workflow[int, int]
		for range 3 {
			e := f.engineOn(f.client, mongostore.Config{}, opts)
			w = registerProcedure(e, "w", func(c *flow.Context) error {
				return flow.ForEach(c, []string{"a", "b"}, 2, func(c *flow.Context, _ int, key string) error {
					return flow.Do(c, key, func(context.Context) error {
						defer inSteps.enter()()
						meet()
						time.Sleep(2 * time.Millisecond) // only makes an overlap likelier
						return nil
					}, inLimit(key))
				})
			})
			f.run(e)
		}
		var handles []*flow.Handle[int]
		for i := range runs {
			handles = append(handles, start(f, w, fmt.Sprint(i), 0))
		}
		for _, h := range handles {
			result(f, h)
		}

		require.Equal(t, concurrency, inSteps.highest())
	})
}

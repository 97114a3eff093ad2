package flow_test

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math"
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
	"github.com/execstore/mongostore/internal/runs/limits"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
)

// limitsCollection holds the limits of the default queue.
const limitsCollection = "flow__limits_executions"

// withLimits is like onAnyServer, with a database that has the collections and indexes for limits.
func withLimits(t *testing.T, test func(t *testing.T, f *fixture)) {
	t.Helper()
	t.Parallel()
	test(t, newLimitsFixture(t, mongotest.AnyServer(t)))
}

func newLimitsFixture(t *testing.T, server *mongotest.Server) *fixture {
	t.Helper()
	return newFixtureFor(t, server, "flow with limits", limitOf(flow.Limit{}))
}

// limitOf returns the options of an engine whose only limit is named "l".
func limitOf(limit flow.Limit) flow.Options {
	return flow.Options{Limits: map[string]flow.Limit{"l": limit}}
}

func concurrencyOf(n int) flow.Options { return limitOf(flow.Limit{Total: flow.Quota{Concurrency: n}}) }

// inLimit returns the options of a step with a ticket for the limit "l".
func inLimit(key string) flow.StepOptions {
	return flow.StepOptions{Ticket: flow.Ticket{Limit: "l", Key: key}}
}

// enqueue starts a run with a ticket for the limit "l".
func enqueue[Out any](f *fixture, w *flow.Workflow[int, Out], id, key string, priority int) *flow.Handle[Out] {
	f.t.Helper()
	h, err := w.Start(f.ctx(), id, 0, flow.StartOptions{Ticket: flow.Ticket{Limit: "l", Key: key, Priority: priority}})
	require.NoError(f.t, err)
	return h
}

// doLimited is like stepJournal.do, with a ticket for the limit "l". It records "<run> <step>".
func (j *stepJournal) doLimited(c *flow.Context, name string, during ...func()) error {
	return flow.Do(c, name, func(context.Context) error {
		j.add(c.RunID() + " " + name)
		for _, fn := range during {
			fn()
		}
		return nil
	}, inLimit(""))
}

// setConcurrency overrides the total quota of the limit "l".
func setConcurrency(f *fixture, e *flow.Engine, n int) {
	f.t.Helper()
	require.NoError(f.t, e.SetQuota(f.ctx(), "l", "", &flow.Quota{Concurrency: n}))
}

// statsOf returns the state of the limit "l".
func statsOf(f *fixture, e *flow.Engine) flow.LimitStats {
	f.t.Helper()
	all, err := e.LimitStats(f.ctx())
	require.NoError(f.t, err)
	for _, stats := range all {
		if stats.Name == "l" {
			return stats
		}
	}
	require.FailNow(f.t, "the limit is not stored")
	return flow.LimitStats{}
}

// requireWaitsFor requires that a run is suspended, with exactly these pending calls.
func requireWaitsFor(f *fixture, e *flow.Engine, id string, calls ...string) {
	f.t.Helper()
	d := f.describe(e, id)
	var names []string
	for _, call := range d.Pending {
		names = append(names, call.Name)
	}
	require.Equal(f.t, calls, names, "run %q is %s: %s", id, d.Summary.Status, d.Summary.Outcome)
	require.Equal(f.t, "WAITING", d.Summary.Status)
}

// overlap measures, inside steps, how many execute at once.
type overlap struct {
	mu        sync.Mutex
	now, peak int
}

func (o *overlap) enter() (leave func()) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.now++
	o.peak = max(o.peak, o.now)
	return func() {
		o.mu.Lock()
		defer o.mu.Unlock()
		o.now--
	}
}

func (o *overlap) highest() int {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.peak
}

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
		const concurrency = 3
		runs := mongotest.Scale(t, 24, 12)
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

// Each name has a priority, a key, and the position among the tickets that have both.
var (
	ticketArrivals = strings.Fields("low-c1 mid-b1 mid-b2 top-c1 low-a1 mid-b3 top-c2 mid-c1 top-b1 low-c2 mid-a1 top-a1 low-b1 mid-a2 top-a2")
	ticketOrder    = strings.Fields("top-a1 top-b1 top-c1 top-a2 top-c2 mid-a1 mid-b1 mid-c1 mid-a2 mid-b2 mid-b3 low-a1 low-b1 low-c1 low-c2")
)

func ticketNamed(name string) flow.Ticket {
	priority, rest, _ := strings.Cut(name, "-")
	return flow.Ticket{Limit: "l", Key: rest[:1], Priority: map[string]int{"top": 100, "mid": 0, "low": -100}[priority]}
}

func doWithTicket(c *flow.Context, begun *stepJournal, name string, ticket flow.Ticket) error {
	return flow.Do(c, name, func(context.Context) error { begun.add(name); return nil }, flow.StepOptions{Ticket: ticket})
}

// registerTicketedBranches registers a workflow that has a branch with one step for each ticket, by the step's name.
func registerTicketedBranches(e *flow.Engine, begun *stepJournal, tickets map[string]flow.Ticket) *flow.Workflow[int, int] {
	var branches []call
	for name, ticket := range tickets {
		branches = append(branches, func(c *flow.Context) error { return doWithTicket(c, begun, name, ticket) })
	}
	return registerProcedure(e, "branches", inParallel(branches...))
}

// registerJournaledHolder registers a workflow that records its run's ID, and then keeps its slot until the signal "end".
func registerJournaledHolder(e *flow.Engine, begun *stepJournal) *flow.Workflow[int, int] {
	return registerProcedure(e, "holder", func(c *flow.Context) error { return inOrder(begun.step(c.RunID()), waitFor("end"))(c) })
}

func requireOrderOfRunTickets(f *fixture, e *flow.Engine) {
	f.t.Helper()
	var begun stepJournal
	w := registerProcedure(e, "ordered", func(c *flow.Context) error { return begun.do(c, c.RunID()) })
	setConcurrency(f, e, -1)
	for _, name := range ticketArrivals {
		ticket := ticketNamed(name)
		enqueue(f, w, name, ticket.Key, ticket.Priority)
	}
	f.drain(e)
	require.Empty(f.t, begun.all())

	setConcurrency(f, e, 1)
	f.drain(e)
	require.Equal(f.t, ticketOrder, begun.all())
}

func TestLimitOrdersRunsByPriorityThenKeyThenAge(t *testing.T) {
	withLimits(t, func(_ *testing.T, f *fixture) { requireOrderOfRunTickets(f, f.engine(concurrencyOf(1))) })
}

func TestLimitOrdersStepsByPriorityThenKeyThenAge(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		var begun stepJournal
		e := f.engine(concurrencyOf(1))
		w := registerProcedure(e, "w", func(c *flow.Context) error { return doWithTicket(c, &begun, c.RunID(), ticketNamed(c.RunID())) })
		setConcurrency(f, e, -1)
		for _, name := range ticketArrivals {
			start(f, w, name, 0)
			f.drain(e) // a step's ticket is as old as its request
		}
		require.Empty(t, begun.all())

		require.NoError(t, e.SetQuota(f.ctx(), "l", "", nil))
		f.drain(e)
		require.Equal(t, ticketOrder, begun.all())
	})
}

func TestLimitOrdersTheBranchesOfOneRun(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		want := slices.DeleteFunc(slices.Clone(ticketOrder), func(name string) bool { return !strings.HasSuffix(name, "1") })
		tickets := map[string]flow.Ticket{}
		for _, name := range want {
			tickets[name] = ticketNamed(name)
		}
		var begun stepJournal
		e := f.engine(concurrencyOf(1))
		setConcurrency(f, e, -1)
		start(f, registerTicketedBranches(e, &begun, tickets), "r", 0)
		f.drain(e)

		setConcurrency(f, e, 1)
		f.drain(e)
		require.Equal(t, want, begun.all())
	})
}

func TestLimitEndsARoundAlthoughHigherKeysKeepArriving(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		var begun stepJournal
		var w *flow.Workflow[int, int]
		e := f.engine(concurrencyOf(1))
		w = registerProcedure(e, "w", func(c *flow.Context) error {
			return flow.Do(c, "start another", func(ctx context.Context) (err error) {
				begun.add(c.RunID())
				if n := len(begun.all()); n <= 6 {
					key := fmt.Sprint("k", n)
					_, err = w.Start(ctx, key, 0, flow.StartOptions{Ticket: flow.Ticket{Limit: "l", Key: key}})
				}
				return err
			})
		})
		for _, id := range []string{"a1", "a2", "a3", "b1"} {
			enqueue(f, w, id, id[:1], 0)
		}
		f.drain(e)

		rounds := [][]string{{"a1", "b1"}, {"a2", "k1", "k2"}, {"a3", "k3", "k4", "k5"}, {"k6"}}
		require.Equal(t, slices.Concat(rounds...), begun.all())
	})
}

func TestLimitServesOtherKeysWhileOneIsFull(t *testing.T) {
	mongotest.SkipIfShort(t, "a variant")
	withLimits(t, func(t *testing.T, f *fixture) {
		var begun stepJournal
		e := f.engine(limitOf(flow.Limit{Total: flow.Quota{Concurrency: 3}, PerKey: flow.Quota{Concurrency: 2}}))
		w := registerJournaledHolder(e, &begun)
		for i := range 6 { // more than a pass reads at first, older than the others, and of a higher priority
			enqueue(f, w, fmt.Sprint("a", i), "a", 1)
		}
		enqueue(f, w, "b", "b", 0)
		enqueue(f, w, "no key", "", -1)
		f.drain(e)
		require.ElementsMatch(t, []string{"a0", "a1", "b"}, begun.all())

		for _, ended := range []string{"b", "a1", "no key"} {
			require.NoError(t, e.Signal(f.ctx(), ended, "end", nil, ""))
			f.drain(e)
		}
		require.Equal(t, []string{"no key", "a2"}, begun.all()[3:])
		requireWaitsFor(f, e, "a3", "limit l a")
		require.Equal(t, 2, statsOf(f, e).Holders, "the third slot is free, but not for this key")
	})
}

func TestLimitAppliesEachOverrideToItsKeyOnly(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		var begun stepJournal
		e := f.engine(limitOf(flow.Limit{PerKey: flow.Quota{Concurrency: 2}}))
		w := registerJournaledHolder(e, &begun)
		for key, concurrency := range map[string]int{"closed": -1, "lower": 1, "higher": 3, "unlimited": 0} {
			require.NoError(t, e.SetQuota(f.ctx(), "l", key, &flow.Quota{Concurrency: concurrency}))
		}
		for _, key := range []string{"", "closed", "lower", "higher", "unlimited", "plain"} {
			for i := range 4 {
				enqueue(f, w, fmt.Sprint(key, "/", i), key, 0)
			}
		}
		drainAndCount := func() map[string]int {
			f.drain(e)
			byKey := map[string]int{}
			for _, id := range begun.all() {
				key, _, _ := strings.Cut(id, "/")
				byKey[key]++
			}
			return byKey
		}
		require.Equal(t, map[string]int{"": 2, "lower": 1, "higher": 3, "unlimited": 4, "plain": 2}, drainAndCount())

		for _, key := range []string{"closed", "lower", "higher"} {
			require.NoError(t, e.SetQuota(f.ctx(), "l", key, nil))
		}
		setConcurrency(f, e, 100) // the empty key stands for Total here, so its own runs keep PerKey
		require.Equal(t, map[string]int{"": 2, "closed": 2, "lower": 2, "higher": 3, "unlimited": 4, "plain": 2}, drainAndCount())
	})
}

func TestLimitAdmitsABranchWhileOlderOnesWaitForFullQuotas(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		var begun stepJournal
		e := f.engine(flow.Options{Limits: map[string]flow.Limit{"l": {}, "m": {}}})
		tickets := map[string]flow.Ticket{}
		for i, name := range []string{"l a", "l b", "l c", "m a", "m b"} {
			limit, key, _ := strings.Cut(name, " ")
			tickets[name] = flow.Ticket{Limit: limit, Key: key, Priority: i % 3}
			require.NoError(t, e.SetQuota(f.ctx(), limit, key, &flow.Quota{Concurrency: -1}))
		}
		start(f, registerTicketedBranches(e, &begun, tickets), "r", 0)
		f.drain(e)
		requireWaitsFor(f, e, "r", "limit l a", "limit l b", "limit l c", "limit m a", "limit m b")

		// The branches have asked for their tickets in any order.
		var stored struct {
			Tickets struct {
				Limit, Key string
				Others     []struct {
					Limit string
					Key   []string
				}
			}
		}
		require.NoError(t, f.client.Database(f.db).Collection("flow_executions").FindOne(f.ctx(), bson.M{"_id": "r"}).Decode(&stored))
		oldestFirst := []flow.Ticket{{Limit: stored.Tickets.Limit, Key: stored.Tickets.Key}}
		for _, other := range stored.Tickets.Others {
			oldestFirst = append(oldestFirst, flow.Ticket{Limit: other.Limit, Key: other.Key[0]})
		}
		var want []string
		for _, ticket := range slices.Backward(oldestFirst) {
			require.NoError(t, e.SetQuota(f.ctx(), ticket.Limit, ticket.Key, nil))
			f.drain(e)
			want = append(want, ticket.Limit+" "+ticket.Key)
			require.Equal(t, want, begun.all())
		}
		f.requireStatus(e, "r", "DONE")
	})
}

// startTimes records, by the fake clock, when work began.
type startTimes struct {
	mu    sync.Mutex
	times []time.Time
}

func (s *startTimes) step(f *fixture) func(context.Context) error {
	return func(context.Context) error {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.times = append(s.times, f.clock.Now())
		return nil
	}
}

func (s *startTimes) sorted() []time.Time {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.SortedFunc(slices.Values(s.times), time.Time.Compare)
}

// mostIn returns the highest number of starts in any period of the given length.
func (s *startTimes) mostIn(per time.Duration) (most int) {
	times := s.sorted()
	for first, last := 0, 0; last < len(times); last++ {
		for times[last].Sub(times[first]) >= per {
			first++
		}
		most = max(most, last-first+1)
	}
	return most
}

func TestLimitRateOfTenAnHourNeedsNoRealWaiting(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	for _, kind := range []string{"run", "step"} {
		t.Run(kind, func(t *testing.T) {
			withLimits(t, func(t *testing.T, f *fixture) {
				var starts startTimes
				f.clock.Advance(7 * time.Second) // so that the starts are rounded
				began, e := f.clock.Now(), f.engine(limitOf(flow.Limit{Total: flow.Quota{Rate: 10, Per: time.Hour}}))
				run := registerProcedure(e, "run", func(c *flow.Context) error { return flow.Do(c, "a", starts.step(f)) })
				step := registerProcedure(e, "step", func(c *flow.Context) error { return flow.Do(c, "a", starts.step(f), inLimit("")) })
				for i := range 25 {
					if kind == "run" {
						enqueue(f, run, fmt.Sprint(i), "", 0)
					} else {
						start(f, step, fmt.Sprint(i), 0)
					}
				}

				f.clock.RunFor(t, 59*time.Minute, e)
				require.Len(t, starts.sorted(), 10)
				require.Equal(t, 10, statsOf(f, e).Starts)
				f.clock.RunUntilIdle(t, e)

				require.Len(t, starts.sorted(), 25)
				require.Equal(t, 10, starts.mostIn(time.Hour))
				require.LessOrEqual(t, f.clock.Now().Sub(began), 2*(time.Hour+time.Hour/32))
			})
		})
	}
}

func TestLimitRatePerKeyCountsEachAttempt(t *testing.T) {
	mongotest.SkipIfShort(t, "a variant")
	withLimits(t, func(t *testing.T, f *fixture) {
		starts := map[string]*startTimes{"failing": {}, "other": {}}
		e := f.engine(limitOf(flow.Limit{PerKey: flow.Quota{Rate: 2, Per: time.Minute}}))
		fail := failTimes(4)
		w := registerProcedure(e, "w", func(c *flow.Context) error {
			opts := inLimit(c.RunID())
			opts.Backoff = constantBackoff(time.Millisecond)
			return flow.Do(c, "a", func(ctx context.Context) error {
				if _ = starts[c.RunID()].step(f)(ctx); c.RunID() == "failing" {
					return fail(ctx)
				}
				return nil
			}, opts)
		})
		start(f, w, "failing", 0)
		f.clock.RunFor(t, time.Second, e)
		requireWaitsFor(f, e, "failing", "limit l failing")
		start(f, w, "other", 0)
		f.drain(e)
		f.requireStatus(e, "other", "DONE")

		f.clock.RunUntilIdle(t, e)

		require.Len(t, starts["failing"].sorted(), 5)
		require.Equal(t, 2, starts["failing"].mostIn(time.Minute))
	})
}

func lastPassAt(f *fixture, e *flow.Engine) time.Time {
	f.t.Helper()
	set, err := limits.Open(e.Store())
	require.NoError(f.t, err)
	report, err := set.Report(f.ctx(), "l")
	require.NoError(f.t, err)
	return report.PassedAt
}

// The admitted runs wait for the only worker for several periods. Later runs must not be admitted meanwhile.
func TestLimitRateCountsFromWhenTheWorkBegins(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		var starts startTimes
		opts := limitOf(flow.Limit{Total: flow.Quota{Rate: 2, Per: time.Minute}})
		opts.Workers, opts.LeaseFor = 1, time.Hour
		e := f.engine(opts)
		w := registerProcedure(e, "w", func(c *flow.Context) error { return flow.Do(c, "a", starts.step(f)) })
		hang, isHanging, wake := newGate(f)
		start(f, registerProcedure(e, "long", func(c *flow.Context) error { return new(stepJournal).do(c, "a", hang) }), "long", 0)
		drained := f.drainAside(e)
		f.awaitClosed(isHanging)
		for i := range 6 {
			enqueue(f, w, fmt.Sprint(i), "", 0)
		}
		for range 3 {
			pollUntil(f, "a pass has run", func() bool {
				require.NoError(t, e.SetQuota(f.ctx(), "l", "unused", nil)) // nudges
				return statsOf(f, e).Holders >= 2 && lastPassAt(f, e).Equal(f.clock.Now())
			})
			f.clock.Advance(2 * time.Minute)
		}

		wake()
		f.awaitClosed(drained)
		f.clock.RunUntilIdle(t, e)

		require.Len(t, starts.sorted(), 6)
		require.Equal(t, 2, starts.mostIn(time.Minute))
	})
}

func TestLimitWithoutConcurrencyForgetsSleepingRuns(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		var begun stepJournal
		e := f.engine(limitOf(flow.Limit{Total: flow.Quota{Rate: 5, Per: time.Minute}}))
		w := registerSlotHolder(e, &begun)
		for i := range 8 {
			enqueue(f, w, fmt.Sprint(i), "", 0)
		}

		f.clock.RunUntilIdle(t, e)
		require.Len(t, begun.all(), 8)
		require.Zero(t, statsOf(f, e).Holders)

		require.NoError(t, e.SetQuota(f.ctx(), "l", "", &flow.Quota{Concurrency: -1}))
		require.NoError(t, e.Signal(f.ctx(), "0", "end", nil, ""))
		f.drain(e)
		f.requireStatus(e, "0", "DONE")
	})
}

func costing(cost int) flow.Ticket { return flow.Ticket{Limit: "l", Cost: cost} }

func tokensPerHour(n int) flow.Options {
	return limitOf(flow.Limit{Total: flow.Quota{Rate: n, Per: time.Hour}})
}

func TestCostCountsAgainstRate(t *testing.T) {
	withLimits(t, func(t *testing.T, f *fixture) {
		var runs stepJournal
		e := f.engine(tokensPerHour(100))
		w := registerProcedure(e, "w", func(c *flow.Context) error { return runs.do(c, c.RunID()) })
		for i, cost := range []int{0, 60, 500, 1} {
			_, err := w.Start(f.ctx(), fmt.Sprint(i), 0, flow.StartOptions{Ticket: costing(cost)})
			require.NoError(t, err)
		}

		f.drain(e)
		require.ElementsMatch(t, []string{"0", "1", "2"}, runs.all(), "a ticket above the whole rate needs only a part of it")
		require.Equal(t, 561, statsOf(f, e).Starts)

		f.clock.RunUntilIdle(t, e)
		require.Len(t, runs.all(), 4)
		require.Equal(t, 1, statsOf(f, e).Starts)
	})
}

func TestCostIsPaidByEachAttemptAndIgnoredByConcurrency(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	for _, isSplit := range []bool{false, true} {
		t.Run(fmt.Sprint("split=", isSplit), func(t *testing.T) {
			withLimits(t, func(t *testing.T, f *fixture) {
				e := f.engine(limitOf(flow.Limit{PerKey: flow.Quota{Concurrency: 1, Rate: 100, Per: time.Hour}}))
				if isSplit {
					splitAtAnySize(f, e)
				}
				var attempts stepJournal
				start(f, registerProcedure(e, "w", func(c *flow.Context) error {
					fail := func(context.Context) error { attempts.add("a"); return errors.New("unavailable") }
					return flow.Do(c, "a", fail, flow.StepOptions{Ticket: costing(40)})
				}), "r", 0)

				f.clock.RunFor(t, 59*time.Minute, e)
				require.Len(t, attempts.all(), 3)
				f.clock.RunFor(t, time.Hour, e)
				require.Len(t, attempts.all(), 6)
			})
		})
	}
}

func TestCostsOfOneKeyShareAnIndexEntry(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		e := f.engine(tokensPerHour(100))
		setConcurrency(f, e, -1)
		start(f, registerProcedure(e, "w", func(c *flow.Context) error {
			return flow.ForEach(c, []int{10, 20, 30}, 3, func(c *flow.Context, i, cost int) error {
				return flow.Do(c, fmt.Sprint(i), func(context.Context) error { return nil }, flow.StepOptions{Ticket: costing(cost)})
			})
		}), "r", 0)
		f.drain(e)

		var stored struct{ Tickets bson.M }
		require.NoError(t, f.client.Database(f.db).Collection("flow_executions").FindOne(f.ctx(), bson.M{"_id": "r"}).Decode(&stored))
		require.EqualValues(t, 3, stored.Tickets["count"])
		require.NotContains(t, stored.Tickets, "others")
	})
}

func TestCostRaisedByADeployIsPaidBeforeTheStepBegins(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		deploy := func(cost int) (*flow.Engine, *flow.Workflow[int, int]) {
			e := f.engine(tokensPerHour(100))
			return e, registerProcedure(e, "w", func(c *flow.Context) error {
				return flow.Do(c, "a", func(context.Context) error { steps.add(c.RunID()); return nil }, flow.StepOptions{Ticket: costing(cost)})
			})
		}
		old, w := deploy(0)
		setConcurrency(f, old, -1)
		for i := range 4 {
			start(f, w, fmt.Sprint(i), 0)
		}
		f.drain(old)

		e, _ := deploy(60)
		require.NoError(t, e.SetQuota(f.ctx(), "l", "", nil))
		f.clock.RunFor(t, 59*time.Minute, e)
		require.Len(t, steps.all(), 2)
		f.clock.RunUntilIdle(t, e)
		require.Len(t, steps.all(), 4)
	})
}

// registerGatedHolder registers a workflow that records its run's ID, and then waits for the signal "go".
func registerGatedHolder(e *flow.Engine, begun *stepJournal) *flow.Workflow[int, int] {
	return registerProcedure(e, "holder", inOrder(func(c *flow.Context) error { return begun.do(c, c.RunID()) }, waitFor("go")))
}

func enqueueInOrder(f *fixture, w *flow.Workflow[int, int], ids ...string) {
	f.t.Helper()
	for _, id := range ids {
		enqueue(f, w, id, "", 0)
	}
}

// finishGatedHolder lets a run of registerGatedHolder finish.
func finishGatedHolder(f *fixture, e *flow.Engine, id string) {
	f.t.Helper()
	require.NoError(f.t, e.Signal(f.ctx(), id, "go", nil, ""))
	f.drain(e)
	f.requireStatus(e, id, "DONE")
}

// storedLimitDocument returns the document of the limit "l".
func storedLimitDocument(f *fixture) bson.Raw {
	f.t.Helper()
	doc, err := f.client.Database(f.db).Collection(limitsCollection).FindOne(f.ctx(), bson.M{"_id": "l"}).Raw()
	require.NoError(f.t, err)
	return doc
}

func setStoredLimitField(f *fixture, field string, value any) {
	f.t.Helper()
	_, err := f.client.Database(f.db).Collection(limitsCollection).UpdateByID(f.ctx(), "l", bson.M{"$set": bson.M{field: value}})
	require.NoError(f.t, err)
}

// setLimitSnapshotMember replaces a member of the snapshot of the limit "l".
func setLimitSnapshotMember(f *fixture, name string, value any) {
	f.t.Helper()
	var members map[string]any
	require.NoError(f.t, json.Unmarshal([]byte(storedLimitDocument(f).Lookup("data").StringValue()), &members))
	members[name] = value
	data, err := json.Marshal(members)
	require.NoError(f.t, err)
	setStoredLimitField(f, "data", string(data))
}

func TestLimitQuotasDoNotAlternateDuringADeploy(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		var begun stepJournal
		old, next := f.engine(concurrencyOf(3)), f.engine(concurrencyOf(1))
		w := registerGatedHolder(old, &begun)
		registerGatedHolder(next, &begun)
		f.drain(old)
		require.Equal(t, 3, statsOf(f, next).Limit.Total.Concurrency, "New stores nothing")
		f.drain(next)

		enqueueInOrder(f, w, "a", "b", "c")
		for _, e := range []*flow.Engine{old, next, old} {
			f.clock.Advance(2 * time.Hour)
			f.drain(e)
			require.Equal(t, 1, statsOf(f, e).Limit.Total.Concurrency)
		}
		require.NoError(t, old.SetQuota(f.ctx(), "l", "another key", &flow.Quota{Concurrency: 5}))
		require.NoError(t, old.Setup(f.ctx()))
		f.drain(old)
		require.Equal(t, []string{"a"}, begun.all())
	})
}

func TestLimitOverridesOutlastADeploy(t *testing.T) {
	mongotest.SkipIfShort(t, "a variant")
	withLimits(t, func(t *testing.T, f *fixture) {
		operator := f.engine(concurrencyOf(1)) // the limit is not stored yet
		setConcurrency(f, operator, 2)
		require.NoError(t, operator.SetQuota(f.ctx(), "l", "unpaid", &flow.Quota{Concurrency: -1}))

		var begun stepJournal
		declared := flow.Limit{Total: flow.Quota{Concurrency: 10}, PerKey: flow.Quota{Concurrency: 5}}
		e := f.engine(limitOf(declared))
		w := registerGatedHolder(e, &begun)
		enqueue(f, w, "unpaid", "unpaid", 1)
		enqueueInOrder(f, w, "a", "b", "c")
		f.drain(e)
		require.ElementsMatch(t, []string{"a", "b"}, begun.all())
		require.Equal(t, flow.Limit{Total: flow.Quota{Concurrency: 2}, PerKey: declared.PerKey}, statsOf(f, e).Limit)

		require.NoError(t, operator.SetQuota(f.ctx(), "l", "", nil))
		f.drain(e)
		require.ElementsMatch(t, []string{"a", "b", "c"}, begun.all())
		require.Equal(t, declared, statsOf(f, e).Limit)
	})
}

func TestLimitThatIsLoweredStopsNoHolder(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		var begun stepJournal
		e := f.engine(concurrencyOf(3))
		enqueueInOrder(f, registerGatedHolder(e, &begun), "a", "b", "c", "d")
		f.drain(e)

		setConcurrency(f, e, -1)
		finishGatedHolder(f, e, "a")
		setConcurrency(f, e, 1)
		finishGatedHolder(f, e, "b")
		requireWaitsFor(f, e, "d", "limit l")
		finishGatedHolder(f, e, "c")
		require.Contains(t, begun.all(), "d")
	})
}

func TestLimitThatADeployRemovedDrainsItsBacklog(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	otherLimit := flow.Options{Limits: map[string]flow.Limit{"other": {}}}
	for name, opts := range map[string]flow.Options{"OtherLimits": otherLimit, "NoLimits": {}} {
		for _, mode := range []string{"Drain", "Run"} {
			t.Run(name+"/"+mode, func(t *testing.T) {
				withLimits(t, func(t *testing.T, f *fixture) { testRemovedLimitDrains(f, opts, mode == "Run") })
			})
		}
	}
}

func testRemovedLimitDrains(f *fixture, opts flow.Options, usesRun bool) {
	var steps stepJournal
	old := f.engine(concurrencyOf(1))
	setConcurrency(f, old, -1)
	start(f, registerProcedure(old, "job", func(c *flow.Context) error { return steps.doLimited(c, "work") }), "step", 0)
	enqueueInOrder(f, flow.Register[int, int](old, "queued", nil), "a", "b")
	f.drain(old)
	require.NoError(f.t, old.SetQuota(f.ctx(), "l", "", nil))
	require.NoError(f.t, old.Store().Close(f.ctx()))

	e := f.engine(opts)
	job, queued := registerProcedure(e, "job", steps.step("work")), registerProcedure(e, "queued", steps.step("work"))
	if usesRun {
		defer f.run(e)()
	} else {
		f.drain(e)
		f.requireStatus(e, "b", "DONE")
		f.requireStatus(e, "step", "DONE")
	}
	for _, run := range []*flow.Handle[int]{job.Handle("step"), queued.Handle("a"), queued.Handle("b")} {
		result(f, run)
	}
	require.Equal(f.t, []string{"work", "work", "work"}, steps.all())
}

func TestLimitHasAtMost1000Overrides(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		e, closed := f.engine(concurrencyOf(1)), &flow.Quota{Concurrency: -1}
		f.drain(e)
		overrides := map[string]any{}
		for i := range 999 {
			overrides[fmt.Sprint(i+1)] = map[string]int{"concurrency": -1}
		}
		setLimitSnapshotMember(f, "overrides", overrides)
		require.NoError(t, e.SetQuota(f.ctx(), "l", "1000", closed))

		err := e.SetQuota(f.ctx(), "l", "1001", closed)
		require.ErrorIs(t, err, mongostore.ErrInvalid)
		require.ErrorContains(t, err, "1000 overrides")
		require.NoError(t, e.SetQuota(f.ctx(), "l", "1001", nil))
		require.NoError(t, e.SetQuota(f.ctx(), "l", "1", closed), "a replacement adds no override")
		var begun stepJournal
		w := registerGatedHolder(e, &begun)
		for _, key := range []string{"1", "1000", "1001"} {
			enqueue(f, w, key, key, 0)
		}
		f.drain(e)
		require.Equal(t, []string{"1001"}, begun.all())

		setConcurrency(f, e, -1) // the override of the total does not count
		require.NoError(t, e.SetQuota(f.ctx(), "l", "2", nil))
		require.NoError(t, e.SetQuota(f.ctx(), "l", "1001", closed))
	})
}

var invalidLimitTexts = []string{"a\x00b", "\xff", strings.Repeat("x", 257), strings.Repeat("é", 128) + "x"}

// invalidTicketsByField is for an engine whose only limit is "l".
func invalidTicketsByField() map[string][]flow.Ticket {
	all := map[string][]flow.Ticket{
		"Limit":    {{Limit: "undeclared"}, {Limit: "L"}, {Key: "k"}, {Priority: 1}, {Cost: 1}},
		"Priority": {{Limit: "l", Priority: 101}, {Limit: "l", Priority: -101}, {Limit: "l", Priority: math.MinInt}},
		"Cost":     {{Limit: "l", Cost: -1}, {Limit: "l", Cost: 1_000_000_001}},
	}
	for _, text := range invalidLimitTexts {
		all["Limit"], all["Key"] = append(all["Limit"], flow.Ticket{Limit: text}), append(all["Key"], flow.Ticket{Limit: "l", Key: text})
	}
	return all
}

// invalidQuotasByField has the quotas that neither New nor SetQuota accepts.
func invalidQuotasByField() map[string][]flow.Quota {
	return map[string][]flow.Quota{
		"Concurrency": {{Concurrency: 10_001}, {Concurrency: math.MaxInt}},
		"Rate":        {{Rate: -1, Per: time.Second}, {Per: time.Second}},
		"Per":         {{Rate: 1, Per: -1}, {Rate: 1}},
	}
}

func TestLimitOptionsAreValidatedByNew(t *testing.T) {
	withLimits(t, func(t *testing.T, f *fixture) {
		store, err := mongostore.New(f.client, mongostore.Config{Database: f.db})
		require.NoError(t, err)
		requireRejected := func(opts flow.Options, field string) {
			t.Helper()
			e, err := flow.New(store, opts)
			requireInvalidField(t, err, field)
			require.Nil(t, e)
		}
		for _, name := range append([]string{""}, invalidLimitTexts...) {
			requireRejected(flow.Options{Limits: map[string]flow.Limit{"l": {}, name: {}}}, "Options.Limits")
		}
		quotas := invalidQuotasByField()
		quotas["Concurrency"] = append(quotas["Concurrency"], flow.Quota{Concurrency: -1})
		for field, all := range quotas {
			for _, q := range all {
				requireRejected(limitOf(flow.Limit{Total: q}), `Options.Limits["l"].Total.`+field)
				requireRejected(limitOf(flow.Limit{PerKey: q}), `Options.Limits["l"].PerKey.`+field)
			}
		}
		for field, all := range invalidTicketsByField() {
			for _, ticket := range all {
				opts := concurrencyOf(1)
				opts.Step.Ticket = ticket
				requireRejected(opts, "Options.Step.Ticket."+field)
			}
		}
		requireRejected(flow.Options{Step: inLimit("")}, "Options.Step.Ticket.Limit")
		for _, d := range []time.Duration{-1, 100*time.Millisecond - 1, 366 * 24 * time.Hour} {
			requireRejected(flow.Options{LimitLeaseFor: d}, "Options.LimitLeaseFor")
		}

		longest := concurrencyOf(1)
		for err == nil { // the limits' collections have longer names than the queue's own
			longest.Queue += "q"
			_, err = flow.New(store, longest)
		}
		requireInvalidField(t, err, "Options.Queue")
		_, err = flow.New(store, flow.Options{Queue: longest.Queue})
		require.NoError(t, err)
	})
}

func TestLimitArgumentsAreRejectedBeforeAnyCommand(t *testing.T) {
	withLimits(t, func(t *testing.T, f *fixture) {
		e, rec := engineWithRecorder(f, concurrencyOf(1))
		w, ctx := flow.Register[int, int](e, "job", nil), f.ctx()
		for field, all := range invalidTicketsByField() {
			for _, ticket := range all {
				_, err := w.Start(ctx, "run", 0, flow.StartOptions{Ticket: ticket})
				requireInvalidField(t, err, "StartOptions.Ticket."+field)
			}
		}
		for _, name := range append([]string{"", "undeclared"}, invalidLimitTexts...) {
			requireInvalidField(t, e.SetQuota(ctx, name, "", nil), "limit")
		}
		for _, key := range invalidLimitTexts {
			requireInvalidField(t, e.SetQuota(ctx, "l", key, nil), "key")
		}
		for field, all := range invalidQuotasByField() {
			for _, q := range all {
				requireInvalidField(t, e.SetQuota(ctx, "l", "k", &q), "Quota."+field)
			}
		}
		require.NoError(t, inUserTransaction(f, func(ctx context.Context) error {
			requireInvalidField(t, e.SetQuota(ctx, "l", "", nil), "ctx")
			_, err := e.LimitStats(ctx)
			requireInvalidField(t, err, "ctx")
			return nil
		}))
		require.NoError(t, e.Store().Close(ctx)) // sends any pending nudge
		require.Empty(t, rec.Names())

		starter := flow.Register[int, int](silentEngine(f, mongostore.Config{}), "job", nil)
		_, err := starter.Start(ctx, "run", 0, flow.StartOptions{Ticket: flow.Ticket{Limit: "l"}})
		requireInvalidField(t, err, "StartOptions.Ticket.Limit")
	})
}

func TestLimitWithAnInvalidStepTicketBlocksTheRun(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		e, tickets := f.engine(concurrencyOf(1)), invalidTicketsByField()
		var steps stepJournal
		for field, all := range tickets {
			w := flow.Register(e, field, func(c *flow.Context, i int) (int, error) {
				return 0, flow.Do(c, "work", func(context.Context) error { steps.add(c.RunID()); return nil }, flow.StepOptions{Ticket: all[i]})
			})
			for i := range all {
				start(f, w, fmt.Sprint(field, i), i)
			}
		}
		f.drain(e)
		for field, all := range tickets {
			for i := range all {
				requireBlockedBy(f, e, fmt.Sprint(field, i), "StepOptions.Ticket."+field)
			}
		}
		require.Empty(t, steps.all())
		require.Equal(t, flow.LimitStats{Name: "l", Limit: concurrencyOf(1).Limits["l"]}, statsOf(f, e))
	})
}

// Each text is the name of a limit, a key with an override, and a key of a step that waits beside another key.
func TestLimitNamesAndKeysMayBeAnyText(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		texts := []string{
			"$version", "$$ROOT", "a.b.", `"'\ <, >`, "\x01\n\x7f\u2028", " ", strings.Repeat("\x1f", 256), strings.Repeat("😀", 64),
		}
		opts := flow.Options{Limits: map[string]flow.Limit{"steps": {Total: flow.Quota{Concurrency: 10_000}}}}
		for _, text := range texts {
			opts.Limits[text] = flow.Limit{PerKey: flow.Quota{Concurrency: 1, Rate: 1, Per: time.Hour}}
		}
		e := f.engine(opts)
		var steps stepJournal
		stepWithKey := func(name, key string, priority int) call {
			ticket := flow.Ticket{Limit: "steps", Key: key, Priority: priority}
			return func(c *flow.Context) error {
				return flow.Do(c, name, func(context.Context) error { steps.add(key); return nil }, flow.StepOptions{Ticket: ticket})
			}
		}
		w := flow.Register(e, "job", func(c *flow.Context, text string) (int, error) {
			return 0, flow.Parallel(c, stepWithKey("high", text, 100), stepWithKey("low", text, -100))
		})
		for i, text := range texts {
			require.NoError(t, e.SetQuota(f.ctx(), "steps", text, &flow.Quota{Concurrency: math.MinInt}))
			for _, id := range []string{"first", "second"} {
				_, err := w.Start(f.ctx(), fmt.Sprint(id, i), text, flow.StartOptions{Ticket: flow.Ticket{Limit: text, Key: text}})
				require.NoError(t, err)
			}
		}
		f.drain(e)
		for i, text := range texts {
			requireWaitsFor(f, e, fmt.Sprint("first", i), "limit steps "+text)
			require.NoError(t, e.SetQuota(f.ctx(), "steps", text, nil))
		}
		f.drain(e)
		require.ElementsMatch(t, slices.Concat(texts, texts), steps.all())
		for i, text := range texts {
			requireWaitsFor(f, e, fmt.Sprint("second", i), "limit "+text+" "+text)
		}

		f.clock.Advance(2 * time.Hour)
		f.drain(e)
		require.Len(t, steps.all(), 4*len(texts))
		all, err := e.LimitStats(f.ctx())
		require.NoError(t, err)
		require.Len(t, all, len(opts.Limits))
		for _, stats := range all {
			require.Equal(t, flow.LimitStats{Name: stats.Name, Limit: opts.Limits[stats.Name]}, stats)
		}
	})
}

func TestLimitWithExtremeRatesWorks(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	for name, c := range map[string]struct {
		quota flow.Quota
		done  int
	}{
		"HighestRate":    {flow.Quota{Rate: math.MaxInt, Per: math.MaxInt64}, 2},
		"LongestPeriod":  {flow.Quota{Rate: 1, Per: math.MaxInt64}, 1},
		"ShortestPeriod": {flow.Quota{Rate: 1, Per: 1}, 2},
	} {
		t.Run(name, func(t *testing.T) {
			withLimits(t, func(t *testing.T, f *fixture) {
				e := f.engine(limitOf(flow.Limit{Total: c.quota, PerKey: c.quota}))
				var steps stepJournal
				w := registerProcedure(e, "job", steps.step("work"))
				enqueue(f, w, "a", "k", 0)
				enqueue(f, w, "b", "k", 0)
				f.clock.RunFor(t, time.Minute, e)
				require.Len(t, steps.all(), c.done)
			})
		})
	}
}

func TestLimitInTheDefaultStepOptionsAppliesUnlessAStepHasItsOwn(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{
			Limits: map[string]flow.Limit{"l": {}, "other": {}}, Step: flow.StepOptions{Ticket: flow.Ticket{Limit: "other", Key: "k"}},
		})
		var steps stepJournal
		start(f, registerProcedure(e, "job", inOrder(func(c *flow.Context) error { return steps.doLimited(c, "own") }, steps.step("default"))),
			"a", 0)
		require.NoError(t, e.SetQuota(f.ctx(), "other", "", &flow.Quota{Concurrency: -1}))
		setConcurrency(f, e, -1)
		f.drain(e)
		requireWaitsFor(f, e, "a", "limit l") // nothing of the default ticket, not even its key

		setConcurrency(f, e, 1)
		f.drain(e)
		requireWaitsFor(f, e, "a", "limit other k")

		require.NoError(t, e.SetQuota(f.ctx(), "other", "", nil))
		f.drain(e)
		require.Equal(t, []string{"a own", "default"}, steps.all())
	})
}

// startUnderTicketedAncestor starts "run", which holds a slot of "l", with a chain of that many descendants. Only the last
// run of the chain calls leaf, and it belongs to leafEngine.
func startUnderTicketedAncestor(f *fixture, e, leafEngine *flow.Engine, descendants int, leaf call) (leafID string) {
	w := registerProcedure(leafEngine, "leaf", leaf)
	for i := range descendants {
		child := w
		w = registerProcedure(e, fmt.Sprint("ancestor", i), func(c *flow.Context) error {
			_, err := flow.RunChild(c, child, c.RunID()+"/child", 0)
			return err
		})
	}
	enqueue(f, w, "run", "key of the run", 0)
	return "run" + strings.Repeat("/child", descendants)
}

func TestLimitOfTheRunOrAnAncestorBlocksAStep(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	for descendants, name := range []string{"Run", "Parent", "Grandparent"} {
		t.Run(name, func(t *testing.T) {
			withLimits(t, func(t *testing.T, f *fixture) {
				e := f.engine(concurrencyOf(2)) // a free slot changes nothing, because other runs could take it
				var steps stepJournal
				id := startUnderTicketedAncestor(f, e, e, descendants, func(c *flow.Context) error { return steps.doLimited(c, "work") })
				f.drain(e)
				requireBlockedBy(f, e, id, `StepOptions.Ticket.Limit: must not be "l"`)
				require.Empty(t, steps.all())
				require.Equal(t, 1, statsOf(f, e).Holders)
			})
		})
	}
}

func TestLimitOfAnAncestorStillBlocksAStepAfterContinueAsNew(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		e, hasContinued := f.engine(concurrencyOf(1)), false
		id := startUnderTicketedAncestor(f, e, e, 1, func(c *flow.Context) error {
			if !hasContinued {
				hasContinued = true
				return flow.ContinueAsNew(1)
			}
			return new(stepJournal).doLimited(c, "work")
		})
		f.drain(e)
		requireBlockedBy(f, e, id, "StepOptions.Ticket.Limit")
	})
}

func TestLimitWithTheSameNameInAnotherQueueIsAnotherLimit(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		opts := concurrencyOf(1)
		e := f.engine(opts)
		opts.Queue = "second"
		second := f.engine(opts)
		var steps stepJournal
		id := startUnderTicketedAncestor(f, e, second, 1, func(c *flow.Context) error { return steps.doLimited(c, "work") })
		f.clock.RunUntilIdle(t, e, second)
		f.requireStatus(e, "run", "DONE")
		require.Equal(t, []string{id + " work"}, steps.all())
	})
}

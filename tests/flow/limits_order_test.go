package flow_test

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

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

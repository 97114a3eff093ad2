package flow_test

import (
	"context"
	"fmt"
	"math"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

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

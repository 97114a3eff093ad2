package flow_test

import (
	"context"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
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

package main

import (
	"context"
	"math/rand/v2"
	"sync/atomic"
	"time"

	"go.mongodb.org/mongo-driver/v2/event"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/bench/peers/internal/jobs"
)

// runWaits measures the paths that are slow if they wait for a poll, and the load of idle engines.
func runWaits(ctx context.Context) error {
	replicaSet, err := openReplicaSet("bench/peers SUITE=waits")
	if err != nil {
		return err
	}
	defer replicaSet.close()
	results, err := measureNoop(ctx, waitGroups(), mongostorePeers(replicaSet))
	if err != nil {
		return err
	}
	results.print(waitsTable)
	return publish(func(all *Results) { all.replace("", *results) })
}

// waitGroups has one sample of each delay per round, because a sample takes seconds.
func waitGroups() []rowGroup {
	once := bothRevisions(1)
	perSecond := &metric{"", "commands per second", func(s sample) float64 { return s.Commands }}
	return []rowGroup{
		{defaultSelector, &jobs.Settings{}, []rowSpec{{name: "wait/publish", run: publishDelay, jobs: once, isLatency: true}}},
		{defaultSelector, nil, []rowSpec{
			{name: "wait/start", run: delayRow(jobs.Flow.TimeStartInTransaction), jobs: once, isLatency: true},
			{name: "wait/result", run: slowStepRow(jobs.Flow.TimeResult), jobs: once, isLatency: true},
			{name: "wait/ask", run: slowStepRow(jobs.Flow.TimeAsk), jobs: once, isLatency: true},
			{name: "wait/cancel", run: slowStepRow(jobs.Flow.TimeCancel), jobs: once, isLatency: true},
			{name: "idle/1", run: idleRow(1), jobs: bothRevisions(2), onlyMetric: perSecond},
			{name: "idle/50", run: idleRow(50), jobs: bothRevisions(2), onlyMetric: perSecond},
			{name: "idle/50/run", run: crowdedRow(50), jobs: bothRevisions(24)},
		}},
	}
}

// delayRow measures a delay that a client sees while a flow worker executes its run.
func delayRow(timeRun func(jobs.Flow, context.Context) (time.Duration, error)) workloadFunc {
	return func(ctx context.Context, p openPeer, m *meter) error {
		return withRemoteFlow(ctx, p.peer, 1, m, func(f jobs.Flow) error {
			return m.measureDelay(ctx, idlePause, func(ctx context.Context) (time.Duration, error) { return timeRun(f, ctx) })
		})
	}
}

// slowStepRow is a delayRow with a step of 1 to 2 s. The time is random, so that the samples meet different phases of any poll.
func slowStepRow(timeRun func(jobs.Flow, context.Context, time.Duration) (time.Duration, error)) workloadFunc {
	return delayRow(func(f jobs.Flow, ctx context.Context) (time.Duration, error) {
		return timeRun(f, ctx, time.Second+rand.N(time.Second))
	})
}

// idleRow counts the commands of engines without work. Each job is one interval between their polls.
func idleRow(engines int) workloadFunc {
	const pollInterval = 5 * time.Second
	return func(ctx context.Context, p openPeer, m *meter) error {
		var commands atomic.Int64 // the server would also count the driver's heartbeats
		monitor := &event.CommandMonitor{Started: func(context.Context, *event.CommandStartedEvent) { commands.Add(1) }}
		return withIdleEngines(ctx, p.peer, engines, options.Client().SetMonitor(monitor), func(string) error {
			before := commands.Load()
			period := time.Duration(m.jobs) * pollInterval
			time.Sleep(period)
			m.result.Commands = float64(commands.Load()-before) / period.Seconds()
			return nil
		})
	}
}

// crowdedRow measures a lone caller's workflows, for which many engines compete.
func crowdedRow(engines int) workloadFunc {
	return func(ctx context.Context, p openPeer, m *meter) error {
		return withIdleEngines(ctx, p.peer, engines, options.Client(), func(uri string) error {
			return withFlowAt(ctx, p.name, uri, jobs.FlowSettings{}, options.Client(), func(f jobs.Flow) error {
				return measureWorkflows(ctx, f, 1, m)
			})
		})
	}
}

// withIdleEngines calls use while n engines, each with its own client, run on a fresh database.
func withIdleEngines(ctx context.Context, p peer, n int, opts *options.ClientOptions, use func(uri string) error) error {
	uri, err := p.recreateDatabase(ctx, "flow")
	if err != nil {
		return err
	}
	var launch func(n int) error
	launch = func(n int) error {
		if n == 0 {
			time.Sleep(time.Second) // the commands of an engine's start must not count
			return use(uri)
		}
		return withFlowAt(ctx, p.name, uri, jobs.FlowSettings{}, opts, launchAnd(ctx, func(jobs.Flow) error { return launch(n - 1) }))
	}
	return launch(n)
}

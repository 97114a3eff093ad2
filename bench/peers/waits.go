package main

import (
	"context"
	"sync/atomic"
	"time"

	"go.mongodb.org/mongo-driver/v2/event"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/bench/peers/internal/jobs"
)

// runWaits measures the paths that are slow if they wait for a poll, and the load of an idle engine.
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

// waitGroups has one sample of each delay per round, each with a new worker process.
func waitGroups() []rowGroup {
	once := bothRevisions(1)
	perSecond := &metric{"", "commands per second", func(s sample) float64 { return s.Commands }}
	return []rowGroup{
		{defaultSelector, &jobs.Settings{}, []rowSpec{latencyRow("wait/publish", publishDelay, once)}},
		{defaultSelector, nil, []rowSpec{
			latencyRow("wait/start", startDelay, once),
			{name: "idle/1", run: idleCommands, jobs: bothRevisions(2), onlyMetric: perSecond},
		}},
	}
}

// startDelay measures the time from the commit of a driver's transaction until a flow worker begins its run's step.
func startDelay(ctx context.Context, p openPeer, m *meter) error {
	return withRemoteFlow(ctx, p.peer, m, func(f jobs.Flow) error { return m.measureDelay(ctx, idlePause, f.TimeStartInTransaction) })
}

// idleCommands counts the commands of an engine without work. Each job is one interval between its polls.
func idleCommands(ctx context.Context, p openPeer, m *meter) error {
	const pollInterval = 5 * time.Second
	uri, err := p.recreateDatabase(ctx, "flow")
	if err != nil {
		return err
	}
	var commands atomic.Int64 // the server would also count the driver's heartbeats
	monitor := &event.CommandMonitor{Started: func(context.Context, *event.CommandStartedEvent) { commands.Add(1) }}
	return withFlowAt(ctx, p.name, uri, jobs.FlowSettings{}, options.Client().SetMonitor(monitor), launchAnd(ctx, func(jobs.Flow) error {
		time.Sleep(time.Second) // the commands of the engine's start must not count
		commands.Store(0)
		period := time.Duration(m.jobs) * pollInterval
		time.Sleep(period)
		m.result.Commands = float64(commands.Load()) / period.Seconds()
		return nil
	}))
}

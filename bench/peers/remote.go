package main

import (
	"context"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/bench/peers/internal/jobs"
)

// In these rows, the benchmark's process only starts runs and waits for them, as a web server does. Flow workers execute them.

var strictFlow = jobs.FlowSettings{IsStrict: true}

// slowStepTime exceeds the half second after which an activation stores its replies in any case.
const slowStepTime = 700 * time.Millisecond

func remoteRows() []rowSpec {
	sparse, frequent := dbosPolls{50 * time.Millisecond, 20 * time.Millisecond}, dbosPolls{fastestPollInterval, fastestPollInterval}
	return []rowSpec{
		{name: "flow/remote/concurrent", run: remoteWorkflowRow(jobs.Concurrency, sparse), jobs: jobCounts{1_500, 1_500, 0, 750}},
		{name: "flow/remote/single", run: remoteWorkflowRow(1, frequent), jobs: jobCounts{60, 60, 0, 60}},
		{name: "flow/remote/ask", run: askRow(0), jobs: bothRevisions(21), isLatency: true},
		{name: "flow/remote/ask/slow", run: askRow(slowStepTime), jobs: bothRevisions(21), isLatency: true},
	}
}

func bothRevisions(n int) jobCounts { return jobCounts{mongostore: n, base: n} }

// withRemoteFlow calls use with an engine that executes nothing, on a fresh database.
func withRemoteFlow(ctx context.Context, p peer, workers int, m *meter, use func(jobs.Flow) error) error {
	uri, err := p.recreateDatabase(ctx, "flow")
	if err != nil {
		return err
	}
	return withFlowAt(ctx, p.name, uri, strictFlow, options.Client(), func(f jobs.Flow) error {
		return withFlowWorkers(ctx, workers, p.name, uri, m, func() error { return use(f) })
	})
}

// remoteWorkflowRow is like workflowRow. Frequent polls suit a lone caller of DBOS, but slow down concurrent ones.
func remoteWorkflowRow(callers int, polls dbosPolls) workloadFunc {
	return func(ctx context.Context, p openPeer, m *meter) error {
		if p.name == dbosName {
			return withDBOSQueue(ctx, p.peer, polls, m, func(w jobs.Workflows) error { return measureWorkflows(ctx, w, callers, m) })
		}
		return withRemoteFlow(ctx, p.peer, 1, m, func(f jobs.Flow) error { return measureWorkflows(ctx, f, callers, m) })
	}
}

// askRow measures the time until Ask returns, for runs that are suspended.
func askRow(stepTime time.Duration) workloadFunc {
	return func(ctx context.Context, p openPeer, m *meter) error {
		return withRemoteFlow(ctx, p.peer, 1, m, func(f jobs.Flow) error {
			return measureSuspendedRuns(ctx, m, func(ctx context.Context) (jobs.Call, error) { return f.StartAnswering(ctx, stepTime) })
		})
	}
}

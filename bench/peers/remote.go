package main

import (
	"context"
	"fmt"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/bench/peers/internal/jobs"
)

// In these rows, the benchmark's process only starts runs and waits for them, as a web server does. Flow workers execute them.

var strictFlow = jobs.FlowSettings{IsStrict: true}

// slowStepTime exceeds the half second after which an activation stores its replies in any case.
const slowStepTime = 700 * time.Millisecond

func remoteRows() []rowSpec {
	both := func(n int) jobCounts { return jobCounts{mongostore: n, base: n} }
	rows := []rowSpec{
		{name: "flow/remote/concurrent", run: remoteWorkflowRow(jobs.Concurrency, 50*time.Millisecond), jobs: jobCounts{1_500, 1_500, 0, 750}},
		{name: "flow/remote/single", run: remoteWorkflowRow(1, fastestPollInterval), jobs: jobCounts{60, 60, 0, 60}},
		{name: "flow/remote/ask", run: askRow(0), jobs: both(21), isLatency: true},
		{name: "flow/remote/ask/slow", run: askRow(slowStepTime), jobs: both(9), isLatency: true},
		{name: "flow/children/one", run: childrenRow(1), jobs: both(1_000)},
		{name: "flow/children/three", run: childrenRow(3), jobs: both(1_000)},
	}
	for _, n := range []int{100, 1_000} {
		rows = append(rows,
			rowSpec{name: fmt.Sprint("flow/history/wake/", n), run: lastChildRow, jobs: both(n), onlyMetric: &documentsMetric},
			rowSpec{name: fmt.Sprint("flow/history/ask/", n), run: lastRequestRow, jobs: both(n), onlyMetric: &bytesMetric})
	}
	return rows
}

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
func remoteWorkflowRow(callers int, dbosPoll time.Duration) workloadFunc {
	return func(ctx context.Context, p openPeer, m *meter) error {
		if p.name == dbosName {
			return withDBOSQueue(ctx, p.peer, dbosPoll, m, func(w jobs.Workflows) error { return measureWorkflows(ctx, w, callers, m) })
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

// childrenRow measures one parent. Each of its children is a job.
func childrenRow(workers int) workloadFunc {
	return func(ctx context.Context, p openPeer, m *meter) error {
		return withRemoteFlow(ctx, p.peer, workers, m, func(f jobs.Flow) error {
			return m.Measure(ctx, func() error { return f.RunChildren(ctx, m.jobs) })
		})
	}
}

// lastChildRow measures the end of one child, after m.jobs others.
func lastChildRow(ctx context.Context, p openPeer, m *meter) error {
	return withRemoteFlow(ctx, p.peer, 1, m, func(f jobs.Flow) error {
		finish, err := f.StartParent(ctx, m.jobs)
		if err != nil {
			return err
		}
		return m.measureOne(ctx, finish)
	})
}

// lastRequestRow measures one request, after m.jobs others. One process asks and answers, so that no poll counts.
func lastRequestRow(ctx context.Context, p openPeer, m *meter) error {
	return withFlow(ctx, p.peer, strictFlow, options.Client(), func(f jobs.Flow) error {
		ask, err := f.StartAnswering(ctx, 0)
		if err == nil {
			err = jobs.RunWithCallers(ctx, 1, m.jobs, ask)
		}
		if err != nil {
			return err
		}
		return m.measureOne(ctx, ask)
	})
}

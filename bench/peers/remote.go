package main

import (
	"context"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/bench/peers/internal/jobs"
)

// In these rows, the benchmark's process only starts runs and waits for them, as a web server does. A flow worker executes them.

func remoteRows() []rowSpec {
	return []rowSpec{
		{name: "flow/remote/concurrent", run: remoteWorkflowRow(jobs.Concurrency, sparsePolls), jobs: jobCounts{1_500, 1_500, 0, 750}},
		{name: "flow/remote/single", run: remoteWorkflowRow(1, frequentPolls), jobs: jobCounts{60, 60, 0, 60}},
	}
}

func bothRevisions(n int) jobCounts { return jobCounts{mongostore: n, base: n} }

// withRemoteFlow calls use with an engine that executes nothing, on a fresh database.
func withRemoteFlow(ctx context.Context, p peer, m *meter, use func(jobs.Flow) error) error {
	uri, err := p.recreateDatabase(ctx, "flow")
	if err != nil {
		return err
	}
	return withFlowAt(ctx, p.name, uri, jobs.FlowSettings{}, options.Client(), func(f jobs.Flow) error {
		return withFlowWorker(ctx, p.name, uri, m, func() error { return use(f) })
	})
}

// withRemoteWorkflows calls use with a client of the peer, whose workflows one flow worker executes.
func withRemoteWorkflows(ctx context.Context, p peer, polls dbosPolls, m *meter, use func(jobs.RemoteWorkflows) error) error {
	if p.name == dbosName {
		return withDBOSQueue(ctx, p, polls, m, use)
	}
	return withRemoteFlow(ctx, p, m, func(f jobs.Flow) error { return use(f) })
}

// remoteWorkflowRow is like workflowRow. Frequent polls suit a lone caller of DBOS, but slow down concurrent ones.
func remoteWorkflowRow(callers int, polls dbosPolls) workloadFunc {
	return func(ctx context.Context, p openPeer, m *meter) error {
		return withRemoteWorkflows(ctx, p.peer, polls, m, func(w jobs.RemoteWorkflows) error { return measureWorkflows(ctx, w, callers, m) })
	}
}

// askLatency measures the time until Ask returns. Each request goes to another suspended run.
func askLatency(ctx context.Context, p openPeer, m *meter) error {
	return withRemoteWorkflows(ctx, p.peer, requestPolls, m, func(w jobs.RemoteWorkflows) error {
		asks := make(chan jobs.Call, m.jobs)
		err := jobs.RunConcurrently(ctx, m.jobs, func(ctx context.Context) error {
			ask, err := w.StartAnswering(ctx)
			asks <- ask
			return err
		})
		if err != nil {
			return err
		}
		return m.measureLatency(ctx, claimPause, func(ctx context.Context) error { return (<-asks)(ctx) }, now)
	})
}

// remoteSignalLatency measures the time from the call of Signal to the start of the run's next step. DBOS's signals wait for no poll.
func remoteSignalLatency(ctx context.Context, p openPeer, m *meter) error {
	return withRemoteWorkflows(ctx, p.peer, sparsePolls, m, func(w jobs.RemoteWorkflows) error { return measureTimedRuns(ctx, w, m) })
}

func measureTimedRuns(ctx context.Context, engine jobs.RemoteWorkflows, m *meter) error {
	waiting := make(chan jobs.TimedRun, m.jobs)
	err := jobs.RunConcurrently(ctx, m.jobs, func(ctx context.Context) error {
		run, err := engine.StartTimed(ctx)
		waiting <- run
		return err
	})
	if err != nil {
		return err
	}
	var run jobs.TimedRun
	signal := func(ctx context.Context) error {
		run = <-waiting
		return run.Signal(ctx)
	}
	stepStart := func() (time.Time, error) {
		claimPause() // polls for the result would compete with the worker for the cores
		return run.StepStart(ctx)
	}
	if err := m.measureLatency(ctx, claimPause, signal, stepStart); err != nil {
		return err
	}
	return expectSuccessfulWorkflows(ctx, engine, m.jobs)
}

package main

import (
	"context"
	"slices"
	"time"

	"github.com/execstore/mongostore/bench/peers/internal/jobs"
)

// rowGroup is a sequence of rows with the same settings.
type rowGroup struct {
	selector string         // the name in BENCH_PEERS that selects the group
	settings *jobs.Settings // of the engine that each peer opens for all rows; nil if the rows open their own
	rows     []rowSpec
}

// The names in BENCH_PEERS that select mongostore with some settings.
const (
	defaultSelector = "default"
	tunedSelector   = "tuned"
)

// rowSpec is a workload that is measured for each peer.
type rowSpec struct {
	name       string
	run        workloadFunc
	jobs       jobCounts
	duration   time.Duration // of a row that runs for a fixed time
	isLatency  bool          // the row yields the median time of a job instead of a rate
	onlyMetric *metric       // the row yields this count instead of times
	needs      string        // the row that enqueues this row's jobs, or whose samples this row borrows
	borrowed   string        // a peer that is not measured again, but whose samples of the row needs count for this row
}

type workloadFunc = func(ctx context.Context, p openPeer, m *meter) error

// jobCounts is the size of each peer's workload in one round; 0 skips the peer. Slower peers get fewer jobs to save
// time, because all published values are per job.
type jobCounts struct{ mongostore, base, river, dbos int }

func (c jobCounts) of(peer string) int {
	return map[string]int{mongostoreName: c.mongostore, baseName: c.base, riverName: c.river, dbosName: c.dbos}[peer]
}

func enqueueJobs(ctx context.Context, p openPeer, m *meter) error {
	return m.Measure(ctx, func() error { return jobs.RunConcurrently(ctx, m.jobs, p.engine.Enqueue) })
}

// workloadOf adapts a method of jobs.Engine.
func workloadOf(method func(jobs.Engine, context.Context, jobs.Meter) error) workloadFunc {
	return func(ctx context.Context, p openPeer, m *meter) error { return method(p.engine, ctx, m) }
}

// throughputRows returns the rows that every comparison with river has.
func throughputRows(suffix string, backlog, chains jobCounts) []rowSpec {
	return []rowSpec{
		{name: "enqueue" + suffix, run: enqueueJobs, jobs: backlog},
		{name: "drain" + suffix, run: workloadOf(jobs.Engine.Drain), jobs: backlog, needs: "enqueue" + suffix},
		{name: "chain" + suffix, run: workloadOf(jobs.Engine.RunChains), jobs: chains},
	}
}

const latencyJobs = 9

func latencyRow(name string, run workloadFunc, counts jobCounts) rowSpec {
	return rowSpec{name: name, run: run, jobs: counts, isLatency: true}
}

// noopGroups returns the rows of `make bench/peers`, in the order in which they run.
func noopGroups() []rowGroup {
	return []rowGroup{
		rawWriteGroup(300),
		defaultGroup(),
		{defaultSelector, nil, slices.Concat(
			flowRows("flow/concurrent", jobs.Concurrency, jobCounts{1_500, 1_500, 0, 750}),
			flowRows("flow/single", 1, jobCounts{100, 100, 0, 100}),
			limitedRows(),
			remoteRows(),
		)},
		tunedGroup(),
	}
}

// loneSamples is the number of samples of a latency row in loneGroups.
const loneSamples = 13

// loneGroups returns the rows with little load, which need no transactions. runs is the size of the row with one caller.
func loneGroups(runs int) []rowGroup {
	const n = loneSamples
	withDBOS := jobCounts{n, n, 0, n}
	return []rowGroup{
		rawWriteGroup(50),
		{defaultSelector, nil, []rowSpec{
			latencyRow("flow/child", childLatency, withDBOS),
			{name: "flow/remote/single", run: remoteWorkflowRow(1, frequentPolls), jobs: jobCounts{runs, runs, 0, runs}},
			latencyRow("flow/remote/signal", remoteSignalLatency, withDBOS),
			latencyRow("flow/remote/ask", askLatency, withDBOS),
		}},
		{defaultSelector, &jobs.Settings{}, []rowSpec{latencyRow("latency/remote", remoteLatency, jobCounts{n, n, n, 0})}},
	}
}

// standaloneGroups returns the rows of `make bench/peers SUITE=standalone`.
func standaloneGroups() []rowGroup { return loneGroups(100) }

// memberGroups returns the rows of `make bench/peers SUITE=members`.
func memberGroups() []rowGroup {
	const n = loneSamples
	return append(loneGroups(10), rowGroup{defaultSelector, &jobs.Settings{}, []rowSpec{
		latencyRow("outbox/latency/remote", outboxLatency, jobCounts{n, n, n, 0}),
	}})
}

func rawWriteGroup(writes int) rowGroup {
	return rowGroup{defaultSelector, nil, []rowSpec{latencyRow("write/busy", rawWriteLatency, jobCounts{mongostore: writes, river: writes})}}
}

func defaultGroup() rowGroup {
	const n = latencyJobs
	events := jobCounts{1_500, 1_500, 1_500, 0}
	return rowGroup{defaultSelector, &jobs.Settings{}, slices.Concat(
		throughputRows("", jobCounts{10_000, 10_000, 2_000, 0}, jobCounts{200, 200, 500, 0}),
		[]rowSpec{
			latencyRow("latency/local", localLatency, jobCounts{n, n, n, 0}),
			latencyRow("latency/remote", remoteLatency, jobCounts{n, n, n, 0}),
			{name: "outbox/publish", run: workloadOf(jobs.Engine.Publish), jobs: events},
			{name: "outbox/drain", run: workloadOf(jobs.Engine.DrainPublished), jobs: events, needs: "outbox/publish"},
		},
	)}
}

func tunedGroup() rowGroup {
	return rowGroup{tunedSelector, &jobs.Settings{IsTuned: true}, append(
		throughputRows("/tuned", jobCounts{10_000, 0, 10_000, 0}, jobCounts{800, 0, 800, 0}),
		latencyRow("latency/remote/tuned", remoteLatency, jobCounts{latencyJobs, 0, latencyJobs, 0}),
	)}
}

// flowRows returns a row of ordinary steps and one of pipelined steps. DBOS has no pipelining, so both rows
// compare with its ordinary steps.
func flowRows(name string, callers int, counts jobCounts) []rowSpec {
	return []rowSpec{
		{name: name, run: workflowRow(callers, jobs.FlowSettings{}), jobs: counts},
		{
			name: name + "/pipelined", run: workflowRow(callers, jobs.FlowSettings{IsPipelined: true}),
			jobs: jobCounts{mongostore: counts.mongostore, base: counts.base}, needs: name, borrowed: dbosName,
		},
	}
}

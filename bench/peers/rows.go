package main

import (
	"context"
	"fmt"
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
	equalSelector   = "equal"
	tunedSelector   = "tuned"
)

// rowSpec is a workload that is measured for each peer.
type rowSpec struct {
	name       string
	run        workloadFunc
	jobs       jobCounts
	duration   time.Duration     // of a row that runs for a fixed time
	isLatency  bool              // the row yields the median time of a job instead of a rate
	onlyMetric *metric           // the row yields this count instead of times
	needs      string            // the row that enqueues this row's jobs, or that baselines refers to
	baselines  map[string]string // maps a name to the peer of the row needs whose samples this row is compared with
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

func latencyRows(suffix string, local, remote jobCounts) []rowSpec {
	return []rowSpec{
		{name: "latency/local" + suffix, run: localLatency, jobs: local, isLatency: true},
		{name: "latency/remote" + suffix, run: remoteLatency, jobs: remote, isLatency: true},
	}
}

// noopGroups returns the rows of `make bench/peers`, in the order in which they run.
func noopGroups() []rowGroup {
	return []rowGroup{
		rawWriteGroup(300, latencyJobs),
		defaultGroup(),
		{defaultSelector, nil, slices.Concat(
			concurrentFlowRows(), loneFlowRows(100, 21), fewCallerRows(), wakeRows(), limitedRows(), remoteRows(),
		)},
		equalGroup(4, 2_000, 200),
		equalGroup(100, 5_000, 500),
		tunedGroup(),
	}
}

// loneSamples is the number of samples of a latency row in loneGroups.
const loneSamples = 13

// loneGroups returns the rows with little load, which need no transactions. runs is the size of the rows with one caller.
func loneGroups(runs int) []rowGroup {
	const n = loneSamples
	withDBOS := jobCounts{n, n, 0, n}
	return []rowGroup{
		rawWriteGroup(50, n),
		{defaultSelector, nil, append(loneFlowRows(runs, n), []rowSpec{
			{name: "flow/three", run: sleepingRow(3), jobs: jobCounts{24, 24, 0, 24}},
			{name: "flow/child", run: childLatency, jobs: withDBOS, isLatency: true},
			{name: "flow/actions", run: actionsLatency, jobs: bothRevisions(n), isLatency: true},
			{name: "flow/ticket", run: limitedStepDelay, jobs: bothRevisions(n), isLatency: true},
			{name: "flow/remote/single", run: remoteWorkflowRow(1, frequentPolls), jobs: jobCounts{runs, runs, 0, runs}},
			{name: "flow/remote/signal", run: remoteSignalLatency, jobs: withDBOS, isLatency: true},
			{name: "flow/remote/ask", run: askRow(0), jobs: withDBOS, isLatency: true},
		}...)},
		{defaultSelector, &jobs.Settings{}, latencyRows("", jobCounts{n, n, n, n}, jobCounts{n, n, n, 0})},
	}
}

// standaloneGroups returns the rows of `make bench/peers SUITE=standalone`.
func standaloneGroups() []rowGroup { return loneGroups(100) }

// memberGroups returns the rows of `make bench/peers SUITE=members`.
func memberGroups() []rowGroup {
	const n = loneSamples
	return append(loneGroups(10), rowGroup{defaultSelector, &jobs.Settings{}, []rowSpec{
		{name: "outbox/latency/remote", run: outboxLatency, jobs: jobCounts{n, n, n, 0}, isLatency: true},
	}})
}

func rawWriteGroup(busy, idle int) rowGroup {
	return rowGroup{defaultSelector, nil, []rowSpec{
		{name: "write/busy", run: rawWriteRow(noPause), jobs: jobCounts{mongostore: busy, river: busy}, isLatency: true},
		{name: "write/idle", run: rawWriteRow(idlePause), jobs: jobCounts{mongostore: idle, river: idle}, isLatency: true},
	}}
}

// defaultGroup omits DBOS from the rows that use its queue, which it polls only once a second by default.
func defaultGroup() rowGroup {
	const n = latencyJobs
	events := jobCounts{1_500, 1_500, 1_500, 0}
	return rowGroup{defaultSelector, &jobs.Settings{}, slices.Concat(
		throughputRows("", jobCounts{10_000, 10_000, 2_000, 0}, jobCounts{200, 200, 500, 0}),
		latencyRows("", jobCounts{n, n, n, n}, jobCounts{n, n, n, 0}),
		[]rowSpec{
			{name: "outbox/publish", run: workloadOf(jobs.Engine.Publish), jobs: events},
			{name: "outbox/drain", run: workloadOf(jobs.Engine.DrainPublished), jobs: events, needs: "outbox/publish"},
			{name: stepsRow, run: workloadOf(jobs.Engine.RunSteps), jobs: jobCounts{500, 500, 0, 150}},
		},
	)}
}

func equalGroup(workers, backlog, chains int) rowGroup {
	return rowGroup{equalSelector, &jobs.Settings{Workers: workers}, throughputRows(fmt.Sprint("/equal/", workers),
		jobCounts{mongostore: backlog, river: backlog}, jobCounts{mongostore: chains, river: chains})}
}

func tunedGroup() rowGroup {
	const n = latencyJobs
	return rowGroup{tunedSelector, &jobs.Settings{IsTuned: true}, slices.Concat(
		throughputRows("/tuned", jobCounts{10_000, 0, 10_000, 1_500}, jobCounts{800, 0, 800, 0}),
		latencyRows("/tuned", jobCounts{n, 0, n, 0}, jobCounts{n, 0, n, n}),
	)}
}

const stepsRow = "steps"

func concurrentFlowRows() []rowSpec {
	rows := flowRows("flow/concurrent", jobs.Concurrency, jobCounts{1_500, 1_500, 0, 750})
	rows[0].needs = stepsRow
	rows[0].baselines = map[string]string{stepsRow: mongostoreName}
	return rows
}

func loneFlowRows(runs, signals int) []rowSpec {
	signal := rowSpec{name: "flow/signal", run: signalLatency, jobs: bothRevisions(signals), isLatency: true}
	return append(flowRows("flow/single", 1, jobCounts{runs, runs, 0, runs}), signal)
}

// fewCallerRows have too few callers for large batches.
func fewCallerRows() []rowSpec {
	return []rowSpec{{name: "flow/four", run: workflowRow(4, jobs.FlowSettings{}), jobs: jobCounts{400, 400, 0, 400}}}
}

func wakeRows() []rowSpec {
	return []rowSpec{
		{name: "flow/wake/5", run: wakeRow(5), jobs: bothRevisions(1_000)},
		{name: "flow/wake/100", run: wakeRow(100), jobs: bothRevisions(200)},
	}
}

// flowRows returns a row of ordinary steps and one of pipelined steps. DBOS has no pipelining, so both rows
// compare with its ordinary steps.
func flowRows(name string, callers int, counts jobCounts) []rowSpec {
	return []rowSpec{
		{name: name, run: workflowRow(callers, jobs.FlowSettings{}), jobs: counts},
		{
			name: name + "/pipelined", run: workflowRow(callers, jobs.FlowSettings{IsPipelined: true}),
			jobs: jobCounts{mongostore: counts.mongostore, base: counts.base}, needs: name, baselines: map[string]string{dbosName: dbosName},
		},
	}
}

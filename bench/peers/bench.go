package main

import (
	"context"
	"fmt"
	"runtime"
	"runtime/pprof"
	"slices"
	"strings"
	"time"

	"github.com/execstore/mongostore/bench/peers/internal/jobs"
)

// noopBench runs the rows with no-op handlers. Each round measures every row once per peer. The order of the
// peers alternates, so that noise affects all peers alike.
type noopBench struct {
	short, publish bool
	prefix         string
	rounds         int
	peers          []peer
}

// openPeer is a peer with its database for one round.
type openPeer struct {
	peer
	engine jobs.Engine
	uri    string
}

// rowSpec is a workload that is measured for each peer.
type rowSpec struct {
	name       string
	jobs       int    // jobs per round
	requiredBy string // the row that consumes this row's jobs, or has it as its baseline
	run        func(ctx context.Context, s openPeer, m *meter) error
}

var noopRows = []rowSpec{
	{"enqueue", 10_000, "drain", func(ctx context.Context, s openPeer, m *meter) error {
		return m.Measure(ctx, func() error { return jobs.RunConcurrently(ctx, m.jobs, s.engine.Enqueue) })
	}},
	{"drain", 10_000, "", func(ctx context.Context, s openPeer, m *meter) error { return s.engine.Drain(ctx, m) }},
	{"chain", 600, "", func(ctx context.Context, s openPeer, m *meter) error { return s.engine.RunChains(ctx, m) }},
	{stepsRow, 600, flowConcurrentRow, func(ctx context.Context, s openPeer, m *meter) error { return s.engine.RunSteps(ctx, m) }},
	{flowConcurrentRow, 2000, "", workflowRow(jobs.Concurrency)},
	{flowSingleRow, 200, "", workflowRow(1)},
	{"latency/local", 15, "", localLatency},
	{"latency/remote", 15, "", remoteLatency},
	{"outbox/publish", 10_000, "outbox/drain", func(ctx context.Context, s openPeer, m *meter) error { return s.engine.Publish(ctx, m) }},
	{"outbox/drain", 10_000, "", func(ctx context.Context, s openPeer, m *meter) error { return s.engine.DrainPublished(ctx, m) }},
}

const (
	noopRounds = 5 // not counting one warm-up round
	rowTimeout = 5 * time.Minute
)

// jobsFor returns the size of a peer's workload, or 0 to skip it. Slow workloads get fewer jobs, to keep the
// run short; all published values are per job.
func (r rowSpec) jobsFor(peer string) int {
	switch {
	case strings.HasPrefix(r.name, "latency"):
		if strings.HasSuffix(peer, beforeSuffix) {
			return 0
		}
	case isFlowRow(r.name):
		if peer == riverName || strings.HasSuffix(peer, beforeSuffix) {
			return 0
		}
	case peer == dbosName:
		return r.jobs / 3
	case strings.HasPrefix(r.name, "outbox") && peer != riverName:
		return r.jobs / 5
	}
	return r.jobs
}

// samples holds the results of all rounds, by row and then by peer.
type samples map[string]map[string][]sample

func (b *noopBench) run(ctx context.Context) (samples, error) {
	const smokeJobs, warmUpDivisor = 10, 4
	size := func(n int) int { return n }
	if b.short {
		size = func(n int) int { return min(n, smokeJobs) }
	} else if err := b.runRound(ctx, samples{}, func(n int) int { return n / warmUpDivisor }); err != nil {
		return nil, err
	}
	all := samples{}
	for round := range b.rounds {
		start := time.Now()
		slices.Reverse(b.peers)
		if err := b.runRound(ctx, all, size); err != nil {
			return nil, err
		}
		fmt.Printf("round %d of %d took %s\n", round+1, b.rounds, time.Since(start).Round(time.Second))
	}
	return all, nil
}

// runRound creates a fresh database for each peer and measures all selected rows.
func (b *noopBench) runRound(ctx context.Context, all samples, size func(int) int) error {
	opened, err := b.openPeers(ctx)
	defer func() {
		for _, s := range opened {
			s.engine.Close()
		}
	}()
	if err != nil {
		return err
	}
	for _, r := range noopRows {
		for _, s := range opened {
			m := &meter{jobs: size(r.jobsFor(s.name)), server: s.server}
			if m.jobs == 0 || !b.isSelected(r) {
				continue
			}
			if err := r.measure(ctx, s, m); err != nil {
				return fmt.Errorf("%s of %s: %w", r.name, s.name, err)
			}
			all.add(r.name, s.name, m.result)
		}
	}
	return nil
}

func (r rowSpec) measure(ctx context.Context, s openPeer, m *meter) (err error) {
	ctx, cancel := context.WithTimeout(ctx, rowTimeout)
	defer cancel()
	runtime.GC() // do not charge this peer for the previous peer's garbage
	pprof.Do(ctx, pprof.Labels("row", r.name, "peer", s.name), func(ctx context.Context) { err = r.run(ctx, s, m) })
	return err
}

func (b *noopBench) openPeers(ctx context.Context) (opened []openPeer, err error) {
	for _, p := range b.peers {
		s := openPeer{peer: p}
		if s.uri, err = p.server.recreateDatabase(ctx, "peers_"+strings.ToLower(p.name)); err != nil {
			return opened, err
		}
		if s.engine, err = openEngine(ctx, p.name, s.uri); err != nil {
			return opened, fmt.Errorf("open %s: %w", p.name, err)
		}
		opened = append(opened, s)
	}
	return opened, nil
}

// isSelected reports whether BENCH selects the row, or the row that requires it.
func (b *noopBench) isSelected(r rowSpec) bool {
	return strings.HasPrefix(r.name, b.prefix) || strings.HasPrefix(r.requiredBy, b.prefix)
}

func (all samples) add(row, peer string, got sample) {
	if all[row] == nil {
		all[row] = map[string][]sample{}
	}
	if got != (sample{}) { // an empty sample means that the peer does not support this row
		all[row][peer] = append(all[row][peer], got)
	}
}

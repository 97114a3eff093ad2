package main

import (
	"context"
	"fmt"
	"runtime"
	"slices"
	"strings"
	"time"
)

// noopBench runs the scenarios with no-op handlers. Each round measures every row once per peer. The order of
// the peers alternates, so that noise affects all peers alike.
type noopBench struct {
	short  bool
	prefix string
	peers  []peer
}

// openPeer is a peer with its database for one round.
type openPeer struct {
	peer
	engine engine
	uri    string
}

// rowSpec is a workload that is measured for each peer.
type rowSpec struct {
	name string
	jobs int // jobs per round
	run  func(ctx context.Context, s openPeer, m *meter) error
}

var noopRows = []rowSpec{
	{"enqueue", 10_000, func(ctx context.Context, s openPeer, m *meter) error {
		return m.measure(ctx, func() error { return runConcurrently(ctx, m.jobs, s.engine.enqueue) })
	}},
	{"drain", 10_000, func(ctx context.Context, s openPeer, m *meter) error { return s.engine.drain(ctx, m) }},
	{"chain", 600, func(ctx context.Context, s openPeer, m *meter) error { return s.engine.runChains(ctx, m) }},
	{"steps", 600, func(ctx context.Context, s openPeer, m *meter) error { return s.engine.runSteps(ctx, m) }},
	{"latency/local", 30, localLatency},
	{"latency/remote", 30, remoteLatency},
}

const (
	noopRounds = 7 // not counting one warm-up round
	rowTimeout = 5 * time.Minute
)

// samples holds the results of all rounds, by row and then by peer.
type samples map[string]map[string][]sample

func (b *noopBench) run(ctx context.Context) (samples, error) {
	if b.short {
		all := samples{}
		return all, b.runRound(ctx, all, false)
	}
	all := samples{}
	for round := range 1 + noopRounds {
		if round == 1 {
			all = samples{}
		}
		fmt.Printf("round %d of %d\n", round, noopRounds)
		if err := b.runRound(ctx, all, round%2 == 1); err != nil {
			return nil, err
		}
	}
	return all, nil
}

// runRound creates a fresh database for each peer and measures all selected rows.
func (b *noopBench) runRound(ctx context.Context, all samples, backwards bool) error {
	opened, err := b.openPeers(ctx)
	defer func() {
		for _, s := range opened {
			s.engine.close()
		}
	}()
	if err != nil {
		return err
	}
	if backwards {
		slices.Reverse(opened)
	}
	for _, r := range noopRows {
		if !b.isSelected(r) {
			continue
		}
		for _, s := range opened {
			m := &meter{jobs: r.jobs, server: s.server}
			if b.short {
				m.jobs = 20
			}
			if err := r.measure(ctx, s, m); err != nil {
				return fmt.Errorf("%s of %s: %w", r.name, s.name, err)
			}
			all.add(r.name, s.name, m.result)
		}
	}
	return nil
}

func (r rowSpec) measure(ctx context.Context, s openPeer, m *meter) error {
	ctx, cancel := context.WithTimeout(ctx, rowTimeout)
	defer cancel()
	runtime.GC() // do not charge this peer for the previous peer's garbage
	return r.run(ctx, s, m)
}

func (b *noopBench) openPeers(ctx context.Context) (opened []openPeer, err error) {
	for _, p := range b.peers {
		s := openPeer{peer: p}
		if s.uri, err = p.server.recreateDatabase(ctx, "peers_"+strings.ToLower(p.name)); err != nil {
			return opened, err
		}
		if s.engine, err = engineOpeners[p.name](ctx, s.uri); err != nil {
			return opened, fmt.Errorf("open %s: %w", p.name, err)
		}
		opened = append(opened, s)
	}
	return opened, nil
}

// isSelected reports whether BENCH selects the row. Selecting drain also selects enqueue, which creates its
// jobs.
func (b *noopBench) isSelected(r rowSpec) bool {
	return strings.HasPrefix(r.name, b.prefix) || r.name == "enqueue" && b.prefix == "drain"
}

func (all samples) add(row, peer string, got sample) {
	if all[row] == nil {
		all[row] = map[string][]sample{}
	}
	if got != (sample{}) { // an empty sample means that the peer does not support this row
		all[row][peer] = append(all[row][peer], got)
	}
}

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

// noopBench runs rows with no-op handlers. Each round measures every row once per peer. The order of the
// peers alternates, so that noise affects all peers alike.
type noopBench struct {
	short  bool
	rounds int
	groups []rowGroup
	peers  []peer
}

// openPeer is a peer during one group of rows. The other fields are zero if the group has no settings.
type openPeer struct {
	peer
	engine   jobs.Engine
	uri      string
	settings jobs.Settings
}

const (
	noopRounds = 5 // not counting one warm-up round
	rowTimeout = 5 * time.Minute
)

// samples holds the results of all rounds, by row and then by peer.
type samples map[string]map[string][]sample

// measureNoop measures the rows and peers that the environment selects.
func measureNoop(ctx context.Context, groups []rowGroup, peers []peer) (*NoopResults, error) {
	b, err := noopBenchFromEnv(groups, peers)
	if err != nil {
		return nil, err
	}
	versions, err := versionsOf(ctx, b.peers)
	if err != nil {
		return nil, err
	}
	var got samples
	if err := withCPUProfile(func() (err error) { got, err = b.run(ctx); return err }); err != nil {
		return nil, err
	}
	return &NoopResults{newEnvironment(versions, b.rounds), got.results(b.groups)}, nil
}

func (b *noopBench) run(ctx context.Context) (samples, error) {
	const (
		smokeJobs     = 3
		warmUpDivisor = 8
	)
	size := func(n int) int { return n }
	if b.short {
		size = func(n int) int { return min(n, smokeJobs) }
	} else if err := b.runRound(ctx, "the warm-up round", samples{}, func(n int) int { return n / warmUpDivisor }); err != nil {
		return nil, err
	}
	all := samples{}
	for round := range b.rounds {
		slices.Reverse(b.peers)
		if err := b.runRound(ctx, fmt.Sprintf("round %d of %d", round+1, b.rounds), all, size); err != nil {
			return nil, err
		}
	}
	return all, nil
}

func (b *noopBench) runRound(ctx context.Context, name string, all samples, size func(int) int) error {
	start := time.Now()
	for _, g := range b.groups {
		if err := b.runGroup(ctx, g, all, size); err != nil {
			return err
		}
	}
	fmt.Printf("%s took %s\n", name, time.Since(start).Round(time.Second))
	return nil
}

func (b *noopBench) runGroup(ctx context.Context, g rowGroup, all samples, size func(int) int) error {
	opened, err := g.openPeers(ctx, b.peers)
	defer func() {
		for _, p := range opened {
			if p.engine != nil {
				p.engine.Close()
			}
		}
	}()
	if err != nil {
		return err
	}
	for _, r := range g.rows {
		for _, p := range opened {
			m := &meter{jobs: size(r.jobs.of(p.name)), server: p.server}
			if m.jobs == 0 {
				continue
			}
			if err := r.measure(ctx, p, m); err != nil {
				return fmt.Errorf("%s of %s: %w", r.name, p.name, err)
			}
			all.add(r.name, p.name, m.result)
		}
	}
	return nil
}

func (r rowSpec) measure(ctx context.Context, p openPeer, m *meter) (err error) {
	ctx, cancel := context.WithTimeout(ctx, r.duration+rowTimeout)
	defer cancel()
	runtime.GC() // do not charge this peer for the previous peer's garbage
	pprof.Do(ctx, pprof.Labels("row", r.name, "peer", p.name), func(ctx context.Context) { err = r.run(ctx, p, m) })
	return err
}

// openPeers returns the peers that take part in the group. If the group has settings, each gets an engine on a
// fresh database.
func (g rowGroup) openPeers(ctx context.Context, peers []peer) (opened []openPeer, err error) {
	for _, candidate := range peers {
		p := openPeer{peer: candidate}
		if !slices.ContainsFunc(g.rows, func(r rowSpec) bool { return r.jobs.of(p.name) > 0 }) {
			continue
		}
		if g.settings != nil {
			p.settings = *g.settings
			if p.uri, err = p.recreateDatabase(ctx, "jobs"); err != nil {
				return opened, err
			}
			if p.engine, err = engineOpeners[p.name](ctx, p.uri, p.settings); err != nil {
				return opened, fmt.Errorf("open %s: %w", p.name, err)
			}
		}
		opened = append(opened, p)
	}
	return opened, nil
}

// recreateDatabase returns the URI of an empty database for the peer's workloads of one kind.
func (p peer) recreateDatabase(ctx context.Context, kind string) (string, error) {
	return p.server.recreateDatabase(ctx, p.databaseName(kind))
}

func (p peer) databaseName(kind string) string {
	return "peers_" + kind + "_" + strings.ToLower(p.name)
}

func (all samples) add(row, peer string, got sample) {
	if all[row] == nil {
		all[row] = map[string][]sample{}
	}
	all[row][peer] = append(all[row][peer], got)
}

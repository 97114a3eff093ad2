package main

import (
	"context"
	"fmt"
	"os"
	"slices"
	"strconv"
	"time"
)

// sustainedPlan holds the sizes of the sustained rows.
type sustainedPlan struct {
	warmUp        time.Duration // unmeasured load that opens the connections, which is slow in PostgreSQL
	duration      time.Duration // of the callers' load
	firstPeriod   time.Duration // the start of a trial, which is also reported separately
	maxUnfinished int
	backlog       int
	delayPeriod   time.Duration // for which the delay is measured before the backlog, and again after it
}

var (
	fullSustainedPlan = sustainedPlan{
		warmUp: time.Second, duration: 180 * time.Second, firstPeriod: 10 * time.Second, maxUnfinished: 10_000, backlog: 150_000,
		delayPeriod: 3 * time.Second,
	}
	shortSustainedPlan = sustainedPlan{duration: 200 * time.Millisecond, firstPeriod: 100 * time.Millisecond, maxUnfinished: 100, backlog: 200}
)

func sustainedPlanFromEnv() (sustainedPlan, error) {
	plan := fullSustainedPlan
	if os.Getenv("BENCH_SHORT") != "" {
		plan = shortSustainedPlan
	}
	if text := os.Getenv("BENCH_SECONDS"); text != "" {
		seconds, err := strconv.ParseInt(text, 10, 32)
		if err != nil || seconds < 1 {
			return plan, fmt.Errorf("BENCH_SECONDS=%q is not a positive whole number", text)
		}
		plan.duration = time.Duration(seconds) * time.Second
	}
	return plan, nil
}

func (s sustainedPlan) shouldWriteResults() bool {
	return s == fullSustainedPlan && shouldWriteResults()
}

// groups returns the rows of `make bench/peers SUITE=sustained`. Their job counts only select the peers.
func (s sustainedPlan) groups() []rowGroup {
	withRiver := jobCounts{mongostore: 1, base: 1, river: 1}
	withDBOS := jobCounts{mongostore: 1, base: 1, dbos: 1}
	return []rowGroup{{defaultSelector, nil, []rowSpec{
		{name: "sustained/relay", run: serviceRow(openJobService, s.measureLoad), jobs: withRiver, duration: s.duration},
		{name: "sustained/flow", run: s.runWorkflows, jobs: withDBOS, duration: s.duration},
		{name: "sustained/outbox", run: serviceRow(openOutboxService, s.measureLoad), jobs: withRiver, duration: s.duration},
		{name: "sustained/backlog", run: serviceRow(openJobService, s.measureBacklog), jobs: withRiver},
	}}}
}

// runSustained measures the rows that keep each peer at full load for a long time.
func runSustained(ctx context.Context) error {
	plan, err := sustainedPlanFromEnv()
	if err != nil {
		return err
	}
	mongo, err := openReplicaSet("bench/peers SUITE=sustained")
	if err != nil {
		return err
	}
	defer mongo.close()
	b, err := noopBenchFromEnv(plan.groups(), append(mongostorePeers(mongo), peer{name: riverName}, peer{name: dbosName}))
	if err != nil {
		return err
	}
	// PostgreSQL starts only for a selected peer, so that CI need not install it.
	if first := slices.IndexFunc(b.peers, func(p peer) bool { return p.server == nil }); first >= 0 {
		postgres, err := startPostgres(ctx)
		if err != nil {
			return err
		}
		defer postgres.stop()
		for i := first; i < len(b.peers); i++ {
			b.peers[i].server = postgres
		}
	}
	return withCPUProfile(func() error {
		for _, r := range b.groups[0].rows {
			if err := plan.runRow(ctx, r, b.peers); err != nil {
				return err
			}
		}
		return nil
	})
}

// runRow measures, prints and publishes one row, so that a later failure does not lose it.
func (s sustainedPlan) runRow(ctx context.Context, r rowSpec, peers []peer) error {
	usualRounds := 1
	if r.duration == 0 { // a backlog is short, so its result depends on when the server's checkpoint occurs
		usualRounds = 3
	}
	rounds, err := roundsFromEnv(usualRounds)
	if err != nil {
		return err
	}
	peers = slices.DeleteFunc(slices.Clone(peers), func(p peer) bool { return r.jobs.of(p.name) == 0 })
	versions, err := versionsOf(ctx, peers)
	if err != nil || len(peers) == 0 {
		return err
	}
	all := samples{}
	for round := range rounds {
		for _, p := range peers {
			got, err := runSustainedTrial(ctx, r, p)
			if err != nil {
				return fmt.Errorf("%s of %s: %w", r.name, p.name, err)
			}
			fmt.Printf("%s  round %d  %-10s  %s\n", r.name, round+1, p.name, formatSustainedSample(got))
			all.add(r.name, p.name, got)
		}
		slices.Reverse(peers)
	}
	results := NoopResults{newEnvironment(versions, rounds), all.results([]rowGroup{{rows: []rowSpec{r}}})}
	results.print(sustainedTables(r)...)
	fmt.Println()
	if !s.shouldWriteResults() {
		return nil
	}
	return publish(func(all *Results) { all.replace("", results) })
}

// runSustainedTrial drops the trial's database, so that the next peer does not compete with its vacuum or checkpoint.
func runSustainedTrial(ctx context.Context, r rowSpec, p peer) (sample, error) {
	m := &meter{server: p.server}
	if err := r.measure(ctx, openPeer{peer: p}, m); err != nil {
		return sample{}, err
	}
	return m.result, p.server.dropAndCheckpoint(ctx, p.databaseName("jobs"), p.databaseName("flow"))
}

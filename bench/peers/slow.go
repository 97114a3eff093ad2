package main

import (
	"context"
	"fmt"
	"os"
	"slices"
	"strings"
)

const slowRounds = 3

// slowPlan selects the scenarios and the number of rounds of a run.
type slowPlan struct {
	scenarios []scenario
	rounds    int
}

func slowPlanFromEnv() (slowPlan, error) {
	prefix := os.Getenv("BENCH")
	short := os.Getenv("BENCH_SHORT") != ""
	rounds, err := roundsFromEnv(slowRounds)
	if err != nil {
		return slowPlan{}, err
	}
	plan := slowPlan{rounds: rounds}
	for _, s := range scenarios {
		if short {
			s = s.shortened()
		}
		if strings.HasPrefix(s.name, prefix) {
			plan.scenarios = append(plan.scenarios, s)
		}
	}
	if len(plan.scenarios) == 0 {
		return plan, fmt.Errorf("no row with slow handlers starts with BENCH=%q", prefix)
	}
	return plan, nil
}

// runSlow compares mongostore on a replica set with river and the base revision in the scenarios with slow handlers.
func runSlow(ctx context.Context) error {
	plan, err := slowPlanFromEnv()
	if err != nil {
		return err
	}
	mongo, err := openReplicaSet("bench/peers SUITE=slow")
	if err != nil {
		return err
	}
	defer mongo.close()
	postgres, err := startPostgres(ctx)
	if err != nil {
		return err
	}
	defer postgres.stop()
	peers := append(mongostorePeers(mongo), peer{riverName, postgres})
	versions, err := versionsOf(ctx, peers)
	if err != nil {
		return err
	}
	results := SlowResults{Environment: newEnvironment(versions, plan.rounds)}
	for _, s := range plan.scenarios {
		scores, err := runRounds(ctx, s, peers, plan.rounds)
		if err != nil {
			return err
		}
		results.Rows = append(results.Rows, slowResultOf(s, scores))
	}
	fmt.Print("\n", results.markdown())
	if len(results.Rows) < len(scenarios) { // these rows are stored only together
		return nil
	}
	return publish(func(all *Results) { all.Slow = results })
}

// runRounds returns the scores by engine. The order alternates, so that drift affects all alike.
func runRounds(ctx context.Context, s scenario, peers []peer, rounds int) (map[string][]score, error) {
	scores := map[string][]score{}
	for round := range rounds {
		for _, p := range peers {
			got, err := runTrial(ctx, p, s)
			if err != nil {
				return nil, fmt.Errorf("%s of %s: %w", s.name, p.name, err)
			}
			fmt.Printf("%-14s round %d  %-10s  total %6.3f s  ideal %6.3f s  utilisation %5.1f %%  duplicates %d\n",
				s.name, round+1, p.name, got.total.Seconds(), got.ideal.Seconds(), 100*got.utilisation, got.duplicates)
			scores[p.name] = append(scores[p.name], got)
		}
		slices.Reverse(peers)
	}
	return scores, nil
}

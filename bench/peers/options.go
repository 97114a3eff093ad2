package main

import (
	"cmp"
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"
)

// isCompleteRun reports whether no variable narrows or slows the run. Only a complete run replaces published figures.
func isCompleteRun() bool {
	return os.Getenv("BENCH")+os.Getenv("BENCH_SHORT")+os.Getenv("BENCH_ROUNDS")+os.Getenv("BENCH_PEERS")+os.Getenv("BENCH_CPUPROFILE") == ""
}

func roundsFromEnv(usual int) (int, error) {
	if os.Getenv("BENCH_SHORT") != "" {
		usual = 1
	}
	text := cmp.Or(os.Getenv("BENCH_ROUNDS"), strconv.Itoa(usual))
	rounds, _ := strconv.Atoi(text)
	if rounds < 1 {
		return 0, fmt.Errorf("BENCH_ROUNDS=%q is not a positive number", text)
	}
	return rounds, nil
}

func noopBenchFromEnv(standalone, replicaSet, postgres server) (b *noopBench, err error) {
	b = &noopBench{short: os.Getenv("BENCH_SHORT") != "", prefix: os.Getenv("BENCH"), publish: isCompleteRun()}
	if !slices.ContainsFunc(noopRows, b.isSelected) {
		return nil, fmt.Errorf("no row starts with BENCH=%q", b.prefix)
	}
	if b.rounds, err = roundsFromEnv(noopRounds); err != nil {
		return nil, err
	}
	servers := map[string]server{defaultName: replicaSet, riverName: postgres, tunedName: standalone, dbosName: postgres}
	for name := range strings.SplitSeq(cmp.Or(os.Getenv("BENCH_PEERS"), "default,river,tuned,DBOS"), ",") {
		on := servers[name]
		if on == nil {
			return nil, fmt.Errorf("BENCH_PEERS has the unknown or repeated name %q: want default, tuned, river or DBOS", name)
		}
		delete(servers, name)
		b.peers = append(b.peers, peer{name, on})
		if baseRevision != "" && on != postgres {
			b.peers = append(b.peers, peer{name + beforeSuffix, on})
		}
	}
	return b, nil
}

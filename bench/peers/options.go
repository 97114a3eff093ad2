package main

import (
	"cmp"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
)

// shouldWriteResults reports whether the results replace the published figures. That requires all peers at full size, and either
// BENCH_WRITE, or all rows and the usual number of rounds.
func shouldWriteResults() bool {
	if os.Getenv("BENCH_SHORT")+os.Getenv("BENCH_PEERS")+os.Getenv("BENCH_CPUPROFILE") != "" {
		return false
	}
	return os.Getenv("BENCH_WRITE") != "" || os.Getenv("BENCH")+os.Getenv("BENCH_ROUNDS") == ""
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

// noopBenchFromEnv returns a benchmark of the rows and peers that the environment selects.
func noopBenchFromEnv(groups []rowGroup, peers []peer) (b *noopBench, err error) {
	b = &noopBench{short: os.Getenv("BENCH_SHORT") != ""}
	if b.rounds, err = roundsFromEnv(noopRounds); err != nil {
		return nil, err
	}
	if groups, b.peers, err = selectPeers(groups, peers, os.Getenv("BENCH_PEERS")); err != nil {
		return nil, err
	}
	prefix, err := regexp.Compile("^(?:" + os.Getenv("BENCH") + ")")
	if err != nil {
		return nil, fmt.Errorf("BENCH: %w", err)
	}
	b.groups = selectRows(groups, prefix)
	if len(b.groups) == 0 {
		return nil, fmt.Errorf("no row of the selected peers starts with BENCH=%q", os.Getenv("BENCH"))
	}
	return b, nil
}

// selectPeers applies the value of BENCH_PEERS. A name for mongostore also selects the other peers' settings. Without
// such a name, the other peers run with all settings.
func selectPeers(groups []rowGroup, peers []peer, list string) ([]rowGroup, []peer, error) {
	if list == "" {
		return groups, peers, nil
	}
	names := strings.Split(list, ",")
	for _, name := range names {
		switch name {
		case defaultSelector, tunedSelector:
			names = append(names, mongostoreName, baseName)
		case riverName, dbosName:
		default:
			return nil, nil, fmt.Errorf("BENCH_PEERS has the unknown name %q: want default, tuned, river or DBOS", name)
		}
	}
	if slices.Contains(names, mongostoreName) {
		groups = slices.DeleteFunc(groups, func(g rowGroup) bool { return !slices.Contains(names, g.selector) })
	}
	return groups, slices.DeleteFunc(peers, func(p peer) bool { return !slices.Contains(names, p.name) }), nil
}

// selectRows keeps the rows whose names match the prefix, and the rows that these need directly.
func selectRows(groups []rowGroup, prefix *regexp.Regexp) (selected []rowGroup) {
	wanted := map[string]bool{}
	for _, g := range groups {
		for _, r := range g.rows {
			if prefix.MatchString(r.name) {
				wanted[r.name] = true
				wanted[r.needs] = true
			}
		}
	}
	for _, g := range groups {
		g.rows = slices.DeleteFunc(g.rows, func(r rowSpec) bool { return !wanted[r.name] })
		if len(g.rows) > 0 {
			selected = append(selected, g)
		}
	}
	return selected
}

package main

import (
	"strings"
	"testing"
)

func TestEnvironmentSelectsRowsAndPeers(t *testing.T) {
	for _, tc := range []struct{ rows, peers, want string }{
		{"chain", "", "chain chain/tuned mongostore base river DBOS"},
		{"drain", "tuned,river", "enqueue/tuned drain/tuned mongostore base river"},
		{"chain/", "river", "chain/tuned river"},
		{"flow/single/pipelined", "default", "flow/single flow/single/pipelined mongostore base"},
		{"chain$|flow/remote/s", "default", "chain flow/remote/single mongostore base"},
		{"single", "", `no row of the selected peers starts with BENCH="single"`},
		{"flow/", "tuned", `no row of the selected peers starts with BENCH="flow/"`},
		{"", "base", `BENCH_PEERS has the unknown name "base": want default, tuned, river or DBOS`},
	} {
		t.Setenv("BENCH", tc.rows)
		t.Setenv("BENCH_PEERS", tc.peers)
		if got := describeSelection(); got != tc.want {
			t.Errorf("BENCH=%s BENCH_PEERS=%s: got %q, want %q", tc.rows, tc.peers, got, tc.want)
		}
	}
}

func describeSelection() string {
	b, err := noopBenchFromEnv(noopGroups(), []peer{{name: mongostoreName}, {name: baseName}, {name: riverName}, {name: dbosName}})
	if err != nil {
		return err.Error()
	}
	var names []string
	for _, g := range b.groups {
		for _, r := range g.rows {
			names = append(names, r.name)
		}
	}
	for _, p := range b.peers {
		names = append(names, p.name)
	}
	return strings.Join(names, " ")
}

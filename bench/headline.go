package main

import (
	"fmt"
	"slices"

	"github.com/execstore/mongostore/internal/testenv/markdown"
)

// peerResults holds the fields of peers/results.json that the README shows.
type peerResults struct {
	Rows []peerResult
	Slow struct {
		Rows []struct {
			Name, Label string
			Engines     map[string]struct {
				Seconds float64 `json:"total_seconds"`
			}
			OverRiver peerRatio `json:"total_over_river"`
		}
	}
}

type peerResult struct {
	Name    string
	Medians map[string]float64   // by peer
	Ratios  map[string]peerRatio // of mongostore to each other peer
}

type peerRatio struct{ Median float64 }

var headlinePeerLines = []struct{ name, label, unit, peer string }{
	{"enqueue", "enqueueing, 32 callers", " jobs/s", "river"},
	{"enqueue/tuned", "… both tuned", " jobs/s", "river"},
	{"drain", "draining a backlog with no-op handlers", " jobs/s", "river"},
	{"drain/tuned", "… both tuned", " jobs/s", "river"},
	{"chain", "chains of five jobs, without `flow`", " workflows/s", "river"},
	{"chain/equal/100", "… equal workers, 100 each", " workflows/s", "river"},
	{"chain/tuned", "… both tuned", " workflows/s", "river"},
	{"latency/local", "latency from enqueue to a handler in the same process", " µs", "river"},
	{"latency/remote", "… in another process", " µs", "river"},
	{"flow/concurrent", "workflows of five steps with package `flow`, 32 callers", " workflows/s", "DBOS"},
	{"flow/concurrent/pipelined", "… 32 callers, pipelined", " workflows/s", "DBOS"},
	{"flow/single", "… one caller", " workflows/s", "DBOS"},
	{"flow/single/pipelined", "… one caller, pipelined", " workflows/s", "DBOS"},
}

const headlineNote = `Values and ratios are medians over the rounds. A ratio above 1 is better for rates, and worse for times.
Unless stated, each engine has its default settings;
river has 100 workers, and mongostore's relay 4; river's defaults limit it to 1,000 jobs/s. Tuned, they have 2,000 and 200 workers.
Pipelined steps have MayRepeatAfterCrash, a weaker guarantee than that of DBOS.
mongostore uses a replica set of one; river and DBOS for Go use PostgreSQL.
Client and server share one machine.
[Performance](docs/performance.md) has the method, and names the versions and commits that were measured.
`

// headlineTable compares commits with raw driver calls, jobs with river and workflows with DBOS.
func headlineTable(results []result, peers peerResults) string {
	table := markdown.NewTable("", "mongostore", "compared with", "ratio")
	add := func(label, ours, theirs, baseline string, ratio float64) {
		table.Row(label, ours, theirs+": "+baseline, fmt.Sprintf("%.2f", ratio))
	}
	for _, line := range []struct{ name, label, baseline string }{
		{"commit/latency/plain", "commit latency, 1 KB of state", "a raw update, no secondary indexes"},
		{"commit/latency/full", "… with an event, a child, a timer and a trace step", "the same"},
		{"commit/throughput/full", "… throughput of such commits, 64 callers", "the same, unbatched"},
	} {
		if i := indexOfResult(results, line.name); i >= 0 {
			r := results[i]
			add(line.label, formatValue(r.Measured)+" "+r.Unit, formatValue(r.Baseline)+" "+r.Unit, line.baseline, r.Ratio)
		}
	}
	for _, line := range headlinePeerLines {
		if i := slices.IndexFunc(peers.Rows, func(r peerResult) bool { return r.Name == line.name }); i >= 0 {
			r := peers.Rows[i]
			ours, theirs := formatValue(r.Medians["mongostore"]), formatValue(r.Medians[line.peer])
			add(line.label, ours+line.unit, theirs+line.unit, line.peer, r.Ratios[line.peer].Median)
		}
	}
	for _, r := range peers.Slow.Rows {
		if r.Name == "slow/uniform" {
			seconds := func(engine string) string { return fmt.Sprintf("%.2f s", r.Engines[engine].Seconds) }
			add(r.Label+", 4 processes of 4 workers", seconds("mongostore"), seconds("river"), "river, 1 ms polls", r.OverRiver.Median)
		}
	}
	return table.String() + "\n" + headlineNote
}

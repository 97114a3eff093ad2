package main

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/execstore/mongostore/internal/testenv/markdown"
)

// writePages regenerates the README's figures, and a table in docs/performance.md for each first element of
// the row names.
func writePages() error {
	var results []result
	var peers peerResults
	if err := errors.Join(readJSON(resultsFile, &results), readJSON("peers/"+resultsFile, &peers)); err != nil {
		return err
	}
	tables := map[string][]row{}
	for _, b := range allBenchmarks() {
		for _, r := range b.rows {
			block, _, _ := strings.Cut(r.name, "/")
			tables[block] = append(tables[block], r)
		}
	}
	for block, rows := range tables {
		format := resultTable
		if block == overloadBlock {
			format = overloadTable
		}
		if err := markdown.WriteBlock("../docs/performance.md", block, format(results, rows)); err != nil {
			return err
		}
	}
	return markdown.WriteBlock("../README.md", "figures", headlineTable(results, peers))
}

// resultTable omits rows that were not measured, and the column "before" if it would be empty.
func resultTable(results []result, rows []row) string {
	var cells [][]any
	var environments []string
	hasBefore := false
	for _, r := range rows {
		i := indexOfResult(results, r.name)
		if i < 0 {
			continue
		}
		res := results[i]
		cells = append(cells, []any{r.label, formatValue(res.Measured) + " " + r.unit, formatValue(res.Baseline) + " (" + r.baselineLabel + ")",
			res.formatRatio(), r.formatTarget(res.Ratio), formatValue(res.RatioBefore)})
		hasBefore = hasBefore || res.RatioBefore != 0
		if !slices.Contains(environments, res.Environment.String()) {
			environments = append(environments, res.Environment.String())
		}
	}
	if len(cells) == 0 {
		return "Not measured yet.\n"
	}
	columns := []string{"", "measured", "baseline", "ratio", "target"}
	if hasBefore {
		columns = append(columns, "ratio before")
	}
	table := markdown.NewTable(columns...)
	for _, line := range cells {
		table.Row(line[:len(columns)]...)
	}
	return table.String() + "\nMeasured on " + strings.Join(environments, "; some rows on ") + ".\n"
}

// peerResults holds the fields of peers/results.json that the README shows.
type peerResults struct {
	Rows []struct {
		Name    string
		Medians map[string]float64 // by peer
	}
	Slow struct {
		Rows []struct {
			Name, Label string
			Engines     map[string]struct {
				Seconds float64 `json:"total_seconds"`
			}
		}
	}
}

// headlineTable compares commits with raw driver calls, jobs with river and workflows with DBOS, all with default settings.
func headlineTable(results []result, peers peerResults) string {
	table := markdown.NewTable("", "mongostore", "compared with")
	for _, line := range []struct{ name, label, baseline string }{
		{"commit/latency/plain", "commit latency, 1 KB of state", "a raw update, no secondary indexes"},
		{"commit/latency/full", "… with an event, a child, a timer and a trace step", "the same"},
		{"commit/throughput/full", "… throughput of 64 callers", "the same, unbatched"},
	} {
		if i := indexOfResult(results, line.name); i >= 0 {
			r := results[i]
			table.Row(line.label, formatValue(r.Measured)+" "+r.Unit, formatValue(r.Baseline)+" "+r.Unit+": "+line.baseline)
		}
	}
	peerLines := map[string]struct{ label, unit, peer string }{
		"enqueue":         {"enqueueing, 32 callers", " jobs/s", "river"},
		"drain":           {"delivery to no-op handlers", " jobs/s", "river"},
		"chain":           {"workflows of five chained steps", " workflows/s", "river"},
		"flow/concurrent": {"workflows of five steps with package `flow`, 32 callers", " workflows/s", "DBOS"},
		"flow/single":     {"… one caller", " workflows/s", "DBOS"},
		"latency/remote":  {"latency from enqueue to a handler in another process", " µs", "river"},
	}
	for _, r := range peers.Rows {
		if line, ok := peerLines[r.Name]; ok {
			table.Row(line.label, formatValue(r.Medians["default"])+line.unit, formatValue(r.Medians[line.peer])+line.unit+": "+line.peer)
		}
	}
	for _, r := range peers.Slow.Rows {
		if r.Name == "slow/uniform" {
			table.Row(r.Label+" in 4 processes", fmt.Sprintf("%.2f s", r.Engines["mongostore"].Seconds), fmt.Sprintf("%.2f s: river", r.Engines["river"].Seconds))
		}
	}
	return table.String() + "\nMedians. mongostore has its default settings on a replica set of one; river (tuned) and DBOS for Go use PostgreSQL. " +
		"Client and server share one machine. [Performance](docs/performance.md) has the method, and names the versions and commits that were measured.\n"
}

package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"slices"
	"strconv"

	"github.com/execstore/mongostore/internal/testenv/markdown"
)

// tableRow maps a row name of results.json to its label and its baseline's label in the docs.
type tableRow struct{ name, label, baseline string }

var commitTableRows = []tableRow{
	{"commit/plain/w=1", "snapshot-only commit", "raw update"},
	{"commit/plain/w=64", "… 64 workers", ""},
	{"commit/full/w=1", "full commit", "raw update"},
	{"commit/full/w=64", "… 64 workers", ""},
	{"commit/full/block/w=1", "full commit with `SeqBlock`", "raw update"},
	{"commit/full/block/w=64", "… 64 workers", ""},
	{"commit/first/w=1", "first commit", "raw insert"},
	{"commit/data=256KiB/w=1", "256 KiB snapshot", "raw update"},
	{"commit/history", "full commit after 100,000 commits", "after 1,000"},
	{"commit/hop", "4 processes commit in turn with `SeqBlock`", "without `SeqBlock`"},
	{"update/w=1", "`Update` with a full commit", "raw findOne and update"},
	{"update/w=64", "… 64 workers", ""},
	{"load/w=1", "`Load`", "raw findOne"},
	{"loadforevent/w=1", "`LoadForEvent`, 1,000 stored event IDs", "raw findOne"},
}

var scalingTableRows = []tableRow{
	{"sweep/outbox", "`PendingOutbox`: 100 events among 1,000,000 executions", "among 10,000"},
	{"sweep/timers", "`DueTimers`: 100 timers among 1,000,000 executions", "among 10,000"},
	{"list/deep", "`List`: a page of 50 at 90 % of 1,000,000 executions", "of 10,000"},
	{"claim/backlog", "`Claim`: 10 of 100,000 due executions", "of 100"},
	{"claim/backoff", "`Claim`: 10 of 100, with 10,000 leased or backing off", "with none"},
	{"timers/armed", "`Claim`: 10 due timers among 1,000,000", "among 1,000"},
}

var relayTableRows = []tableRow{
	{"relay/drain/n=1", "drain 20,000 executions with 1 event each", "unbatched loop"},
	{"relay/drain/n=20", "drain 1,000 executions with 20 events each", "unbatched loop"},
	{"relay/latency/local", "commit to handler, same `Store`", "raw update"},
	{"relay/latency/rested", "… the same measurement", "raw update after a 5 ms pause"},
	{"relay/latency/remote", "commit to handler, second `Store`", "raw update"},
	{"relay/timer/late", "timer's fire time to handler", "raw update"},
	{"relay/stale", "commit to handler behind 1,000,000 cancelled timers", "fixed limit"},
	{"relay/idle", "idle relay", "fixed limit"},
}

var defaultRelayTableRows = []tableRow{
	{defaultDrainRow, "drain throughput", "`Workers: 200, Batch: 200`"},
	{eventCommandsRow, "eight relays, events", "one relay"},
	{timerCommandsRow, "eight relays, timers with the same fire time", "one relay"},
}

var outboxTableRows = []tableRow{
	{"outbox/claim/backlog", "claim 10, with 500,000 waiting", "with none"},
	{"outbox/claim/keys", "claim 10 from 100,000 keys", "from 100"},
	{"outbox/publish/idle", "transaction with an insert and an event for two handlers", "raw transaction"},
	{"outbox/publish/w=8", "… 8 publishers: elapsed time ÷ transactions, not latency", ""},
	{"outbox/drain/n=10/w=8", "drain 1,000 keys with 8 workers, claims of 10", "unbatched loop"},
	{"outbox/drain/n=50/w=8", "… claims of 50", ""},
}

// topologyTableRows are shown as a ratio for each topology.
var topologyTableRows = []tableRow{
	{"commit/plain/w=1", "snapshot-only commit, latency", "raw update"},
	{"commit/plain/w=64", "… 64 workers, throughput", ""},
	{"commit/full/w=1", "full commit, latency", "raw update"},
	{"commit/full/w=64", "… 64 workers, throughput", ""},
	{"commit/full/block/w=1", "full commit with `SeqBlock`, latency", "raw update"},
	{"commit/full/block/w=64", "… 64 workers, throughput", ""},
	{"commit/full/seed/w=1", "full commit, latency", "harel"},
	{"commit/full/seed/w=64", "… 64 workers, throughput", ""},
	{"commit/full/block/seed/w=1", "full commit with `SeqBlock`, latency", "harel"},
	{"commit/first/w=1", "first commit, latency", "raw insert"},
	{"commit/data=256KiB/w=1", "256 KiB snapshot, latency", "raw update"},
	{"commit/history", "full commit after 100,000 commits, latency", "after 1,000"},
	{"commit/hop", "4 processes in turn with `SeqBlock`, latency", "without `SeqBlock`"},
}

// writePages regenerates the tables in the README and in docs/performance.md.
func writePages(root string, results []Result) error {
	headline, err := headlineTable(root, results)
	if err != nil {
		return err
	}
	page := filepath.Join(root, "docs", "performance.md")
	return errors.Join(
		markdown.WriteBlock(filepath.Join(root, "README.md"), "figures", headline),
		markdown.WriteBlock(page, "commits", resultTable(results, commitTableRows)),
		markdown.WriteBlock(page, "topologies", topologyTable(results)),
		markdown.WriteBlock(page, "scaling", resultTable(results, scalingTableRows)),
		markdown.WriteBlock(page, "relay", resultTable(results, relayTableRows)),
		markdown.WriteBlock(page, "relay-default", resultTable(results, defaultRelayTableRows)),
		markdown.WriteBlock(page, "outbox", resultTable(results, outboxTableRows)),
	)
}

// peerResults holds the fields of peers/results.json that the README shows.
type peerResults struct {
	Rows []struct {
		Name    string
		Medians map[string]float64 // by engine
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

// headlineTable compares commits with raw driver calls, and delivery with river.
func headlineTable(root string, results []Result) (string, error) {
	path := filepath.Join(root, "bench", "peers", resultsFile)
	text, err := os.ReadFile(path)
	if err != nil {
		return "", err
	}
	var peers peerResults
	if err := json.Unmarshal(text, &peers); err != nil {
		return "", fmt.Errorf("%s: %w", path, err)
	}
	t := markdown.NewTable("", "mongostore", "compared with")
	for _, row := range []tableRow{
		{"commit/plain/w=1", "commit latency, 1 KB of state", "a raw update, no secondary indexes"},
		{"commit/full/w=1", "… with an event, a child, a timer and a trace step", "the same"},
		{"commit/full/w=64", "… throughput of 64 workers", "the same, unbatched"},
	} {
		if r, ok := findResult(results, row.name); ok {
			t.Row(row.label, formatValue(r.Ours)+" "+r.Unit, formatValue(r.Baseline)+" "+r.Unit+": "+row.baseline)
		}
	}
	for _, r := range peers.Rows {
		switch ours, river := formatValue(r.Medians["mongostore"]), formatValue(r.Medians["river"]); r.Name {
		case "drain":
			t.Row("delivery throughput, no-op handlers, both tuned", ours+" jobs/s", river+" jobs/s: river on PostgreSQL")
		case "latency/remote":
			t.Row("latency from enqueue to a handler in another process, both tuned (either wins in some rounds)", ours+" µs", river+" µs: river")
		}
	}
	for _, r := range peers.Slow.Rows {
		if r.Name == "slow/uniform" {
			t.Row(r.Label+" in 4 processes, default settings, replica set of one",
				fmt.Sprintf("%.2f s", r.Engines["mongostore"].Seconds), fmt.Sprintf("%.2f s: river, tuned", r.Engines["river"].Seconds))
		}
	}
	return t.String() + "\nMedians, with client and server sharing two cores, and a standalone MongoDB unless noted. " +
		"[Performance](docs/performance.md) names the versions and commits that were measured.\n", nil
}

// findResult returns the named result for the first topology that has it.
func findResult(results []Result, name string) (Result, bool) {
	i := slices.IndexFunc(results, func(r Result) bool { return r.Name == name })
	if i < 0 {
		return Result{}, false
	}
	return results[i], true
}

// resultTable omits rows that were not measured, and the harel column if it would be empty.
func resultTable(results []Result, rows []tableRow) string {
	columns := []string{"", "mongostore", "baseline", "ratio", "target"}
	if slices.ContainsFunc(rows, func(row tableRow) bool { r, _ := findResult(results, row.name); return r.Harel != 0 }) {
		columns = append(columns, "harel")
	}
	t := markdown.NewTable(columns...)
	for _, row := range rows {
		r, ok := findResult(results, row.name)
		if !ok {
			continue
		}
		baseline, harel := formatValue(r.Baseline), ""
		if row.baseline != "" {
			baseline += " (" + row.baseline + ")"
		}
		if r.Harel != 0 {
			harel = formatValue(r.Harel)
		}
		cells := []any{row.label, formatValue(r.Ours) + " " + r.Unit, baseline, fmt.Sprintf("%.2f", r.Ratio), r.formatTarget(), harel}
		t.Row(cells[:len(columns)]...)
	}
	return t.String()
}

func topologyTable(results []Result) string {
	t := markdown.NewTable("ratio to baseline", "baseline", "standalone", "standalone, `w: 1`", "replica set of one")
	for _, row := range topologyTableRows {
		cells := []any{row.label, row.baseline}
		for _, topology := range topologies {
			cell := ""
			if i := slices.IndexFunc(results, Result{Name: row.name, Topology: topology}.isSameRow); i >= 0 {
				cell = fmt.Sprintf("%.2f", results[i].Ratio)
			}
			cells = append(cells, cell)
		}
		t.Row(cells...)
	}
	return t.String()
}

// formatValue rounds to an integer, or to two decimals below 10.
func formatValue(v float64) string {
	if v < 10 {
		return fmt.Sprintf("%.2f", v)
	}
	return markdown.FormatInt(int64(math.Round(v)))
}

func (r Result) formatTarget() string {
	text := strconv.FormatFloat(r.Target, 'f', -1, 64)
	switch {
	case r.Target == 0:
		return ""
	case r.Better == lowerIsBetter:
		text = "≤ " + text
	default:
		text = "≥ " + text
	}
	if r.missesTarget() {
		text += " **missed**"
	}
	return text
}

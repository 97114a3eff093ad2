package main

import (
	"fmt"
	"math"
	"os"
	"path/filepath"
	"slices"
	"strconv"

	"github.com/execstore/mongostore/internal/testenv/markdown"
)

type labelled struct{ name, text string }

// headlines are the rows of the README. Their floor is raw driver code that does the same.
var headlines = []labelled{
	{"commit/plain/w=1", "a commit"},
	{"commit/full/w=1", "… that also holds an event, a child, a timer, a line for its log and the id of the event that it handles"},
	{"commit/full/w=64", "… by 64 workers"},
	{"relay/drain/n=1", "the relay, one event for each execution"},
}

// measured are the rows of docs/performance.md with their times: the store on a standalone, the
// outbox on a replica set.
var measured = []labelled{
	{"commit/plain/w=1", "commit, snapshot only"},
	{"commit/plain/w=64", "… 64 workers"},
	{"commit/full/w=1", "commit of everything"},
	{"commit/full/w=64", "… 64 workers"},
	{"commit/full/block/w=1", "commit of everything, `SeqBlock`"},
	{"commit/full/block/w=64", "… 64 workers"},
	{"commit/first/w=1", "first commit; floor: a raw insert"},
	{"commit/data=256KiB/w=1", "snapshot of 256 KiB"},
	{"commit/history", "after 100,000 commits; floor: after 1,000"},
	{"commit/hop", "4 processes in turn, `SeqBlock`; floor: without"},
	{"update/w=1", "`Update` with a commit of everything; floor: a raw findOne and a raw update"},
	{"update/w=64", "… 64 workers"},
	{"load/w=1", "`Load`; floor: a raw findOne"},
	{"loadforevent/w=1", "`LoadForEvent`, 1,000 ids kept; floor: a raw findOne that looks for the id"},
	{"sweep/outbox", "100 events of 1,000,000 executions; floor: of 10,000"},
	{"sweep/timers", "100 timers of 1,000,000; floor: of 10,000"},
	{"list/deep", "page at 90 % of 1,000,000; floor: of 10,000"},
	{"relay/drain/n=1", "relay, 20,000 executions, 1 event each; floor: a raw loop"},
	{"relay/drain/n=20", "… 1,000 executions, 20 events each"},
	{"relay/latency/local", "commit to handler, same process; floor: one raw update"},
	{"relay/latency/remote", "… another process; the same floor"},
	{"relay/timer/late", "a timer's delay; the same floor"},
	{"relay/stale", "commit to handler, behind 1,000,000 cancelled timers; floor: a second"},
	{"claim/backlog", "claim of 10, 100,000 due; floor: 100 due"},
	{"claim/backoff", "… behind 10,000 leased or backing off"},
	{"timers/armed", "claim of 10 timers, 1,000,000 armed; floor: 1,000"},
	{"outbox/claim/backlog", "outbox: claim of 10, 500,000 waiting; floor: none"},
	{"outbox/claim/keys", "… of 100,000 keys; floor: 100"},
	{"outbox/publish/idle", "publish, two handlers; floor: a raw transaction that writes the same"},
	{"outbox/publish/w=8", "… 8 publishers"},
	{"outbox/drain/n=10/w=8", "drain 1,000 keys by claims of 10, 8 workers; floor: a raw loop"},
	{"outbox/drain/n=50/w=8", "… by claims of 50"},
}

// everywhere are shown as ratios on each topology.
var everywhere = []labelled{
	{"commit/plain/w=1", "snapshot only, time"},
	{"commit/plain/w=64", "… 64 workers, throughput"},
	{"commit/full/w=1", "everything, time"},
	{"commit/full/w=64", "… 64 workers, throughput"},
	{"commit/full/block/w=1", "everything with `SeqBlock`, time"},
	{"commit/full/block/w=64", "… 64 workers, throughput"},
	{"commit/full/seed/w=1", "everything, time; the seed's algorithm in place of the floor"},
	{"commit/full/seed/w=64", "… 64 workers, throughput"},
	{"commit/full/block/seed/w=1", "… with `SeqBlock`, time"},
	{"commit/first/w=1", "first commit, time"},
	{"commit/data=256KiB/w=1", "snapshot of 256 KiB, time"},
	{"commit/history", "after 100,000 commits, time"},
	{"commit/hop", "4 processes in turn, time"},
}

// relayDefaults are the rows of the zero RelayConfig.
var relayDefaults = []labelled{
	{defaultDrainRow, "drain rate; baseline: `Workers: 200, Batch: 200`"},
	{eventCommandsRow, "eight relays, events; baseline: one relay"},
	{timerCommandsRow, "… timers with the same fire time"},
}

// writePages writes the figures between the marks of the README and of docs/performance.md anew.
func writePages(root string, results []Result) error {
	for _, block := range []struct{ page, marker, figures string }{
		{"README.md", "figures", headlineTable(results)},
		{"docs/performance.md", "figures", timesTable(results) + "\n" + ratiosTable(results)},
		{"docs/performance.md", "relay-default", relayDefaultsTable(results)},
	} {
		path := filepath.Join(root, block.page)
		text, err := os.ReadFile(path)
		if err != nil {
			return err
		}
		written, err := markdown.Between(string(text), block.marker, block.figures)
		if err != nil {
			return fmt.Errorf("%s %w", path, err)
		}
		if err := os.WriteFile(path, []byte(written), 0o644); err != nil {
			return err
		}
	}
	return nil
}

func headlineTable(results []Result) string {
	t := markdown.NewTable("", "mongostore", "raw driver code that does the same")
	for _, row := range headlines {
		if r, ok := find(results, row.name); ok {
			t.Row(row.text, whole(r.Ours)+" "+r.Unit, whole(r.Floor)+" "+r.Unit)
		}
	}
	return t.String()
}

// find gives a row of the topology that comes first.
func find(results []Result, name string) (Result, bool) {
	i := slices.IndexFunc(results, func(r Result) bool { return r.Name == name })
	if i < 0 {
		return Result{}, false
	}
	return results[i], true
}

func timesTable(results []Result) string {
	t := markdown.NewTable("", "ours", "floor", "ratio", "bar", "the seed's algorithm")
	for _, row := range measured {
		r, ok := find(results, row.name)
		if !ok {
			continue
		}
		seed := ""
		if r.Seed != 0 {
			seed = whole(r.Seed)
		}
		t.Row(row.text, whole(r.Ours)+" "+r.Unit, whole(r.Floor), fmt.Sprintf("%.2f", r.Ratio), r.barInWords(), seed)
	}
	return t.String()
}

// relayDefaultsTable is empty until the rows have been measured.
func relayDefaultsTable(results []Result) string {
	t, table := markdown.NewTable("", "measured", "baseline", "ratio", "target"), ""
	for _, row := range relayDefaults {
		if r, ok := find(results, row.name); ok {
			t.Row(row.text, whole(r.Ours)+" "+r.Unit, whole(r.Floor), fmt.Sprintf("%.2f", r.Ratio), r.barInWords())
			table = t.String()
		}
	}
	return table
}

func ratiosTable(results []Result) string {
	t := markdown.NewTable("commits, ours ÷ floor", "standalone, which the bars are for", "standalone, `w: 1`", "replica set of one")
	for _, row := range everywhere {
		cells := []any{row.text}
		for _, topology := range topologies {
			cell := ""
			if i := slices.IndexFunc(results, Result{Name: row.name, Topology: topology}.sameRow); i >= 0 {
				cell = fmt.Sprintf("%.2f", results[i].Ratio)
			}
			cells = append(cells, cell)
		}
		t.Row(cells...)
	}
	return t.String()
}

func whole(v float64) string { return markdown.Grouped(int64(math.Round(v))) }

func (r Result) barInWords() string {
	bar := strconv.FormatFloat(r.Bar, 'f', -1, 64)
	switch {
	case r.Bar == 0:
		return ""
	case r.Better == lower:
		bar = "≤ " + bar
	default:
		bar = "≥ " + bar
	}
	if r.missed() {
		bar += " **missed**"
	}
	return bar
}

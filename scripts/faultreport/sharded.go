package main

import (
	"fmt"
	"maps"
	"slices"

	"github.com/execstore/mongostore/internal/testenv/markdown"
)

// shardedKinds are the kinds of fault on a sharded cluster, in table order.
var shardedKinds = []faultKind{
	{"chunk-migration", "chunk migrations"},
	{"shard-kill", "shard kills"},
	{"shard-failover", "shard failovers"},
	{"router-kill", "router kills"},
	{"live-sharding", "sharding a live store"},
}

// shardedReport returns the report for the runs on a sharded cluster of one MongoDB version.
func (r *report) shardedReport(version string) *report {
	if r.sharded[version] == nil {
		r.sharded[version] = newReport()
		r.sharded[version].kinds = shardedKinds
	}
	return r.sharded[version]
}

// shardedTable has a group of rows for each MongoDB version.
func (r *report) shardedTable() string {
	t := markdown.NewTable(append([]string{"MongoDB"}, faultColumns...)...)
	var total record
	notes := ""
	for _, version := range slices.Sorted(maps.Keys(r.sharded)) {
		results := r.sharded[version]
		label := version
		for _, row := range results.faultRows() {
			t.Row(append([]any{label}, row...)...)
			label = ""
		}
		total = total.plus(sumRecords(results.faults))
		notes += fmt.Sprintf("- %s was measured with %s. %s\n", version, results.durationSettings(), results.historyChecks())
	}
	return t.String() + "\n" + resolution(total) + "\n\n" + notes
}

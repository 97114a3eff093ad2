package main

import (
	"fmt"
	"maps"
	"slices"
	"strings"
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

// shardedTables returns a table for each MongoDB version.
func (r *report) shardedTables() string {
	var tables []string
	for _, version := range slices.Sorted(maps.Keys(r.sharded)) {
		run := r.sharded[version]
		tables = append(tables, fmt.Sprintf("**MongoDB %s**\n\n%s%s\n", version, run.faultTable(), run.historyChecks()))
	}
	return strings.Join(tables, "\n")
}

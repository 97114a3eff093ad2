package main

import (
	"slices"
	"strings"
)

// row describes a published ratio of two series of samples.
type row struct {
	name                 string // its first element selects the table
	label, baselineLabel string
	unit                 string  // higher is better for rates, and lower for all other units
	measured, baseline   string  // names of series
	target               float64 // limit for the ratio; 0 if none
	deterministic        bool    // free of noise, so a missed target fails even a smoke run

	services map[string]openService // only in the overload rows; by the prefix of a revision's series
}

func (r row) higherIsBetter() bool { return strings.HasSuffix(r.unit, "/s") }

func (r row) misses(ratio float64) bool {
	if r.higherIsBetter() {
		return ratio < r.target
	}
	return r.target != 0 && ratio > r.target
}

func newRow(name, label, unit, measured, baseline, baselineLabel string, target float64) row {
	return row{name: name, label: label, unit: unit, measured: measured, baseline: baseline, baselineLabel: baselineLabel, target: target}
}

// allBenchmarks returns the benchmarks in the order in which they run and are published.
func allBenchmarks() []benchmark {
	return slices.Concat(defaultBenchmarks(), commitBenchmarks(), relayBenchmarks(), overloadBenchmarks(), scalingBenchmarks())
}

func defaultBenchmarks() []benchmark {
	return []benchmark{
		{run: throughputOf(8_000), rows: []row{
			newRow("default/first", "first commits with one event", "commits/s", "first", "raw insert many", "raw `InsertMany`", 0.65)}},
		{run: throughputOf(16_000), rows: []row{
			newRow("default/load", "`Load`", "loads/s", "load", "raw find many", "raw `find` by `$in`", 0.45)}},
		{run: throughputOf(6_400), rows: []row{
			newRow("default/update", "`Update` with an event ID", "commits/s", "update", "plain", "snapshot-only `Commit`", 0.65)}},
		{run: measureTimerDrain, rows: []row{
			newRow("default/timers", "draining due timers", "deliveries/s", "timers", "events", "draining events", 0.7)}},
		{run: latencyOf(100, 25), rows: []row{
			newRow("default/latency/commit", "one caller: snapshot-only commit", "µs", "plain", basePrefix+"plain", "base revision", 1.03),
			newRow("default/latency/first", "one caller: first commit with one event", "µs", "first", basePrefix+"first", "base revision", 1.03)}},
		{run: latencyOf(300, 25), rows: []row{
			newRow("default/latency/load", "one caller: `Load`", "µs", "load", basePrefix+"load", "base revision", 1.03)}},
	}
}

func commitBenchmarks() []benchmark {
	allocations := []row{
		newRow("allocs/plain", "snapshot-only commit", "allocations per command", "plain", "raw plain", "raw update", 1.5),
		newRow("allocs/full", "full commit", "allocations per command", "full", "raw full", "raw update", 1.5),
	}
	for i := range allocations {
		allocations[i].deterministic = true
	}
	return []benchmark{
		{run: latencyOf(80, 11), rows: []row{
			newRow("commit/latency/plain", "one caller: snapshot-only commit", "µs", "plain", "raw plain", "raw update", 1.12),
			newRow("commit/latency/full", "… full commit", "µs", "full", "raw full", "raw update", 2.1),
			newRow("commit/latency/block", "… full commit with `SeqBlock`", "µs", "block", "raw full", "raw update", 1.15),
			newRow("commit/latency/noise", "… noise: a raw update", "µs", "raw plain again", "raw plain", "the same code", 0)}},
		{run: latencyOf(100, 11), rows: []row{
			newRow("commit/latency/load", "… `Load`", "µs", "load old", "raw load old", "raw `findOne`", 1.10),
			newRow("commit/latency/event", "… `LoadForEvent`", "µs", "load for event", "raw load for event", "raw `findOne`", 1.45)}},
		{run: throughputOf(1_536), rows: []row{
			newRow("commit/throughput/plain", "64 callers: snapshot-only commits", "commits/s", "plain", "raw plain", "raw updates", 0.88),
			newRow("commit/throughput/full", "… full commits", "commits/s", "full", "raw full", "raw updates", 0.85),
			newRow("commit/throughput/block", "… full commits with `SeqBlock`", "commits/s", "block", "raw full", "raw updates", 0.92),
			newRow("commit/throughput/noise", "… noise: raw updates", "commits/s", "raw plain again", "raw plain", "the same code", 0)}},
		{run: measureAllocations, rows: allocations},
	}
}

func relayBenchmarks() []benchmark {
	return []benchmark{
		{run: measureDeliveryLatency, rows: []row{
			newRow("relay/latency/local", "call of `Commit` to handler, same `Store`", "µs", "local", "raw plain", "raw update", 3.8),
			newRow("relay/latency/remote", "call of `Commit` to handler, second `Store`", "µs", "remote", "raw plain", "raw update", 0)}},
		{run: measureCancelledTimers, rows: []row{
			newRow("relay/cancelled", "… behind 1,000,000 cancelled timers", "µs", "remote", "limit", "fixed limit", 1)}},
		{run: relayCommandsOf(smallEvent), rows: []row{
			newRow("relay/commands/events", "eight relays, events", "commands", "eight", "one", "one relay", 1.5)}},
		{run: relayCommandsOf(smallTimer), rows: []row{
			newRow("relay/commands/timers", "eight relays, timers with the same fire time", "commands", "eight", "one", "one relay", 1.5)}},
		{run: measurePublish, rows: []row{
			newRow("outbox/publish/latency", "transaction with an insert and an event for two handlers", "µs", "publish", "raw", "raw transaction", 1.3),
			newRow("outbox/publish/concurrent", "… 8 publishers: elapsed time ÷ transactions", "µs", "publish"+timeSuffix, "raw"+timeSuffix, "raw transactions", 1.5)}},
		{run: measureOutboxClaim, rows: []row{
			newRow("outbox/claim", "claim 10, with 500,000 waiting", "µs", "backlog", "none", "with none", 1.2)}},
	}
}

func scalingBenchmarks() []benchmark {
	callers := func(name, label string, items int) benchmark {
		const baseline = "64 callers"
		return benchmark{run: callerScalingOf(name, items), rows: []row{
			newRow("flat/callers/"+name+"/time", "640 callers, "+label+": elapsed time per call", "µs", "many"+timeSuffix, "few"+timeSuffix, baseline, 1.2),
			newRow("flat/callers/"+name+"/bytes", "… allocated per call", "bytes", "many"+bytesSuffix, "few"+bytesSuffix, baseline, 1.2),
		}}
	}
	return []benchmark{
		callers("first", "first commits", 9_600), callers("load", "`Load`", 19_200), callers("update", "`Update`", 6_400),
		{run: measureQueryScaling, rows: []row{
			newRow("scale/claim", "`Claim`: 10 of 1,000,000 due executions", "µs", "claim large", "claim small", "of 100", 1.3),
			newRow("scale/timers", "`DueTimers`: 100 of 1,000,000 due timers", "µs", "timers large", "timers small", "of 10,000", 1.5),
			newRow("scale/list", "`List`: a page of 50 at 90 % of 1,000,000 executions", "µs", "list large", "list small", "of 10,000", 1.5),
			newRow("scale/outbox", "`PendingOutbox`: 100 events among 1,000,000 executions", "µs", "outbox large", "outbox small", "among 10,000", 1.5)}},
		// This benchmark must be the last, because it drains the million timers that the previous one queries.
		{run: measureDrainScaling, rows: []row{
			newRow("flat/timers/time", "draining 1,000,000 due timers: time per timer", "µs", "large"+timeSuffix, "small"+timeSuffix, "100,000 timers", 1.2),
			newRow("flat/timers/memory", "… peak resident memory", "MiB", "large memory", "small memory", "100,000 timers", 1.2)}},
	}
}

func overloadBenchmarks() []benchmark {
	of := func(name, label string, services map[string]openService) benchmark {
		r := newRow(overloadBlock+"/"+name, label, "jobs/s", "throughput", "peak", "peak", minOverloadShare)
		r.services = services
		return benchmark{rows: []row{r}}
	}
	return []benchmark{
		of("relay", "relay", servicesOf(library.OpenRelayService)),
		of("flow", "`flow`", flowServices),
		of("bus", "bus", servicesOf(library.OpenBusService)),
	}
}

package main

import (
	"slices"
	"strings"
)

// row describes a ratio of two series of samples.
type row struct {
	name               string
	unit               string  // higher is better for rates and percentages, and lower for all other units
	measured, baseline string  // names of series
	target             float64 // limit for the ratio; 0 if none
	deterministic      bool    // free of noise, so a missed target fails even a smoke run

	services map[string]openService // only in the overload rows; by the prefix of a revision's series
}

func (r row) higherIsBetter() bool { return strings.HasSuffix(r.unit, "/s") || r.unit == "%" }

func (r row) misses(ratio float64) bool {
	if r.higherIsBetter() {
		return ratio < r.target
	}
	return r.target != 0 && ratio > r.target
}

func newRow(name, unit, measured, baseline string, target float64) row {
	return row{name: name, unit: unit, measured: measured, baseline: baseline, target: target}
}

// allBenchmarks returns the benchmarks in the order in which they run.
func allBenchmarks() []benchmark {
	return slices.Concat(
		defaultBenchmarks(), commitBenchmarks(), relayBenchmarks(), limitBenchmarks(), streamBenchmarks(),
		requestBenchmarks(), overloadBenchmarks(), scalingBenchmarks(),
	)
}

func defaultBenchmarks() []benchmark {
	return []benchmark{
		{run: throughputOf(8_000), rows: []row{
			newRow("default/first", "commits/s", "first", "raw insert many", 0.65)}},
		{run: throughputOf(16_000), rows: []row{
			newRow("default/load", "loads/s", "load", "raw find many", 0.45)}},
		{run: throughputOf(6_400), rows: []row{
			newRow("default/update", "commits/s", "update", "plain", 0.65)}},
		{run: measureTimerDrain, rows: []row{
			newRow("default/timers", "deliveries/s", "timers", "events", 0.7)}},
		{run: latencyOf(100, 25), rows: []row{
			newRow("default/latency/commit", "µs", "plain", basePrefix+"plain", 1.03),
			newRow("default/latency/first", "µs", "first", basePrefix+"first", 1.03)}},
		{run: latencyOf(300, 25), rows: []row{
			newRow("default/latency/load", "µs", "load", basePrefix+"load", 1.03)}},
	}
}

func commitBenchmarks() []benchmark {
	allocations := []row{
		newRow("allocs/plain", "allocations per command", "plain", "raw plain", 1.5),
		newRow("allocs/full", "allocations per command", "full", "raw full", 1.5),
	}
	for i := range allocations {
		allocations[i].deterministic = true
	}
	return []benchmark{
		{run: latencyOf(80, 11), rows: []row{
			newRow("commit/latency/plain", "µs", "plain", "raw plain", 1.12),
			newRow("commit/latency/full", "µs", "full", "raw full", 2.1),
			newRow("commit/latency/block", "µs", "block", "raw full", 1.15),
			newRow("commit/latency/noise", "µs", "raw plain again", "raw plain", 0)}},
		{run: latencyOf(100, 11), rows: []row{
			newRow("commit/latency/load", "µs", "load old", "raw load old", 1.10),
			newRow("commit/latency/event", "µs", "load for event", "raw load for event", 1.45)}},
		{run: throughputOf(1_536), rows: []row{
			newRow("commit/throughput/plain", "commits/s", "plain", "raw plain", 0.88),
			newRow("commit/throughput/full", "commits/s", "full", "raw full", 0.85),
			newRow("commit/throughput/block", "commits/s", "block", "raw full", 0.92),
			newRow("commit/throughput/noise", "commits/s", "raw plain again", "raw plain", 0)}},
		{run: measureAllocations, rows: allocations},
	}
}

func relayBenchmarks() []benchmark {
	return []benchmark{
		{run: measureDeliveryLatency, rows: []row{
			newRow("relay/latency/local", "µs", "local", "raw plain", 3.8),
			newRow("relay/latency/remote", "µs", "remote", "raw plain", 0)}},
		{run: measureCancelledTimers, rows: []row{
			newRow("relay/cancelled", "µs", "remote", "limit", 1)}},
		{run: relayCommandsOf(smallEvent), rows: []row{
			newRow("relay/commands/events", "commands", "eight", "one", 1.5)}},
		{run: relayCommandsOf(smallTimer), rows: []row{
			newRow("relay/commands/timers", "commands", "eight", "one", 1.5)}},
		{run: measurePublish, rows: []row{
			newRow("outbox/publish/latency", "µs", "publish", "raw", 1.3),
			newRow("outbox/publish/concurrent", "µs", "publish"+timeSuffix, "raw"+timeSuffix, 1.5)}},
		{run: measureOutboxClaim, rows: []row{
			newRow("outbox/claim", "µs", "backlog", "none", 1.2)}},
	}
}

func limitBenchmarks() []benchmark {
	return []benchmark{
		{run: withDeadline(measureAdmissions), rows: []row{
			newRow("limits/admissions/one", "runs/s", "one key", "no ticket", 0),
			newRow("limits/admissions/hundred", "runs/s", "100 keys", "no ticket", 0)}},
		{run: withDeadline(measureSlotUse), rows: []row{
			newRow("limits/slots", "%", "in use", "all", 0.85)}},
		{run: withDeadline(measureRate), rows: []row{
			newRow("limits/rate/reached", "%", "reached", "all", 0.9),
			newRow("limits/rate/window", "starts", "most", "quota", 1)}},
		{run: withDeadline(measureCosts), rows: costRows()},
		{run: withDeadline(measureBacklog), rows: []row{
			newRow("limits/backlog/delay", "µs", "backlog", "none", 0),
			newRow("limits/backlog/slowest", "µs", "backlog"+slowestSuffix, "limit", 1),
			newRow("limits/backlog/commands", "commands", "backlog"+commandsSuffix, "none"+commandsSuffix, 1.1),
			newRow("limits/backlog/documents", "documents", "backlog"+documentsSuffix, "none"+documentsSuffix, 1.1),
			newRow("limits/backlog/keys", "index keys", "backlog"+keysSuffix, "none"+keysSuffix, 0)}},
		ratedKeysCase().benchmark("limits/size/keys"),
		holdersCase(20_000, 0).benchmark("limits/size/holders"),
		holdersCase(9_000, 10_000).benchmark("limits/size/total"),
	}
}

func streamBenchmarks() []benchmark {
	return []benchmark{{run: withDeadline(measureStreams), rows: []row{
		newRow("streams/items", "items", "read", "emitted", 0),
		newRow("streams/delay/median", "µs", "median", "delay limit", 1),
		newRow("streams/delay/slowest", "µs", "slowest", "median", 0),
		newRow("streams/commands", "commands per second", "commands", "command limit", 1),
	}}, {run: withDeadline(measureCancellation), rows: []row{
		newRow("streams/cancel", "µs", "slowest", "limit", 1),
	}}}
}

func requestBenchmarks() []benchmark {
	return []benchmark{
		{run: withDeadline(measureAskLatency), rows: []row{
			newRow("requests/latency/local", "µs", "ask", "signal", 1.3),
			newRow("requests/latency/remote", "µs", "remote ask", "remote signal", 1.3),
			newRow("requests/latency/history", "µs", "history", "signal", 1.3),
			newRow("requests/latency/replies", "µs", "replies", "signal", 1.3)}},
		{run: withDeadline(measureAskBurst), rows: []row{
			newRow("requests/burst", "s", "one", "many", 0)}},
		{run: withDeadline(measureAskPolls), rows: []row{
			newRow("requests/polls/many", "commands per second", "many", "unshared", 0),
			newRow("requests/polls/one", "commands per second", "one", "unshared", 0)}},
		{run: withDeadline(measureSetState), rows: []row{
			newRow("requests/state/commits", "commits", "state"+commitsSuffix, "none"+commitsSuffix, 0),
			newRow("requests/state/time", "s", "state", "none", 0)}},
	}
}

func scalingBenchmarks() []benchmark {
	callers := func(name string, items int) benchmark {
		return benchmark{run: callerScalingOf(name, items), rows: []row{
			newRow("flat/callers/"+name+"/time", "µs", "many"+timeSuffix, "few"+timeSuffix, 1.2),
			newRow("flat/callers/"+name+"/bytes", "bytes", "many"+bytesSuffix, "few"+bytesSuffix, 1.2),
		}}
	}
	return []benchmark{
		callers("first", 9_600), callers("load", 19_200), callers("update", 6_400),
		{run: measureQueryScaling, rows: []row{
			newRow("scale/claim", "µs", "claim large", "claim small", 1.3),
			newRow("scale/timers", "µs", "timers large", "timers small", 1.5),
			newRow("scale/list", "µs", "list large", "list small", 1.5),
			newRow("scale/outbox", "µs", "outbox large", "outbox small", 1.5)}},
		// This benchmark must be the last, because it drains the million timers that the previous one queries.
		{run: measureDrainScaling, rows: []row{
			newRow("flat/timers/time", "µs", "large"+timeSuffix, "small"+timeSuffix, 1.2),
			newRow("flat/timers/memory", "MiB", "large memory", "small memory", 1.2)}},
	}
}

func overloadBenchmarks() []benchmark {
	of := func(name string, services map[string]openService) benchmark {
		r := newRow("overload/"+name, "s", "total", "ideal", maxTotalOverIdeal)
		r.services = services
		return benchmark{rows: []row{r}}
	}
	return []benchmark{
		of("relay", servicesOf(library.OpenRelayService)),
		of("flow", flowServices),
		of("bus", servicesOf(library.OpenBusService)),
	}
}

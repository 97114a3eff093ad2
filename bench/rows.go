package main

import "slices"

// row describes a ratio of two series of samples.
type row struct {
	name, unit         string
	measured, baseline string  // names of series
	maxRatio           float64 // a higher ratio fails the run, even a smoke run; 0 unless the row is free of noise

	services map[string]openService // only in the overload rows; by the prefix of a revision's series
}

func (r row) missesTarget(ratio float64) bool { return r.maxRatio != 0 && ratio > r.maxRatio }

func newRow(name, unit, measured, baseline string) row {
	return row{name: name, unit: unit, measured: measured, baseline: baseline}
}

// allBenchmarks returns the benchmarks in the order in which they run.
func allBenchmarks() []benchmark {
	return slices.Concat(
		defaultBenchmarks(), commitBenchmarks(), relayBenchmarks(), limitBenchmarks(), streamBenchmarks(),
		requestBenchmarks(), scheduleBenchmarks(), overloadBenchmarks(), scalingBenchmarks(),
	)
}

func defaultBenchmarks() []benchmark {
	return []benchmark{
		{run: throughputOf(8_000), rows: []row{
			newRow("default/first", "commits/s", "first", "raw insert many")}},
		{run: throughputOf(16_000), rows: []row{
			newRow("default/load", "loads/s", "load", "raw find many")}},
		{run: throughputOf(6_400), rows: []row{
			newRow("default/update", "commits/s", "update", "plain")}},
		{run: measureTimerDrain, rows: []row{
			newRow("default/timers", "deliveries/s", "timers", "events")}},
		{run: latencyOf(100, 25), rows: []row{
			newRow("default/latency/commit", "µs", "plain", basePrefix+"plain"),
			newRow("default/latency/first", "µs", "first", basePrefix+"first")}},
		{run: latencyOf(300, 25), rows: []row{
			newRow("default/latency/load", "µs", "load", basePrefix+"load")}},
	}
}

func commitBenchmarks() []benchmark {
	allocations := []row{
		newRow("allocs/plain", "allocations per command", "plain", "raw plain"),
		newRow("allocs/full", "allocations per command", "full", "raw full"),
	}
	for i := range allocations {
		allocations[i].maxRatio = 1.5
	}
	return []benchmark{
		{run: latencyOf(80, 11), rows: []row{
			newRow("commit/latency/plain", "µs", "plain", "raw plain"),
			newRow("commit/latency/full", "µs", "full", "raw full"),
			newRow("commit/latency/block", "µs", "block", "raw full"),
			newRow("commit/latency/noise", "µs", "raw plain again", "raw plain")}},
		{run: latencyOf(100, 11), rows: []row{
			newRow("commit/latency/load", "µs", "load old", "raw load old"),
			newRow("commit/latency/event", "µs", "load for event", "raw load for event")}},
		{run: throughputOf(1_536), rows: []row{
			newRow("commit/throughput/plain", "commits/s", "plain", "raw plain"),
			newRow("commit/throughput/full", "commits/s", "full", "raw full"),
			newRow("commit/throughput/block", "commits/s", "block", "raw full"),
			newRow("commit/throughput/noise", "commits/s", "raw plain again", "raw plain")}},
		{run: measureAllocations, rows: allocations},
	}
}

func relayBenchmarks() []benchmark {
	return []benchmark{
		{run: measureDeliveryLatency, rows: []row{
			newRow("relay/latency/local", "µs", "local", "raw plain"),
			newRow("relay/latency/remote", "µs", "remote", "raw plain")}},
		{run: measureCancelledTimers, rows: []row{
			newRow("relay/cancelled", "µs", "remote", "limit")}},
		{run: relayCommandsOf(smallEvent), rows: []row{
			newRow("relay/commands/events", "commands", "eight", "one")}},
		{run: relayCommandsOf(smallTimer), rows: []row{
			newRow("relay/commands/timers", "commands", "eight", "one")}},
		{run: measurePublish, rows: []row{
			newRow("outbox/publish/latency", "µs", "publish", "raw"),
			newRow("outbox/publish/concurrent", "µs", "publish"+timeSuffix, "raw"+timeSuffix)}},
		{run: measureOutboxClaim, rows: []row{
			newRow("outbox/claim", "µs", "backlog", "none")}},
	}
}

func limitBenchmarks() []benchmark {
	return []benchmark{
		{run: withDeadline(measureAdmissions), rows: []row{
			newRow("limits/admissions/one", "runs/s", "one key", "no ticket"),
			newRow("limits/admissions/hundred", "runs/s", "100 keys", "no ticket")}},
		{run: withDeadline(measureSlotUse), rows: []row{
			newRow("limits/slots", "%", "in use", "all")}},
		{run: withDeadline(measureRate), rows: []row{
			newRow("limits/rate/reached", "%", "reached", "all"),
			newRow("limits/rate/window", "starts", "most", "quota")}},
		{run: withDeadline(measureCosts), rows: costRows()},
		{run: withDeadline(measureBacklog), rows: []row{
			newRow("limits/backlog/delay", "µs", "backlog", "none"),
			newRow("limits/backlog/slowest", "µs", "backlog"+slowestSuffix, "limit"),
			newRow("limits/backlog/commands", "commands", "backlog"+commandsSuffix, "none"+commandsSuffix),
			newRow("limits/backlog/documents", "documents", "backlog"+documentsSuffix, "none"+documentsSuffix),
			newRow("limits/backlog/keys", "index keys", "backlog"+keysSuffix, "none"+keysSuffix)}},
		ratedKeysCase().benchmark("limits/size/keys"),
		holdersCase(20_000, 0).benchmark("limits/size/holders"),
		holdersCase(9_000, 10_000).benchmark("limits/size/total"),
	}
}

func streamBenchmarks() []benchmark {
	return []benchmark{{run: withDeadline(measureStreams), rows: []row{
		newRow("streams/items", "items", "read", "emitted"),
		newRow("streams/delay/median", "µs", "median", "delay limit"),
		newRow("streams/delay/slowest", "µs", "slowest", "median"),
		newRow("streams/commands", "commands per second", "commands", "command limit"),
	}}, {run: withDeadline(measureCancellation), rows: []row{
		newRow("streams/cancel", "µs", "slowest", "limit"),
	}}}
}

func requestBenchmarks() []benchmark {
	return []benchmark{
		{run: withDeadline(measureAskLatency), rows: []row{
			newRow("requests/latency/local", "µs", "ask", "signal"),
			newRow("requests/latency/remote", "µs", "remote ask", "remote signal"),
			newRow("requests/latency/history", "µs", "history", "signal"),
			newRow("requests/latency/replies", "µs", "replies", "signal")}},
		{run: withDeadline(measureAskBurst), rows: []row{
			newRow("requests/burst", "s", "one", "many")}},
		{run: withDeadline(measureAskPolls), rows: []row{
			newRow("requests/polls/many", "commands per second", "many", "unshared"),
			newRow("requests/polls/one", "commands per second", "one", "unshared")}},
		{run: withDeadline(measureSetState), rows: []row{
			newRow("requests/state/commits", "commits", "state"+commitsSuffix, "none"+commitsSuffix),
			newRow("requests/state/time", "s", "state", "none")}},
	}
}

func scheduleBenchmarks() []benchmark {
	return []benchmark{{run: measureSchedules, rows: []row{
		newRow("schedules/idle", "commands", "large"+idleSuffix, "small"+idleSuffix),
		newRow("schedules/idle/none", "commands", "large"+idleSuffix, "none"+idleSuffix),
		newRow("schedules/due/commands", "commands", "large"+commandsSuffix, "small"+commandsSuffix),
		newRow("schedules/due/speed", "runs/s", "large", "small"),
		newRow("schedules/due/memory", "MB", "large"+memorySuffix, "small"+memorySuffix)}}}
}

func scalingBenchmarks() []benchmark {
	callers := func(name string, items int) benchmark {
		return benchmark{run: callerScalingOf(name, items), rows: []row{
			newRow("flat/callers/"+name+"/time", "µs", "many"+timeSuffix, "few"+timeSuffix),
			newRow("flat/callers/"+name+"/bytes", "bytes", "many"+bytesSuffix, "few"+bytesSuffix),
		}}
	}
	return []benchmark{
		callers("first", 9_600), callers("load", 19_200), callers("update", 6_400),
		{run: measureQueryScaling, rows: []row{
			newRow("scale/claim", "µs", "claim large", "claim small"),
			newRow("scale/timers", "µs", "timers large", "timers small"),
			newRow("scale/list", "µs", "list large", "list small"),
			newRow("scale/outbox", "µs", "outbox large", "outbox small")}},
		// This benchmark must be the last, because it drains the million timers that the previous one queries.
		{run: measureDrainScaling, rows: []row{
			newRow("flat/timers/time", "µs", "large"+timeSuffix, "small"+timeSuffix),
			newRow("flat/timers/memory", "MiB", "large memory", "small memory")}},
	}
}

func overloadBenchmarks() []benchmark {
	of := func(name string, services map[string]openService) benchmark {
		r := newRow("overload/"+name, "s", "total", "ideal")
		r.services = services
		return benchmark{rows: []row{r}}
	}
	return []benchmark{
		of("relay", servicesOf(library.OpenRelayService)),
		of("flow", flowServices),
		of("bus", servicesOf(library.OpenBusService)),
	}
}

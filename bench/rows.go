package main

import "slices"

// row describes a series of samples, and its ratio to a baseline.
type row struct {
	name, unit         string
	measured, baseline string  // names of series; the baseline may be empty
	maxRatio           float64 // a higher ratio fails the run, even a smoke run; 0 unless the row is free of noise

	services map[string]openService // only in the overload rows; by the prefix of a revision's series
}

func (r row) missesTarget(ratio float64) bool { return r.maxRatio != 0 && ratio > r.maxRatio }

func newRow(name, unit, measured, baseline string) row {
	return row{name: name, unit: unit, measured: measured, baseline: baseline}
}

// allBenchmarks returns the benchmarks in the order in which they run.
func allBenchmarks() []benchmark {
	return slices.Concat(storeBenchmarks(), flowBenchmarks(), limitBenchmarks(), overloadBenchmarks(), scalingBenchmarks())
}

func storeBenchmarks() []benchmark {
	allocations := []row{
		newRow("allocs/plain", "allocations per command", "plain", "raw plain"),
		newRow("allocs/full", "allocations per command", "full", "raw full"),
	}
	for i := range allocations {
		allocations[i].maxRatio = 1.5
	}
	return []benchmark{
		{run: latencyOf(80), rows: []row{
			newRow("commit/latency/plain", "µs", "plain", "raw plain"),
			newRow("commit/latency/full", "µs", "full", "raw full"),
			newRow("commit/latency/block", "µs", "block", "raw full")}},
		{run: latencyOf(100), rows: []row{
			newRow("commit/latency/load", "µs", "load", "raw load")}},
		{run: measureThroughput, rows: []row{
			newRow("commit/throughput/plain", "commits/s", "plain", "raw plain"),
			newRow("commit/throughput/full", "commits/s", "full", "raw full"),
			newRow("commit/throughput/block", "commits/s", "block", "raw full")}},
		{run: measureAllocations, rows: allocations},
		{run: measureTimerDrain, rows: []row{
			newRow("relay/timers", "deliveries/s", "timers", "events")}},
	}
}

func flowBenchmarks() []benchmark {
	return []benchmark{
		{run: withDeadline(measureStreams), rows: []row{
			newRow("streams/delay/median", "µs", "median", ""),
			newRow("streams/delay/slowest", "µs", "slowest", ""),
			newRow("streams/commands", "commands per second", "commands", "")}},
		{run: withDeadline(measureAskBurst), rows: []row{
			newRow("requests/burst", "s", "one", "many")}},
		{run: withDeadline(measureSchedules), rows: []row{
			newRow("schedules/due/commands", "commands", "commands", ""),
			newRow("schedules/due/speed", "runs/s", "speed", "")}},
	}
}

func limitBenchmarks() []benchmark {
	return []benchmark{
		{run: withDeadline(measureAdmissions), rows: []row{
			newRow("limits/admissions/one", "runs/s", "one key", "no ticket"),
			newRow("limits/admissions/hundred", "runs/s", "100 keys", "no ticket")}},
		{run: withDeadline(measureSlotUse), rows: []row{
			newRow("limits/slots", "%", "in use", "")}},
		{run: withDeadline(measureRate), rows: []row{
			newRow("limits/rate/reached", "%", "reached", "")}},
		{run: withDeadline(measureBacklog), rows: []row{
			newRow("limits/backlog/delay", "µs", "backlog", "none"),
			newRow("limits/backlog/documents", "documents", "backlog"+documentsSuffix, "none"+documentsSuffix)}},
		{run: withDeadline(measureManyKeys), rows: []row{
			newRow("limits/size/keys/commands", "commands", "large"+commandsSuffix, "small"+commandsSuffix),
			newRow("limits/size/keys/bytes", "bytes", "large"+trafficSuffix, "small"+trafficSuffix)}},
	}
}

func scalingBenchmarks() []benchmark {
	return []benchmark{
		{run: measureOutboxClaim, rows: []row{
			newRow("outbox/claim", "µs", "backlog", "none")}},
		{run: measureQueryScaling, rows: []row{
			newRow("scale/claim", "µs", "claim large", "claim small"),
			newRow("scale/list", "µs", "list large", "list small")}},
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

package pages

var (
	riverColumns = []column{{mongostore, mongostore}, {river, river}}
	flowColumn   = column{mongostore, "`flow`"}
)

// Labels that several tables use.
const (
	enqueueLabel = "jobs stored per second"
	drainLabel   = "jobs finished per second"
	chainLabel   = "chains finished per second"
	remoteLabel  = "job's delay, separate worker"
	writeLabel   = "one write through the driver"
)

// performanceTables are on performancePage.
var performanceTables = []table{
	{"workflows", []column{flowColumn, {dbos, dbos}}, true, []line{
		{"flow/remote/concurrent", "separate worker: workflows per second, 32 at a time"},
		{"flow/remote/concurrent/cpu", "CPU for each of those"},
		{"flow/remote/single", "separate worker: workflows per second, one at a time"},
		{"flow/concurrent", "same process: workflows per second, 32 at a time"},
		{"flow/concurrent/pipelined", "the same, pipelined"},
		{"flow/single", "same process: workflows per second, one at a time"},
		{"flow/single/pipelined", "the same, pipelined"},
	}},
	{"jobs-default", riverColumns, true, []line{
		{"enqueue", enqueueLabel},
		{"drain", drainLabel},
		{"chain", chainLabel},
		{"latency/remote", remoteLabel},
		{"latency/local", "job's delay, same process"},
		{"write/busy", writeLabel},
		{"outbox/publish", "outbox events published per second"},
		{"outbox/drain", "outbox events handled per second"},
	}},
}

// benchmarkTables are on benchmarksPage.
var benchmarkTables = []table{
	{"jobs-tuned", riverColumns, true, []line{
		{"enqueue/tuned", enqueueLabel},
		{"drain/tuned", drainLabel},
		{"drain/tuned/cpu", "CPU per finished job"},
		{"chain/tuned", chainLabel},
		{"latency/remote/tuned", remoteLabel},
	}},
	{"jobs-slow", riverColumns, false, []line{
		{"slow/uniform", "seconds for 560 jobs of 200 ms"},
		{"slow/mixed", "seconds for 570 jobs of 5 ms and 30 of 5 s"},
	}},
	{"waits", []column{{mongostore, mongostore}}, false, []line{
		{"wait/start", "`Start`: from the commit to the first step"},
		{"wait/publish", "`Publish`: from the commit to the handler"},
		{"idle/1", "one idle engine"},
	}},
	{"history", []column{flowColumn}, false, []line{
		{"history/children/one", "children finished per second"},
		{"history/children/one/commands", "cost of each child"},
		{"history/wake/100", "examined to wake a parent that has had 100 children"},
		{"history/wake/1000", "the same with 1,000 children"},
	}},
	{"streams", []column{flowColumn}, false, []line{
		{"streams/delay/median", "median delay"},
		{"streams/delay/slowest", "99th percentile"},
		{"streams/commands", "both processes"},
	}},
	{"requests", []column{{mongostore, "to one run"}, {baseline, "to 1,000 runs"}}, false, []line{
		{"requests/burst", "seconds to answer 1,000 concurrent requests"},
	}},
	{"schedules", []column{flowColumn}, false, []line{
		{"schedules/due/speed", "runs per second"},
		{"schedules/due/commands", "cost of each run"},
	}},
	{"calls", []column{{mongostore, mongostore}, {baseline, "baseline"}}, true, []line{
		{"commit/latency/load", "`Load`"},
		{"commit/latency/plain", "snapshot-only commit"},
		{"commit/latency/full", "full commit"},
		{"commit/latency/block", "full commit with `SeqBlock`"},
		{"commit/throughput/plain", "64 callers: snapshot-only commits per second"},
		{"commit/throughput/full", "64 callers: full commits per second"},
		{"commit/throughput/block", "the same with `SeqBlock`"},
		{"relay/timers", "a relay's timers delivered per second (baseline: events)"},
	}},
	{"growth", []column{{mongostore, "large"}, {baseline, "small"}}, false, []line{
		{"scale/claim", "claiming 10 of 1,000,000 or 100 due executions"},
		{"scale/list", "listing 50 of 1,000,000 or 10,000 executions"},
		{"outbox/claim", "claiming 10 outbox deliveries while 500,000 or none wait"},
		{"limits/backlog/delay", "a run's delay while 1,000,000 or no runs of another key wait for its limit"},
		{"limits/backlog/documents", "examined for that run"},
		{"limits/size/keys/commands", "a run under a rate limit with 1,000,000 or 10,000 keys"},
		{"limits/size/keys/bytes", "transferred for that run"},
	}},
}

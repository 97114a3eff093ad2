package pages

var (
	riverColumns = []column{{mongostore, mongostore}, {river, river}}
	peerColumns  = []column{{mongostore, mongostore}, {river, river}, {dbos, dbos}}
)

// Labels that several tables use.
const (
	enqueueLabel = "jobs stored per second"
	drainLabel   = "jobs finished per second"
	chainLabel   = "chains finished per second"
	localLabel   = "job's delay, same process"
	remoteLabel  = "job's delay, another process"
)

// performanceTables are on performancePage.
var performanceTables = []table{
	{"workflows", []column{{mongostore, "`flow`"}, {dbos, dbos}}, true, []line{
		{"flow/concurrent", "workflows per second, 32 at a time"},
		{"flow/concurrent/pipelined", "the same, pipelined"},
		{"flow/single", "workflows per second, one at a time"},
		{"flow/single/pipelined", "the same, pipelined"},
		{"flow/concurrent/cpu", "CPU per workflow, 32 at a time"},
		{"flow/single/cpu", "CPU per workflow, one at a time"},
	}},
	{"separate-worker", []column{{mongostore, "`flow`"}, {dbos, dbos}}, true, []line{
		{"flow/remote/concurrent", "workflows per second, 32 at a time"},
		{"flow/remote/single", "workflows per second, one at a time"},
		{"flow/remote/concurrent/cpu", "CPU per workflow, 32 at a time"},
		{"flow/remote/single/cpu", "CPU per workflow, one at a time"},
		{"flow/remote/ask", "`Ask`"},
		{"flow/remote/ask/slow", "`Ask` with a step of 700 ms after the `Answer`"},
	}},
	{"jobs-default", peerColumns, true, []line{
		{"enqueue", enqueueLabel},
		{"drain", drainLabel},
		{"chain", chainLabel},
		{"latency/local", localLabel},
		{"latency/remote", remoteLabel},
	}},
	{"jobs-outbox", riverColumns, true, []line{
		{"outbox/publish", "events published per second"},
		{"outbox/drain", "events handled per second"},
	}},
	{"write", []column{{mongostore, "MongoDB"}, {river, "PostgreSQL"}}, false, []line{
		{"write/busy", "one write, back to back"},
		{"write/idle", "one write after a pause"},
	}},
}

// waitsTable is on benchmarksPage.
var waitsTable = table{"waits", []column{{mongostore, mongostore}}, false, []line{
	{"wait/start", "`Start` in a transaction: from the commit to the first step"},
	{"wait/publish", "`Publish` in a transaction: from the commit to the handler"},
	{"wait/result", "from the end of a slow step until `Result` returns"},
	{"wait/ask", "`Ask` while another branch is in a step"},
	{"wait/cancel", "from `Cancel` to the end of an interruptible step"},
	{"idle/1", "one idle engine"},
	{"idle/50", "50 idle engines together"},
}}

// benchmarkTables are on benchmarksPage.
var benchmarkTables = []table{
	{"history", []column{{mongostore, "`flow`"}}, false, []line{
		{"history/children/one", "children finished per second, one worker process"},
		{"history/children/one/commands", "cost of each child"},
		{"history/children/three", "children finished per second, three worker processes"},
		{"history/children/three/commands", "cost of each child"},
		{"history/wake/100", "examined to wake a parent that has had 100 children"},
		{"history/wake/1000", "the same with 1,000 children"},
		{"history/ask/100", "transferred for one `Ask` to a run with 100 stored replies"},
		{"history/ask/1000", "the same with 1,000 stored replies"},
	}},
	{"requests", []column{{mongostore, "`Ask`"}, {baseline, "`Signal` to `Result`"}}, true, []line{
		{"requests/latency/local", "caller on the executing engine"},
		{"requests/latency/history", "the same, run with 100 replies"},
		{"requests/latency/replies", "the same, 100 replies and then `ContinueAsNew`"},
	}},
	{"requests-load", []column{{mongostore, "`flow`"}, {baseline, "baseline"}}, false, []line{
		{"requests/polls/many", "1,000 callers waiting on 1,000 runs"},
		{"requests/polls/one", "the same on one run"},
		{"requests/burst", "seconds to answer 1,000 concurrent requests to one run (baseline: to 1,000 runs)"},
		{"requests/state/commits", "200 steps of 10 ms with `SetState` (baseline: without)"},
		{"requests/state/time", "seconds for those steps"},
	}},
	{"schedules", []column{{mongostore, "100,000 schedules"}, {baseline, "10,000"}}, true, []line{
		{"schedules/idle", "20 s while they wait"},
		{"schedules/due/commands", "each run, when all are due together"},
		{"schedules/due/speed", "runs per second"},
		{"schedules/due/memory", "peak live heap"},
	}},
	{"jobs-equal", riverColumns, true, []line{
		{"drain/equal/4", "4 workers: " + drainLabel},
		{"chain/equal/4", "4 workers: " + chainLabel},
		{"drain/equal/100", "100 workers: " + drainLabel},
		{"chain/equal/100", "100 workers: " + chainLabel},
	}},
	{"jobs-tuned", peerColumns, true, []line{
		{"enqueue/tuned", enqueueLabel},
		{"drain/tuned", drainLabel},
		{"drain/tuned/cpu", "CPU per finished job"},
		{"chain/tuned", chainLabel},
		{"latency/local/tuned", localLabel},
		{"latency/remote/tuned", remoteLabel},
	}},
	{"jobs-slow", riverColumns, false, []line{
		{"slow/uniform", "seconds for 560 jobs of 200 ms"},
		{"slow/mixed", "seconds for 570 jobs of 5 ms and 30 of 5 s"},
		{"slow/late", "seconds for 48 jobs of 2 s, three processes joining late"},
		{"slow/committer", "seconds for 480 jobs of 200 ms, 100 arriving per second"},
	}},
	{"members", []column{{mongostore, "`flow`"}, {dbos, dbos}}, true, []line{
		{"members/flow/single", "workflows per second, one at a time"},
		{"members/flow/single/pipelined", "the same, pipelined"},
		{"members/flow/three", "workflows per second, three at a time, steps of 0 to 20 ms"},
		{"members/flow/child", "a parent with one child of one step"},
		{"members/flow/signal", "`Signal` to a waiting run's result"},
		{"members/flow/remote/single", "separate worker: workflows per second, one at a time"},
		{"members/flow/remote/signal", "separate worker: `Signal` to the run's next step"},
		{"members/flow/remote/ask", "separate worker: `Ask`"},
	}},
	{"members-jobs", riverColumns, true, []line{
		{"members/write/busy", "one raw write, back to back"},
		{"members/write/idle", "one raw write after a pause"},
		{"members/latency/local", localLabel},
		{"members/latency/remote", remoteLabel},
		{"members/outbox/latency/remote", "from publishing an event to its handler, another process"},
	}},
	{"calls", []column{{mongostore, mongostore}, {baseline, "baseline"}}, true, []line{
		{"commit/latency/plain", "snapshot-only commit"},
		{"commit/latency/full", "full commit"},
		{"commit/latency/block", "full commit with `SeqBlock`"},
		{"commit/latency/load", "`Load`"},
		{"outbox/publish/latency", "transaction with an insert and an outbox event"},
		{"outbox/publish/concurrent", "8 callers: elapsed time per such transaction"},
		{"commit/throughput/plain", "64 callers: snapshot-only commits per second"},
		{"commit/throughput/full", "64 callers: full commits per second"},
		{"commit/throughput/block", "the same with `SeqBlock`"},
		{"default/first", "64 callers: jobs stored per second (baseline: `InsertMany`)"},
		{"default/load", "64 callers: loads per second (baseline: `find` with `$in`)"},
		{"default/update", "64 callers: `Update` calls per second (baseline: `Commit`)"},
		{"default/timers", "a relay's timers delivered per second (baseline: events)"},
	}},
	{"growth", []column{{mongostore, "large"}, {baseline, "small"}}, false, []line{
		{"flat/callers/first/time", "elapsed time per stored job, 640 or 64 callers"},
		{"flat/callers/load/time", "the same per `Load`"},
		{"scale/claim", "claiming 10 of 1,000,000 or 100 due executions"},
		{"scale/list", "listing 50 of 1,000,000 or 10,000 executions"},
		{"outbox/claim", "claiming 10 outbox deliveries while 500,000 or none wait"},
		{"flat/timers/time", "time per timer, firing 1,000,000 or 100,000"},
		{"flat/timers/memory", "the relay's peak memory meanwhile"},
	}},
	{"cancelled-timers", []column{{mongostore, mongostore}}, false, []line{
		{"relay/cancelled", "a new event's delay while a relay checks 1,000,000 cancelled timers"},
	}},
}

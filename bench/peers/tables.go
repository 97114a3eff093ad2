package main

import "slices"

// table lays out results in the terminal. Package pages has the tables of the docs.
type table struct {
	title   string
	columns []column // the ratio is that of the first column to the second
	lines   []line
}

type column struct{ peer, heading string }

// line shows one Result.
type line struct{ result, label string }

var (
	jobColumns  = []column{{mongostoreName, mongostoreName}, {riverName, riverName}, {dbosName, dbosName}}
	baseColumns = []column{{mongostoreName, mongostoreName}, {baseName, "base revision"}}
)

const baseTitle = "Base revision"

var noopTables = []table{
	{"One raw write", []column{{mongostoreName, "MongoDB"}, {riverName, "PostgreSQL"}}, rawWriteLines},
	{"Default settings", jobColumns, []line{
		{result: "enqueue", label: "enqueue, jobs/s"},
		{result: "enqueue/cpu", label: "… CPU per job, µs"},
		{result: "enqueue/logged", label: "… log bytes per job"},
		{result: "drain", label: "drain, jobs/s"},
		{result: "drain/cpu", label: "… CPU per job, µs"},
		{result: "drain/logged", label: "… log bytes per job"},
		{result: "chain", label: "five chained steps, workflows/s"},
		{result: "chain/cpu", label: "… CPU per workflow, µs"},
		{result: stepsRow, label: "six plain commits, no recovery, workflows/s"},
		{result: "latency/local", label: "enqueue to handler, same process, µs"},
		{result: "latency/remote", label: "enqueue to handler, another process, µs"},
		{result: "outbox/publish", label: "outbox: publish in a transaction, events/s"},
		{result: "outbox/drain", label: "outbox: drain, events/s"},
	}},
	{"Equal workers", jobColumns, []line{
		{result: "drain/equal/4", label: "equal workers, 4 each: drain, jobs/s"},
		{result: "chain/equal/4", label: "… five chained steps, workflows/s"},
		{result: "drain/equal/100", label: "equal workers, 100 each: drain, jobs/s"},
		{result: "chain/equal/100", label: "… five chained steps, workflows/s"},
	}},
	{"Tuned settings", jobColumns, []line{
		{result: "enqueue/tuned", label: "enqueue, jobs/s"},
		{result: "enqueue/tuned/cpu", label: "… CPU per job, µs"},
		{result: "drain/tuned", label: "drain, jobs/s"},
		{result: "drain/tuned/cpu", label: "… CPU per job, µs"},
		{result: "chain/tuned", label: "five chained steps, workflows/s"},
		{result: "chain/tuned/cpu", label: "… CPU per workflow, µs"},
		{result: "latency/local/tuned", label: "enqueue to handler, same process, µs"},
		{result: "latency/remote/tuned", label: "enqueue to handler, another process, µs"},
	}},
	{"Workflows", []column{{mongostoreName, "flow"}, {dbosName, dbosName}}, []line{
		{result: "flow/concurrent", label: "32 callers, workflows/s"},
		{result: "flow/concurrent/cpu", label: "… CPU per workflow, µs"},
		{result: "flow/concurrent/commands", label: "… commands per workflow"},
		{result: "flow/concurrent/pipelined", label: "32 callers, pipelined, workflows/s"},
		{result: "flow/concurrent/pipelined/cpu", label: "… CPU per workflow, µs"},
		{result: "flow/concurrent/pipelined/commands", label: "… commands per workflow"},
		{result: "flow/four", label: "four callers, workflows/s"},
		{result: "flow/single", label: "one caller, workflows/s"},
		{result: "flow/single/cpu", label: "… CPU per workflow, µs"},
		{result: "flow/single/commands", label: "… commands per workflow"},
		{result: "flow/single/commands/nopolls", label: "… commands per workflow, without polls"},
		{result: "flow/single/pipelined", label: "one caller, pipelined, workflows/s"},
		{result: "flow/single/pipelined/cpu", label: "… CPU per workflow, µs"},
		{result: "flow/single/pipelined/commands/nopolls", label: "… commands per workflow, without polls"},
		{result: "flow/signal", label: "`Signal` to result, µs"},
	}},
	{"A concurrency limit of 20", []column{{mongostoreName, "flow"}, {dbosName, dbosName}}, []line{
		{result: limitedPrefix, label: "one empty step, workflows/s"},
		{result: limitedPrefix + "/cpu", label: "… CPU per workflow, µs"},
		{result: limitedPrefix + "/commands", label: "… commands per workflow"},
		{result: limitedPrefix + "/poll20", label: "one empty step, DBOS polls every 20 ms, workflows/s"},
		{result: limitedPrefix + "/50ms", label: "one step of 50 ms, workflows/s"},
		{result: limitedPrefix + "/50ms/cpu", label: "… CPU per workflow, µs"},
		{result: limitedPrefix + "/50ms/commands", label: "… commands per workflow"},
	}},
	{"The worker in another process", []column{{mongostoreName, "flow"}, {dbosName, dbosName}}, remoteLines[:6]},
	{"Cost of package flow", []column{{mongostoreName, "flow"}, {stepsRow, "plain commits"}}, []line{
		{result: "flow/concurrent/cpu", label: "32 callers: CPU per workflow, µs"},
	}},
	{"Separate workers and limits, by revision", baseColumns, remoteLines},
	{baseTitle, baseColumns, []line{
		{result: "flow/single", label: "`flow`, one caller, workflows/s"},
		{result: "flow/single/commands/nopolls", label: "… commands per workflow, without polls"},
		{result: "flow/single/pipelined", label: "`flow`, one caller, pipelined, workflows/s"},
		{result: "flow/four", label: "`flow`, four callers, workflows/s"},
		{result: "flow/four/commands", label: "… commands per workflow"},
		{result: "flow/concurrent", label: "`flow`, 32 callers, workflows/s"},
		{result: "flow/concurrent/cpu", label: "… CPU per workflow, µs"},
		{result: "flow/concurrent/cpu/client", label: "… client CPU per workflow, µs"},
		{result: "flow/concurrent/pipelined", label: "`flow`, 32 callers, pipelined, workflows/s"},
		{result: "flow/signal", label: "`Signal` to result, µs"},
		{result: "flow/wake/5", label: "32 callers who wake runs after 5 steps, workflows/s"},
		{result: "flow/wake/5/cpu/client", label: "… client CPU per workflow, µs"},
		{result: "flow/wake/100", label: "32 callers who wake runs after 100 steps, workflows/s"},
		{result: "flow/wake/100/cpu/client", label: "… client CPU per workflow, µs"},
		{result: "latency/local", label: "enqueue to handler, same process, µs"},
		{result: "latency/remote", label: "enqueue to handler, another process, µs"},
		{result: "enqueue", label: "enqueue, jobs/s"},
		{result: "drain", label: "drain, jobs/s"},
		{result: "drain/cpu", label: "… CPU per job, µs"},
		{result: "drain/cpu/client", label: "… client CPU per job, µs"},
		{result: "chain", label: "five chained steps, workflows/s"},
		{result: stepsRow, label: "six plain commits, no recovery, workflows/s"},
		{result: stepsRow + "/cpu", label: "… CPU per workflow, µs"},
		{result: "outbox/publish", label: "outbox: publish in a transaction, events/s"},
		{result: "outbox/publish/cpu", label: "… CPU per event, µs"},
		{result: "outbox/drain", label: "outbox: drain, events/s"},
	}},
}

var remoteLines = []line{
	{result: "flow/remote/concurrent", label: "32 callers, workflows/s"},
	{result: "flow/remote/concurrent/cpu", label: "… CPU per workflow, µs"},
	{result: "flow/remote/concurrent/cpu/client", label: "… client CPU per workflow, µs"},
	{result: "flow/remote/concurrent/commands", label: "… commands per workflow"},
	{result: "flow/remote/single", label: "one caller, workflows/s"},
	{result: "flow/remote/single/commands", label: "… commands per workflow"},
	{result: "flow/remote/ask", label: "`Ask`, µs"},
	{result: "flow/remote/ask/slow", label: "`Ask` before a slow step, µs"},
	{result: limitedPrefix, label: "one empty step under a limit, workflows/s"},
	{result: limitedPrefix + "/commands", label: "… commands per workflow"},
	{result: limitedPrefix + "/50ms", label: "one step of 50 ms under a limit, workflows/s"},
}

var rawWriteLines = []line{
	{result: "write/busy", label: "one raw write, back to back, µs"},
	{result: "write/idle", label: "one raw write, after a pause, µs"},
}

var loneTables = []table{
	{baseTitle, baseColumns, slices.Concat(withCommands(loneRateLines), loneFlowDelayLines, loneJobLines)},
	{"Workflows", []column{{mongostoreName, "flow"}, {dbosName, dbosName}},
		slices.Concat(loneRateLines, loneFlowDelayLines, loneJobLines[:1])},
	{"Raw writes and jobs", jobColumns[:2], slices.Concat(rawWriteLines, loneJobLines)},
}

var loneRateLines = []line{
	{result: "flow/single", label: "one caller, workflows/s"},
	{result: "flow/single/pipelined", label: "one caller, pipelined, workflows/s"},
	{result: "flow/three", label: "three callers, steps of 0 to 20 ms, workflows/s"},
	{result: "flow/remote/single", label: "one caller, another process, workflows/s"},
}

var loneFlowDelayLines = []line{
	{result: "flow/child", label: "a parent with one child, µs"},
	{result: "flow/actions", label: "a run of three actions, µs"},
	{result: "flow/ticket", label: "the delay of a step that needs a slot, µs"},
	{result: "flow/signal", label: "`Signal` to result, µs"},
	{result: "flow/remote/signal", label: "`Signal` to next step, another process, µs"},
	{result: "flow/remote/ask", label: "`Ask`, another process, µs"},
}

var loneJobLines = []line{
	{result: "latency/local", label: "enqueue to handler, same process, µs"},
	{result: "latency/remote", label: "enqueue to handler, another process, µs"},
	{result: "outbox/latency/remote", label: "outbox: publish to handler, another process, µs"},
}

// withCommands follows each rate of workflows with its commands.
func withCommands(rates []line) (lines []line) {
	for _, l := range rates {
		lines = append(lines, l, line{result: l.result + "/commands", label: "… commands per workflow"})
	}
	return lines
}

var historyTable = table{"Long histories", baseColumns, []line{
	{result: "history/children/one", label: "1,000 children, one worker: children/s"},
	{result: "history/children/one/commands", label: "… commands per child"},
	{result: "history/children/three", label: "1,000 children, three workers: children/s"},
	{result: "history/children/three/commands", label: "… commands per child"},
	{result: "history/wake/100", label: "a child's end after 100 others, documents examined"},
	{result: "history/wake/1000", label: "… after 1,000"},
	{result: "history/ask/100", label: "a request after 100 others, bytes"},
	{result: "history/ask/1000", label: "… after 1,000"},
}}

var waitsTable = table{"Waits and idle engines", baseColumns, []line{
	{result: "wait/start", label: "`Start` in a driver's transaction: commit to step, µs"},
	{result: "wait/publish", label: "`Publish` in a driver's transaction: commit to handler, µs"},
	{result: "wait/result", label: "a slow step's end to `Result`, µs"},
	{result: "wait/ask", label: "`Ask` beside a slow step, µs"},
	{result: "wait/cancel", label: "`Cancel` to the end of an interruptible step, µs"},
	{result: "idle/1", label: "one idle engine, commands/s"},
	{result: "idle/50", label: "50 idle engines, commands/s"},
	{result: "idle/50/run", label: "one caller and 50 engines, workflows/s"},
	{result: "idle/50/run/cpu", label: "… CPU per workflow, µs"},
	{result: "idle/50/run/commands", label: "… commands per workflow"},
}}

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
	jobColumns  = []column{{mongostoreName, mongostoreName}, {riverName, riverName}}
	flowColumns = []column{{mongostoreName, "flow"}, {dbosName, dbosName}}
	baseColumns = []column{{mongostoreName, mongostoreName}, {baseName, "base revision"}}
)

const baseTitle = "Base revision"

var noopTables = []table{
	{"Default settings", jobColumns, slices.Concat(rawWriteLines, jobLines)},
	{"Tuned settings", jobColumns, tunedLines},
	{"Workflows", flowColumns, flowLines},
	{baseTitle, baseColumns, slices.Concat(jobLines, flowLines)},
}

var rawWriteLines = []line{{"write/busy", "one raw write, µs"}}

var jobLines = slices.Concat(
	withCosts("enqueue", "enqueue, jobs/s"),
	withCosts("drain", "drain, jobs/s"),
	withCosts("chain", "five chained jobs, chains/s"),
	[]line{{"latency/local", "enqueue to handler, same process, µs"}, {"latency/remote", remoteLatencyLabel}},
	withCosts("outbox/publish", "outbox: publish in a transaction, events/s"),
	withCosts("outbox/drain", "outbox: drain, events/s"),
)

const remoteLatencyLabel = "enqueue to handler, another process, µs"

var tunedLines = slices.Concat(
	withCosts("enqueue/tuned", "enqueue, jobs/s"),
	withCosts("drain/tuned", "drain, jobs/s"),
	withCosts("chain/tuned", "five chained jobs, chains/s"),
	[]line{{"latency/remote/tuned", remoteLatencyLabel}},
)

var flowLines = slices.Concat(
	withCosts("flow/concurrent", "32 callers, workflows/s"),
	withCosts("flow/concurrent/pipelined", "32 callers, pipelined, workflows/s"),
	withCosts("flow/single", "one caller, workflows/s"),
	withCosts("flow/single/pipelined", "one caller, pipelined, workflows/s"),
	withCosts("flow/remote/concurrent", "32 callers, another process, workflows/s"),
	remoteSingleLines,
	withCosts(limitedPrefix, "one empty step under a limit, workflows/s"),
	withCosts(limitedPrefix+"/50ms", "one step of 50 ms under a limit, workflows/s"),
)

var remoteSingleLines = withCosts("flow/remote/single", "one caller, another process, workflows/s")

// withCosts follows a rate with the costs of each of its jobs.
func withCosts(result, label string) []line {
	return []line{
		{result, label},
		{result + "/cpu", "… CPU each, µs"},
		{result + "/cpu/client", "… client CPU each, µs"},
		{result + "/commands", "… commands each"},
	}
}

var loneTables = []table{
	{"Workflows", flowColumns, loneFlowLines},
	{"Raw writes and jobs", jobColumns, slices.Concat(rawWriteLines, loneJobLines)},
	{baseTitle, baseColumns, slices.Concat(loneFlowLines, loneJobLines)},
}

var loneFlowLines = slices.Concat(remoteSingleLines, []line{
	{"flow/remote/signal", "`Signal` to next step, another process, µs"},
	{"flow/remote/ask", "`Ask`, another process, µs"},
	{"flow/child", "a parent with one child, µs"},
})

var loneJobLines = []line{
	{"latency/remote", remoteLatencyLabel},
	{"outbox/latency/remote", "outbox: publish to handler, another process, µs"},
}

var historyTable = table{"Long histories", baseColumns, slices.Concat(
	withCosts("history/children/one", "1,000 children, children/s"),
	[]line{
		{"history/wake/100", "a child's end after 100 others, documents examined"},
		{"history/wake/1000", "… after 1,000"},
	},
)}

var waitsTable = table{"Waits and an idle engine", baseColumns, []line{
	{"wait/start", "`Start` in a driver's transaction: commit to step, µs"},
	{"wait/publish", "`Publish` in a driver's transaction: commit to handler, µs"},
	{"idle/1", "one idle engine, commands/s"},
}}

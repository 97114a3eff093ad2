package main

import (
	"fmt"
	"math"
	"strings"

	"github.com/execstore/mongostore/internal/testenv/markdown"
)

const performancePage = "../../docs/performance.md"

// rowLabels maps the row names of results.json to their labels in the docs, in table order.
var rowLabels = []struct{ name, label string }{
	{"enqueue", "enqueue, jobs/s"},
	{"enqueue/cpu", "… CPU per job, µs"},
	{"enqueue/logged", "… log bytes per job"},
	{"drain", "drain, jobs/s"},
	{"drain/cpu", "… CPU per job, µs"},
	{"drain/logged", "… log bytes per job"},
	{"chain", "five chained steps, workflows/s"},
	{"chain/cpu", "… CPU per workflow, µs"},
	{"steps", "five steps in one function, workflows/s"},
	{"steps/cpu", "… CPU per workflow, µs"},
	{"latency/local", "latency from enqueue to handler, same process, µs"},
	{"latency/remote", "… another process, µs"},
}

// slowBlock names the markers around the table of the rows with slow handlers.
const slowBlock = "peers-slow"

// writePage regenerates the tables of docs/performance.md from results.json.
func writePage() error {
	results, err := readResults()
	if err != nil {
		return err
	}
	if err := markdown.WriteBlock(performancePage, "peers", results.markdown()); err != nil || results.Slow == nil {
		return err
	}
	return markdown.WriteBlock(performancePage, slowBlock, results.Slow.markdown())
}

func (r *Results) markdown() string {
	t := markdown.NewTable("", mongostoreName, "river", "DBOS", "ratio to river", "ratio to DBOS")
	for _, shown := range rowLabels {
		for _, row := range r.Rows {
			if row.Name == shown.name {
				t.Row(shown.label, row.formatMedian(mongostoreName), row.formatMedian("river"), row.formatMedian("DBOS"), row.Ratios["river"], row.Ratios["DBOS"])
			}
		}
	}
	return t.String() + fmt.Sprintf("\nMeasured on %d cores with %s.\n", r.Cores, strings.Join(r.Versions, ", "))
}

func formatNumber(v float64) string {
	if v < 10 {
		return fmt.Sprintf("%.2f", v)
	}
	return markdown.FormatInt(int64(math.Round(v)))
}

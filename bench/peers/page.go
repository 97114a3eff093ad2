package main

import (
	"fmt"
	"strings"

	"github.com/execstore/mongostore/internal/testenv/markdown"
)

const performancePage = "../../docs/performance.md"

// tableRows maps the row names of results.json to their labels in the docs, and to the minimum ratio of
// their rate to river's.
var tableRows = []struct {
	name, label string
	target      float64
}{
	{"enqueue", "enqueue, jobs/s", 3},
	{"enqueue/cpu", "… CPU per job, µs", 0},
	{"enqueue/logged", "… log bytes per job", 0},
	{"drain", "drain, jobs/s", 1},
	{"drain/cpu", "… CPU per job, µs", 0},
	{"drain/logged", "… log bytes per job", 0},
	{"chain", "five chained steps, workflows/s", 2},
	{"chain/cpu", "… CPU per workflow, µs", 0},
	{"steps", "five steps in one function, workflows/s", 0},
	{"latency/local", "latency from enqueue to handler, same process, µs", 0},
	{"latency/remote", "… another process, µs", 0},
	{"outbox/publish", "outbox: publish in a transaction, events/s", 0},
	{"outbox/drain", "outbox: drain, events/s", 0},
}

// slowBlock names the markers around the table of the rows with slow handlers.
const slowBlock = "peers-slow"

// writePage regenerates the tables of docs/performance.md from results.json.
func writePage() error {
	results, err := readResults()
	if err != nil {
		return err
	}
	if err := markdown.WriteBlock(performancePage, flowBlock, results.flowMarkdown()); err != nil {
		return err
	}
	if err := markdown.WriteBlock(performancePage, "peers", results.markdown()); err != nil || results.Slow == nil {
		return err
	}
	return markdown.WriteBlock(performancePage, slowBlock, results.Slow.markdown())
}

func (r *Results) markdown() string {
	if len(r.Rows) == 0 {
		return "Not measured yet.\n"
	}
	t := markdown.NewTable("", defaultName, tunedName, riverName, dbosName, "default ÷ river", "tuned ÷ river", "target")
	for _, shown := range tableRows {
		for _, row := range r.Rows {
			if row.Name != shown.name {
				continue
			}
			target := ""
			if shown.target != 0 {
				target = fmt.Sprint("≥ ", shown.target)
			}
			t.Row(shown.label, row.formatMedian(defaultName), row.formatMedian(tunedName), row.formatMedian(riverName), row.formatMedian(dbosName),
				row.formatRatio(defaultName, shown.target), row.formatRatio(tunedName, shown.target), target)
		}
	}
	text := t.String() + "\n" + r.environment()
	if r.Base != "" {
		text += " \"Before\" is mongostore " + r.Base + "."
	}
	return text + "\n"
}

func (r *Results) environment() string {
	return fmt.Sprintf("Measured on %d cores with %s.", r.Cores, strings.Join(r.Versions, ", "))
}

// formatRatio returns a peer's ratio to river, followed by that of the base revision if it was measured.
func (r Result) formatRatio(peer string, target float64) string {
	ratio, ok := r.Ratios[peer]
	text := ratio.String() + missedIf(ok && ratio.Median < target)
	if before, ok := r.Ratios[peer+beforeSuffix]; ok {
		text += fmt.Sprintf("; before %.2f", before.Median)
	}
	return text
}

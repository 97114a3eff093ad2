package main

import (
	"fmt"
	"math"
	"os"
	"strings"

	"github.com/execstore/mongostore/internal/testenv/markdown"
)

const page = "../../docs/performance.md"

// texts name the rows of the page, in its order.
var texts = []struct{ name, text string }{
	{"enqueue", "enqueue, jobs/s"},
	{"enqueue/cpu", "… CPU a job, µs"},
	{"enqueue/logged", "… bytes logged a job"},
	{"drain", "drain, jobs/s"},
	{"drain/cpu", "… CPU a job, µs"},
	{"drain/logged", "… bytes logged a job"},
	{"chain", "five steps with an event between them, workflows/s"},
	{"chain/cpu", "… CPU a workflow, µs"},
	{"steps", "five committed steps, workflows/s"},
	{"steps/cpu", "… CPU a workflow, µs"},
	{"latency/local", "from the call to its handler, same process, µs"},
	{"latency/remote", "… in another process, µs"},
}

// slowBlock names the markers around the table of the rows with slow handlers.
const slowBlock = "peers-slow"

// writePage regenerates the tables of docs/performance.md from results.json.
func writePage() error {
	results, err := readResults()
	if err != nil {
		return err
	}
	if err := writeBlock("peers", results.markdown()); err != nil || results.Slow == nil {
		return err
	}
	return writeBlock(slowBlock, results.Slow.markdown())
}

// writeBlock replaces the text between a pair of markers.
func writeBlock(name, block string) error {
	text, err := os.ReadFile(page)
	if err != nil {
		return err
	}
	written, err := markdown.Between(string(text), name, block)
	if err != nil {
		return fmt.Errorf("%s %w", page, err)
	}
	return os.WriteFile(page, []byte(written), 0o644)
}

func (r *Results) markdown() string {
	t := markdown.NewTable("", ours, "river", "DBOS", "ours ÷ river", "ours ÷ DBOS")
	for _, shown := range texts {
		for _, row := range r.Rows {
			if row.Name == shown.name {
				t.Row(shown.text, row.cell(ours), row.cell("river"), row.cell("DBOS"), row.Ratios["river"], row.Ratios["DBOS"])
			}
		}
	}
	return t.String() + fmt.Sprintf("\nMeasured on %d cores with %s.\n", r.Cores, strings.Join(r.Versions, ", "))
}

func number(v float64) string {
	if v < 10 {
		return fmt.Sprintf("%.2f", v)
	}
	return markdown.Grouped(int64(math.Round(v)))
}

package monitor

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"github.com/execstore/mongostore/internal/runs/runquery"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

const maxWorkflowRows = 20 // each row needs two queries

type workflowTable struct {
	Rows           []*workflowRow
	Total          int
	IsFailingLower bool // counting stopped early, so the rows' Retrying and Failing may be too low
}

type workflowRow struct {
	Name                                string
	Running, Waiting, Retrying, Failing int
	outcomeCounts                       // the runs that finished in the last day
	durations                           runquery.Count
}

// readWorkflowTable returns the overview's table of workflows. Workflows with failures come first, and then those with the most finished
// runs.
func (m *monitor) readWorkflowTable(r *pageRequest, data *overviewPage) (*workflowTable, error) {
	names, err := m.runs.queries.Workflows(r.ctx)
	if err != nil {
		return nil, err
	}
	byName := map[string]*workflowRow{}
	for _, name := range names {
		byName[name] = &workflowRow{Name: name, Retrying: data.Failures.RetryingByWorkflow[name], Failing: data.Failures.FailingByWorkflow[name]}
	}
	for _, count := range data.finished.Counts {
		if count.Workflow != "" {
			// A workflow is missing from byName if all its runs have been deleted.
			row := cmp.Or(byName[count.Workflow], &workflowRow{Name: count.Workflow})
			row.add(count)
			row.durations.Add(count)
			byName[row.Name] = row
		}
	}
	rows := slices.SortedFunc(maps.Values(byName), func(a, b *workflowRow) int {
		return cmp.Or(b.Failing-a.Failing, b.Retrying-a.Retrying, b.Failed-a.Failed, b.Sum()-a.Sum(), cmp.Compare(a.Name, b.Name))
	})
	table := &workflowTable{rows[:min(len(rows), maxWorkflowRows)], len(rows), data.Failures.IsPartial}
	errs := callConcurrently(len(table.Rows), func(i int) (err error) {
		row := rows[i]
		counts := map[string]*int{runformat.Running: &row.Running, runformat.Waiting: &row.Waiting}
		for status, n := range counts {
			if *n, err = m.runs.queries.Count(r.ctx, row.Name, []string{status}, maxDisplayedCount+1); err != nil {
				return err
			}
		}
		return nil
	})
	return table, cmp.Or(errs...)
}

// workflowCell is a cell of the workflow table. It shows a number of runs, and links to their list.
type workflowCell struct {
	Heading, Text, URL string
	IsBad              bool
}

// Cells returns the counts in the order of the table's columns.
func (row *workflowRow) Cells() (cells []workflowCell) {
	add := func(heading string, n int, text, url string, isBad bool) {
		if n == 0 {
			url = ""
		}
		cells = append(cells, workflowCell{heading, text, url, isBad})
	}
	name := escapeFilterValue(row.Name)
	list := func(status string) string { return pageURL("executions", "definition", name, "status", status) }
	add("Running", row.Running, formatCount(row.Running), list(runformat.Running), false)
	add("Waiting", row.Waiting, formatCount(row.Waiting), list(runformat.Waiting), false)
	add("Retrying", row.Retrying, formatCount(row.Retrying), retryingRunsURL(row.Name), false)
	add("Failing", row.Failing, formatCount(row.Failing), pageURL("stuck", "definition", name), true)
	add("Done", row.Done, groupDigits(row.Done), list(runformat.Done), false)
	add("Failed", row.Failed, groupDigits(row.Failed), list(runformat.Failed), true)
	add("Cancelled", row.Cancelled, groupDigits(row.Cancelled), list(runformat.Cancelled), false)
	return cells
}

// Mean and Longest format the mean and the longest duration of the workflow's finished runs. They return "" if no duration is known.
func (row *workflowRow) Mean() string {
	return row.formatSeconds(row.durations.Seconds / float64(max(row.durations.Timed, 1)))
}

func (row *workflowRow) Longest() string { return row.formatSeconds(row.durations.Longest) }

func (row *workflowRow) formatSeconds(seconds float64) string {
	if row.durations.Timed == 0 {
		return ""
	}
	return formatRunTime(time.Duration(seconds * float64(time.Second)))
}

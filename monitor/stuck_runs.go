package monitor

import (
	"cmp"
	"slices"
	"strings"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/base/causes"
	"github.com/execstore/mongostore/internal/runs/runquery"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// stuckRunsPage is the Stuck page of a queue. It lists the failing runs, and then those whose entry is stuck.
type stuckRunsPage struct {
	Counts        runquery.FailureCounts
	Filter        string // the result of stuckRunFilter.describe
	ListsRetrying bool
	Failed        findingList // the recent failures; only on the first page without a filter
	Causes        *causeSummary
	Failing       failingRunTable
	Entries       stuckTable
	Pager         paginationLinks
}

// Younger returns the number of runs that are retrying, but not failing yet.
func (p *stuckRunsPage) Younger() int { return p.Counts.Retrying - p.Counts.Failing }

type failingRunTable struct {
	Rows    []failingRunRow
	Buttons []bulkButton
}

type failingRunRow struct {
	runquery.Row
	Step, Cause string // Step is empty if the run is blocked
	Since, Next timeView
}

// IsRunning reports whether the next attempt is ready to run or in progress.
func (row failingRunRow) IsRunning() bool { return row.Status == runformat.Running }

// stuckItem is a row of a queue's Stuck page. Either run or entry is set.
type stuckItem struct {
	run         *runquery.Row
	entry       *mongostore.Stuck
	isDuplicate bool // the entry belongs to a run that is listed as failing
}

func (item stuckItem) cause() string {
	if item.run != nil {
		return causeOfFailingRun(*item.run)
	}
	if cause := causeOfStuck(*item.entry); cause != causeHung {
		return cause
	}
	return "a step has not returned"
}

func (item stuckItem) difference() causes.Difference {
	return cmp.Or(item.run, &runquery.Row{}).Difference()
}

func causeOfFailingRun(row runquery.Row) string { return cmp.Or(row.Failure.Error, causeUnknown) }

// The values of the query parameter "only".
const (
	onlyBlocked  = "blocked"
	onlySteps    = "steps"
	onlyRetrying = "retrying" // also lists the runs that are not failing yet
)

// retryingRunsURL returns the URL of the runs that count as retrying. workflow may be empty.
func retryingRunsURL(workflow string) string {
	return pageURL("stuck", "only", onlyRetrying, "definition", escapeFilterValue(workflow))
}

// stuckRunFilter selects the rows of a queue's Stuck page. The zero value selects failing runs and stuck entries. Any other value selects
// only runs.
type stuckRunFilter struct{ only, workflow string }

func (f stuckRunFilter) matches(item stuckItem) bool {
	return f == stuckRunFilter{} && !item.isDuplicate || item.run != nil && (f.workflow == "" || item.run.DefinitionID == f.workflow) &&
		(f.only == "" || f.only == onlyRetrying || item.run.Failure.IsBlocked() == (f.only == onlyBlocked))
}

func (f stuckRunFilter) describe() string {
	text := map[string]string{
		"": "failing runs", onlyBlocked: "blocked runs", onlySteps: "runs with a failing step", onlyRetrying: "retrying runs",
	}[f.only]
	switch {
	case f.workflow != "":
		return text + " of the workflow “" + escapeAndTruncateLine(f.workflow) + "”"
	case f.only != "":
		return text
	}
	return ""
}

func (m *monitor) loadStuckRuns(r *pageRequest) (_ loadedPage, err error) {
	filter := stuckRunFilter{r.query.Get("only"), unescapeFilterValue(r.query.Get("definition"))}
	if !slices.Contains([]string{"", onlyBlocked, onlySteps, onlyRetrying}, filter.only) {
		return loadedPage{}, invalidRequestError(`The parameter "only" must be "blocked", "steps" or "retrying".`)
	}
	listing := causeListing[stuckItem]{
		read:    func(cursor string, limit int) ([]stuckItem, string, error) { return m.readStuckItems(r, cursor, limit) },
		causeOf: stuckItem.cause, differenceOf: stuckItem.difference, isListed: filter.matches,
		params: []string{"page", "stuck", "only", filter.only, "definition", escapeFilterValue(filter.workflow)},
	}
	data := &stuckRunsPage{Filter: filter.describe(), ListsRetrying: filter.only == onlyRetrying}
	title := "Stuck"
	if data.ListsRetrying {
		title = "Retrying"
		listing.read = func(cursor string, limit int) ([]stuckItem, string, error) {
			runs, next, err := m.runs.queries.Retrying(r.ctx, cursor, limit, maxDisplayedCount+1)
			return itemsOfRuns(runs), next, err
		}
	}
	var items []stuckItem
	if items, data.Causes, data.Pager, err = listing.load(r); err != nil {
		return loadedPage{}, err
	}
	if data.Counts, err = m.runs.queries.CountFailures(r.ctx, maxDisplayedCount+1); err != nil {
		return loadedPage{}, err
	}
	if data.Filter == "" && !data.Causes.IsLater {
		data.Failed = m.readRecentFailures(r)
	}
	var entries []mongostore.Stuck
	for _, item := range items {
		if item.run != nil {
			data.Failing.Rows = append(data.Failing.Rows, r.newFailingRunRow(*item.run))
		} else {
			entries = append(entries, *item.entry)
		}
	}
	err = m.executionStore.AddStuckPayloads(r.ctx, entries)
	data.Failing.Buttons = r.bulkButtons(bulkButton{"resume runs", "Retry", false})
	data.Entries = stuckTable{m.newStuckRows(r, entries), r.bulkButtons(bulkButton{"retry", "Retry", false})}
	return loadedPage{title: title, templateName: "stuck_runs", templateData: data}, err
}

// The Stuck page of a queue lists failing runs and then stuck entries, so its cursor says which list it belongs to. A cursor without a
// prefix is the store's own cursor among the entries. The prefixes cannot be confused with a store's cursor, which never contains
// a dot.
const (
	failingRunsCursorPrefix = "runs."
	firstStuckEntryCursor   = "entries."
)

func (m *monitor) readStuckItems(r *pageRequest, cursor string, limit int) (items []stuckItem, next string, _ error) {
	if after, isInRuns := strings.CutPrefix(cursor, failingRunsCursorPrefix); isInRuns || cursor == "" {
		runs, next, err := m.runs.queries.Failing(r.ctx, after, limit, maxDisplayedCount+1)
		items = itemsOfRuns(runs)
		if err != nil || next != "" {
			return items, failingRunsCursorPrefix + next, err
		}
		cursor = firstStuckEntryCursor
	}
	entries, next, err := m.executionStore.StuckRows(r.ctx, strings.TrimPrefix(cursor, firstStuckEntryCursor), max(limit-len(items), 1))
	if len(items) == limit && len(entries) > 0 {
		return items, firstStuckEntryCursor, err
	}
	if err != nil || len(entries) == 0 {
		return items, next, err
	}
	// A failing run can also have a stuck entry, and would then be listed twice. To mark such entries, read the failing runs from the
	// start, including those on earlier pages.
	failing, _, err := m.runs.queries.Failing(r.ctx, "", maxDisplayedCount, maxDisplayedCount+1)
	isFailing := idSetOf(failing)
	for i := range entries {
		items = append(items, stuckItem{entry: &entries[i], isDuplicate: isFailing[admin.ExecutionIDOf(entries[i].Entry)]})
	}
	return items, next, err
}

func itemsOfRuns(runs []runquery.Row) (items []stuckItem) {
	for i := range runs {
		items = append(items, stuckItem{run: &runs[i]})
	}
	return items
}

func idSetOf(runs []runquery.Row) map[string]bool {
	ids := map[string]bool{}
	for _, run := range runs {
		ids[run.ID] = true
	}
	return ids
}

func (r *pageRequest) newFailingRunRow(run runquery.Row) failingRunRow {
	f := run.Failure
	row := failingRunRow{Row: run, Cause: causeOfFailingRun(run), Since: r.newTimeView(f.Since), Next: r.newTimeView(f.RetryAt)}
	if !f.IsBlocked() {
		row.Step = describeStep(f.Call)
	}
	return row
}

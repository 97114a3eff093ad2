package monitor

import (
	"slices"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/runs/runquery"
	"github.com/execstore/mongostore/outbox"
)

const (
	rowsPerOverviewTable = 5  // maximum rows in a table that links to its full listing
	rowsPerPreviewTable  = 8  // maximum rows in a table that shares its page with other sections
	rowsPerPage          = 50 // rows of a full listing
)

type overviewPage struct {
	Findings      findingList
	QuietHeadline string // the headline if there is no problem
	Stats         mongostore.Stats
	StatsComplete bool // false if Stats covers only the first maxDisplayedCount pending executions
	Oldest        timeView
	Overdue       bool // the oldest entry has been due for over admin.OverdueAfter
	Stuck         stuckTable
	InProgress    inProgressPage
	Paused        pausedTable
	Finished      []executionRow
	Statuses      []admin.NameCount

	Handlers    *handlerTable // nil if the outbox is not configured or cannot be read
	OutboxError *pageError    // set if the outbox cannot be read

	// The following fields are set only for a queue.
	Failures        runquery.FailureCounts
	FailuresUnknown bool
	Failing         failingRunTable
	Charts          *finishedCharts
	Workflows       *workflowTable

	stuck      []mongostore.Stuck
	stuckCount int // the stuck executions plus the failing outbox deliveries
	failing    []runquery.Row
	finished   *runquery.Finished
}

// loadOverview loads the summary of one part. If only the outbox cannot be read, the executions are still shown.
func (m *monitor) loadOverview(r *pageRequest) (loadedPage, error) {
	data := new(overviewPage)
	page := loadedPage{title: "Overview", templateData: data}
	if m.executionStore != nil {
		for _, read := range []func(*pageRequest, *overviewPage) error{m.readExecutionFindings, m.readExecutionTables, m.readExecutionActivity} {
			if err := read(r, data); err != nil {
				return page, err
			}
		}
	}
	m.readOutboxFindings(r, data)
	if data.OutboxError != nil {
		page.httpStatus = data.OutboxError.Code
	}
	if m.runs != nil {
		page.templateName = "overview_runs"
		m.readRunTables(r, data)
	}
	if !m.site.hasOverview() { // if the site has an overview of all parts, that page shows these notes instead
		unreadableName := "the execution store"
		if m.executionStore != nil {
			unreadableName = "the outbox"
		}
		data.Findings.addUnshownParts(r.ctx, unreadableName)
	}
	if m.runs != nil {
		data.Findings.sort()
	}
	if m.site.hasOverview() && len(data.Findings.Problems()) == 0 {
		r.elsewhere = m.countElsewhere(r, stuckWork|deadLetters, m.executionStore, m.outboxStore)
	}
	data.QuietHeadline = data.Findings.quietHeadline(data.Failures.Retrying)
	return page, nil
}

// countWithRest returns the number of items on a page, plus 1 if there is a next page.
func countWithRest[T any](items []T, next string) int { return len(items) + min(len(next), 1) }

func (m *monitor) readExecutionFindings(r *pageRequest, data *overviewPage) error {
	if err := m.requireExecutionStoreReady(r.ctx); err != nil {
		return err
	}
	stuck, next, err := m.executionStore.StuckRows(r.ctx, "", maxDisplayedCount)
	if err != nil {
		return err
	}
	noun := "execution"
	overdueCause := "no running relay serves its definition"
	stuckCause := ""
	if m.runs != nil {
		noun = "run"
		overdueCause = "no engine is running"
		m.readRunFindings(r, data)
		isFailing := idSetOf(data.failing)
		stuck = slices.DeleteFunc(stuck, func(s mongostore.Stuck) bool { return isFailing[admin.ExecutionIDOf(s.Entry)] })
	}
	switch {
	case len(stuck) == 0:
	case m.runs != nil && !stuck[0].RunningSince.IsZero():
		stuckCause = "A step has been running for " + r.newTimeView(stuck[0].RunningSince).Age() + "."
	default:
		stuckCause = "Longest: " + firstLine(causeOfStuck(stuck[0]))
	}
	data.stuck = stuck[:min(len(stuck), rowsPerOverviewTable)]
	data.stuckCount = countWithRest(stuck, next)
	data.Findings.addCount(urgencyFailing, data.stuckCount, noun+" is stuck", noun+"s are stuck", pageURL("stuck"), stuckCause)
	if data.Stats, data.StatsComplete, err = m.executionStore.FirstStats(r.ctx, maxDisplayedCount); err != nil {
		return err
	}
	data.Oldest = r.newTimeView(data.Stats.OldestDue)
	data.Overdue = data.Oldest.IsOverdue()
	if data.Overdue {
		data.Findings.add(urgencyOverdue, "Work is overdue", "", "The oldest work became due "+data.Oldest.Relative()+". Either "+overdueCause+
			", or there are too few workers. Run "+m.suggestCommand("doctor")+" for the cause.")
	}
	data.Findings.addCount(urgencyDead, int(data.Stats.Dead), noun+" has dead letters", noun+"s have dead letters", pageURL("dead"), "")
	if data.finished != nil {
		data.Charts = newFinishedCharts(r.now)
		data.Charts.add(*data.finished)
	}
	return nil
}

func (m *monitor) readExecutionTables(r *pageRequest, data *overviewPage) (err error) {
	if err := m.executionStore.AddStuckPayloads(r.ctx, data.stuck); err != nil {
		return err
	}
	data.Stuck.Rows = m.newStuckRows(r, data.stuck)
	if m.runs == nil {
		data.Statuses, err = m.executionStore.Statuses(r.ctx, 2*rowsPerPreviewTable, maxDisplayedCount+1)
	}
	return err
}

func (m *monitor) readRunTables(r *pageRequest, data *overviewPage) {
	for _, run := range data.failing[:min(len(data.failing), rowsPerOverviewTable)] {
		data.Failing.Rows = append(data.Failing.Rows, r.newFailingRunRow(run))
	}
	if data.finished == nil || data.FailuresUnknown { // readRunFindings has already reported the error
		return
	}
	if table, err := m.readWorkflowTable(r, data); err != nil {
		data.Findings.addUnreadable("The workflows", "", err)
	} else {
		data.Workflows = table
	}
}

// readExecutionActivity reads the leased, paused and finished executions. It also corrects data.Stats.Leased and Paused with separate
// counts. data.Stats covers only the first maxDisplayedCount pending executions, so in a large backlog it could miss leased or paused ones.
func (m *monitor) readExecutionActivity(r *pageRequest, data *overviewPage) error {
	leasedCount, pausedCount, err := m.executionStore.CountActive(r.ctx)
	if err != nil {
		return err
	}
	data.Stats.Leased = max(data.Stats.Leased, int64(leasedCount))
	data.Stats.Paused = max(data.Stats.Paused, int64(pausedCount))
	if leasedCount > 0 {
		leased, _, err := m.executionStore.InProgress(r.ctx, rowsPerOverviewTable)
		if err != nil {
			return err
		}
		if data.InProgress.Executions, err = m.readLeasedRows(r, leased); err != nil {
			return err
		}
	}
	if pausedCount > 0 {
		paused, err := m.executionStore.Paused(r.ctx, rowsPerOverviewTable)
		if err != nil {
			return err
		}
		data.Paused = pausedTable{Rows: r.newExecutionRows(paused, executionFilter{}), More: pausedCount >= maxPausedRows}
	}
	finished, err := m.executionStore.RecentlyFinished(r.ctx, "", rowsPerOverviewTable)
	if err != nil {
		return err
	}
	data.Finished = r.newExecutionRows(finished.Items, executionFilter{})
	return nil
}

func (m *monitor) readOutboxFindings(r *pageRequest, data *overviewPage) {
	if m.outboxStore == nil {
		return
	}
	if err := m.readOutboxSummary(r, data); err != nil {
		data.OutboxError = toPageError(err)
		data.Findings.addUnreadable("The outbox", "", err)
		return
	}
	data.Findings.addPauses(r, m.handlerPauses())
}

func (m *monitor) readOutboxSummary(r *pageRequest, data *overviewPage) (err error) {
	if err := m.readDeliveriesInProgress(r, &data.InProgress, rowsPerOverviewTable); err != nil {
		return err
	}
	failing, err := m.outboxStore.StuckRows(r.ctx, outbox.StuckOptions{Limit: maxDisplayedCount})
	if err != nil {
		return err
	}
	if data.Handlers, err = m.readHandlerTable(r, "", rowsPerPreviewTable); err != nil {
		return err
	}
	failingCount := countWithRest(failing.Items, failing.Next)
	data.stuckCount += failingCount
	data.Findings.addCount(urgencyFailing, failingCount, "delivery is failing", "deliveries are failing", pageURL("failing"), "")
	if err := m.findOverdueDeliveries(r, data); err != nil {
		return err
	}
	data.Findings.addCount(urgencyDead, data.Handlers.Dead, "delivery is dead-lettered", "deliveries are dead-lettered",
		pageURL("deliveries", "status", "dead"), "")
	return nil
}

// findOverdueDeliveries adds a finding if a handler has overdue deliveries. It also checks handlers that do not fit into the overview's
// table, up to maxCheckedHandlers in all. If there are more, it adds a note that says so.
func (m *monitor) findOverdueDeliveries(r *pageRequest, data *overviewPage) error {
	const maxCheckedHandlers = 50 // checking a handler takes two queries
	overdue := finding{urgency: urgencyOverdue, Text: "Deliveries are overdue", URL: pageURL("outbox")}
	overdue.Detail = "Run " + m.suggestOutboxCommand("doctor") + " for the cause."
	if slices.ContainsFunc(data.Handlers.Rows, func(h handlerRow) bool { return h.Oldest.IsOverdue() }) {
		data.Findings = append(data.Findings, overdue)
		return nil
	}
	if data.Handlers.Next == "" {
		return nil
	}
	limit := maxCheckedHandlers - len(data.Handlers.Rows)
	names, err := m.outboxStore.Handlers(r.ctx, data.Handlers.Next, limit+1)
	if err != nil {
		return err
	}
	for _, name := range names[:min(len(names), limit)] {
		first, err := m.outboxStore.Active(r.ctx, name, 1)
		if err != nil {
			return err
		}
		if r.newTimeView(first.OldestDue).IsOverdue() {
			data.Findings = append(data.Findings, overdue)
			return nil
		}
	}
	if len(names) > limit {
		const text = "Only the first 50 handlers were checked for overdue deliveries"
		data.Findings.add(urgencyUnchecked, text, pageURL("outbox", "handlers", names[limit-1]), "")
	}
	return nil
}

package monitor

import (
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
)

const (
	rowsPerPreviewTable = 8  // maximum rows in a table that shares its page with other sections
	rowsPerPage         = 50 // rows of a full listing
)

type overviewPage struct {
	Stats         mongostore.Stats
	StatsComplete bool // false if Stats covers only the first maxDisplayedCount pending executions
	Oldest        timeView
	Overdue       bool // the oldest entry has been due for over a minute
	Stuck         []stuckEntryRow
	MoreStuck     bool // more executions are stuck than are shown
	Statuses      []admin.NameCount

	Handlers    *handlerTable // nil if the outbox is not configured or cannot be read
	OutboxError *pageError    // set if the outbox cannot be read
}

// loadOverview loads the summary of the execution store and the outbox. If only the outbox cannot be read,
// the executions are still shown.
func (m *monitor) loadOverview(r *pageRequest) (loadedPage, error) {
	v, data := loadedPage{title: "Overview"}, &overviewPage{}
	if m.executionStore != nil {
		if err := m.readExecutionSummary(r, data); err != nil {
			return v, err
		}
	}
	if m.outboxStore != nil {
		err := m.requireOutboxStoreReady(r.ctx)
		if err == nil {
			data.Handlers, err = m.readHandlerTable(r, "", rowsPerPreviewTable)
		}
		if err != nil {
			data.OutboxError = toPageError(err)
			v.httpStatus = data.OutboxError.Code
		}
	}
	v.templateData = data
	return v, nil
}

func (m *monitor) readExecutionSummary(r *pageRequest, data *overviewPage) error {
	err := m.requireExecutionStoreReady(r.ctx)
	if err != nil {
		return err
	}
	if data.Stats, data.StatsComplete, err = m.executionStore.FirstStats(r.ctx, maxDisplayedCount); err != nil {
		return err
	}
	data.Oldest = r.newTimeView(data.Stats.OldestDue)
	data.Overdue = data.Oldest.IsSet() && r.now.Sub(data.Stats.OldestDue) > time.Minute
	stuck, err := m.executionStore.Stuck(r.ctx, mongostore.StuckOptions{Limit: rowsPerPreviewTable})
	if err != nil {
		return err
	}
	data.Stuck, data.MoreStuck = r.newStuckRows(stuck.Items), stuck.Next != ""
	data.Statuses, err = m.executionStore.Statuses(r.ctx, 2*rowsPerPreviewTable, maxDisplayedCount+1)
	return err
}

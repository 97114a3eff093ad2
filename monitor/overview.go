package monitor

import (
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
)

const (
	previewRows = 8  // rows of a table that is only a section of a page
	pageRows    = 50 // rows of a full listing
)

type overviewPage struct {
	Stats         mongostore.Stats
	StatsComplete bool // false if Stats covers only the first maxCount pending executions
	Oldest        timeView
	Overdue       bool // the oldest entry has been due for over a minute
	Stuck         []stuckRow
	MoreStuck     bool // more executions are stuck than are shown
	Statuses      []admin.NameCount

	Handlers    *handlerTable // nil if the outbox is not configured or cannot be read
	OutboxError *pageError    // set if the outbox cannot be read
}

// loadOverview loads the summary of both stores. If only the outbox fails, the executions are still shown.
func (m *monitor) loadOverview(r *request) (view, error) {
	v, data := view{title: "Overview"}, &overviewPage{}
	if m.executions != nil {
		if err := m.readExecutionSummary(r, data); err != nil {
			return v, err
		}
	}
	if m.deliveries != nil {
		err := m.checkDeliveries(r.ctx)
		if err == nil {
			data.Handlers, err = m.readHandlers(r, "", previewRows)
		}
		if err != nil {
			data.OutboxError = toPageError(err)
			v.code = data.OutboxError.Code
		}
	}
	v.data = data
	return v, nil
}

func (m *monitor) readExecutionSummary(r *request, data *overviewPage) error {
	err := m.checkExecutions(r.ctx)
	if err != nil {
		return err
	}
	if data.Stats, data.StatsComplete, err = m.executions.FirstStats(r.ctx, maxCount); err != nil {
		return err
	}
	data.Oldest = r.viewTime(data.Stats.OldestDue)
	data.Overdue = data.Oldest.IsSet() && r.now.Sub(data.Stats.OldestDue) > time.Minute
	stuck, err := m.executions.Stuck(r.ctx, mongostore.StuckOptions{Limit: previewRows})
	if err != nil {
		return err
	}
	data.Stuck, data.MoreStuck = r.newStuckRows(stuck.Items), stuck.Next != ""
	data.Statuses, err = m.executions.Statuses(r.ctx, 2*previewRows, maxCount+1)
	return err
}

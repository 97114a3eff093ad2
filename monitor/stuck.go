package monitor

import "github.com/execstore/mongostore"

type stuckPage struct {
	Rows  []stuckEntryRow
	Pager paginationLinks
}

type stuckEntryRow struct {
	entryView
	Error       string // the handler's last error; empty if the entry is stuck because of a crash or a slow handler
	Attempts    int
	Since, Next timeView
	InProgress  bool     // a relay currently holds the lease
	Running     timeView // when the current attempt started; set only if it is long-running
	EntryGone   bool     // the event, spawn or timer was deleted while its handler runs, so only the execution ID is known
}

func (m *monitor) loadStuckExecutions(r *pageRequest) (loadedPage, error) {
	page, err := m.executionStore.Stuck(r.ctx, mongostore.StuckOptions{Limit: rowsPerPage, Cursor: r.query.Get("after")})
	if err != nil {
		return loadedPage{}, err
	}
	data := &stuckPage{Rows: r.newStuckRows(page.Items)}
	data.Pager = newPaginationLinks(r, page.Next, func(after string) string { return pageURL("stuck", "after", after) })
	return loadedPage{title: "Stuck", templateData: data}, nil
}

func (r *pageRequest) newStuckRows(items []mongostore.Stuck) (rows []stuckEntryRow) {
	for _, s := range items {
		rows = append(rows, r.newStuckRow(&s))
	}
	return rows
}

func (r *pageRequest) newStuckRow(s *mongostore.Stuck) stuckEntryRow {
	return stuckEntryRow{
		entryView: r.newEntryView(s.Entry), Error: s.LastError, Attempts: s.Attempts,
		Since: r.newTimeView(s.Since), Next: r.newTimeView(s.RetryAt), InProgress: s.LeasedUntil.After(r.now),
		Running: r.newTimeView(s.RunningSince), EntryGone: s.EntryGone,
	}
}

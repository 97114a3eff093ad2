package monitor

import "github.com/execstore/mongostore"

type stuckPage struct {
	Rows  []stuckRow
	Pager pager
}

// stuckRow is an entry whose handler is failing or long-running.
type stuckRow struct {
	entryView
	Error       string // empty if the process crashed or the handler is still running
	Attempts    int
	Since, Next timeView
	InProgress  bool     // a relay currently holds the lease
	Running     timeView // start of a long-running attempt
	EntryGone   bool     // the entry was consumed or dead-lettered, so only Execution is meaningful
}

// loadStuck loads the page of stuck executions, the longest stuck first.
func (m *monitor) loadStuck(r *request) (view, error) {
	page, err := m.executions.Stuck(r.ctx, mongostore.StuckOptions{Limit: pageRows, Cursor: r.query.Get("after")})
	if err != nil {
		return view{}, err
	}
	data := &stuckPage{Rows: r.newStuckRows(page.Items)}
	data.Pager = newPager(r, page.Next, func(after string) string { return link("stuck", "after", after) })
	return view{title: "Stuck", data: data}, nil
}

func (r *request) newStuckRows(items []mongostore.Stuck) (rows []stuckRow) {
	for _, s := range items {
		rows = append(rows, r.newStuckRow(&s))
	}
	return rows
}

func (r *request) newStuckRow(s *mongostore.Stuck) stuckRow {
	return stuckRow{
		entryView: r.newEntryView(s.Entry), Error: s.LastError, Attempts: s.Attempts,
		Since: r.viewTime(s.Since), Next: r.viewTime(s.RetryAt), InProgress: s.LeasedUntil.After(r.now),
		Running: r.viewTime(s.RunningSince), EntryGone: s.EntryGone,
	}
}

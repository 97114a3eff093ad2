package monitor

import "github.com/execstore/mongostore"

type stuckPage struct {
	Rows  []stuckRow
	Pager pager
}

// stuckRow is what an execution cannot get rid of.
type stuckRow struct {
	entry
	Error       string // empty: the process that tried it crashed, or is still running
	Attempts    int
	Since, Next moment
	Trying      bool   // somebody does right now
	Running     moment // the start of a long-running attempt
	EntryGone   bool   // only Execution is known of the entry
}

// stuck shows the executions that cannot get rid of something, the longest stuck first.
func (m *monitor) stuck(r *request) (view, error) {
	page, err := m.executions.Stuck(r.ctx, mongostore.StuckOptions{Limit: many, Cursor: r.query.Get("after")})
	if err != nil {
		return view{}, err
	}
	data := &stuckPage{Rows: r.stuckRows(page.Items)}
	data.Pager = pagerOf(r, page.Next, func(after string) string { return link("stuck", "after", after) })
	return view{title: "Stuck", data: data}, nil
}

func (r *request) stuckRows(items []mongostore.Stuck) (rows []stuckRow) {
	for _, s := range items {
		rows = append(rows, r.stuckRow(&s))
	}
	return rows
}

func (r *request) stuckRow(s *mongostore.Stuck) stuckRow {
	return stuckRow{
		entry: r.entry(s.Entry), Error: s.LastError, Attempts: s.Attempts,
		Since: r.at(s.Since), Next: r.at(s.RetryAt), Trying: s.LeasedUntil.After(r.now),
		Running: r.at(s.RunningSince), EntryGone: s.EntryGone,
	}
}

package monitor

import (
	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/texts"
)

type stuckPage struct {
	Causes *causeSummary
	Table  stuckTable
	Pager  paginationLinks
}

// stuckTable is a table of stuck executions. Its rows can be selected if it has buttons.
type stuckTable struct {
	Rows    []stuckEntryRow
	Buttons []bulkButton
}

type stuckEntryRow struct {
	entryView
	Error       string // the handler's last error; empty if the entry is stuck because of a crash or a slow handler
	Cause       string // Error, or the reason why there is none
	Attempts    int
	Since, Next timeView
	InProgress  bool // a relay currently holds the lease
	IsPaused    bool
	Running     timeView // when the current attempt started; set only if it is long-running
	EntryGone   bool     // the event, spawn or timer was deleted while its handler runs, so only the execution ID is known
}

// IsInterrupted reports whether the retry waits for an interrupted handler to stop.
func (row stuckEntryRow) IsInterrupted() bool {
	return row.Error == texts.Interrupted && row.Next.InFuture()
}

func (m *monitor) loadStuckExecutions(r *pageRequest) (loadedPage, error) {
	r.elsewhere = m.countElsewhere(r, stuckWork, m.executionStore)
	if m.runs != nil {
		return m.loadStuckRuns(r)
	}
	listing := causeListing[mongostore.Stuck]{
		read: func(cursor string, limit int) ([]mongostore.Stuck, string, error) {
			return m.executionStore.StuckRows(r.ctx, cursor, limit)
		},
		causeOf: causeOfStuck, params: []string{"page", "stuck"},
	}
	items, summary, pager, err := listing.load(r)
	if err != nil {
		return loadedPage{}, err
	}
	if err := m.executionStore.AddStuckPayloads(r.ctx, items); err != nil {
		return loadedPage{}, err
	}
	table := stuckTable{m.newStuckRows(r, items), r.bulkButtons(bulkButton{"retry", "Retry", false})}
	return loadedPage{title: "Stuck", templateData: &stuckPage{summary, table, pager}}, nil
}

func causeOfStuck(s mongostore.Stuck) string {
	switch {
	case s.LastError != "":
		return s.LastError
	case !s.RunningSince.IsZero() && s.Attempts == 1:
		return causeHung
	}
	return causeCrashed
}

func (m *monitor) newStuckRows(r *pageRequest, items []mongostore.Stuck) (rows []stuckEntryRow) {
	for _, s := range items {
		rows = append(rows, m.newStuckRow(r, &s))
	}
	return rows
}

func (m *monitor) newStuckRow(r *pageRequest, s *mongostore.Stuck) stuckEntryRow {
	return stuckEntryRow{
		entryView: m.newEntryView(r, s.Entry), Error: s.LastError, Cause: causeOfStuck(*s), Attempts: s.Attempts,
		Since: r.newTimeView(s.Since), Next: r.newTimeView(s.RetryAt), InProgress: s.LeasedUntil.After(r.now),
		IsPaused: !s.PausedAt.IsZero(), Running: r.newTimeView(s.RunningSince), EntryGone: s.EntryGone,
	}
}

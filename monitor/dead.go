package monitor

import "github.com/execstore/mongostore"

type deadPage struct {
	ID    string // if set, only this execution's dead letters are listed
	Table deadTable
	Pager pager
}

// deadTable is a table of dead letters. It has requeue buttons if Actions is true.
type deadTable struct {
	Rows    []deadRow
	Actions bool
}

type deadRow struct {
	entryView
	Cause    string
	Attempts int
	Buried   timeView
}

// loadDeadLetters loads the page that lists dead letters, ordered by execution.
func (m *monitor) loadDeadLetters(r *request) (view, error) {
	id := r.query.Get("id")
	opts := mongostore.DeadLetterOptions{ExecutionID: id, Limit: pageRows, Cursor: r.query.Get("after")}
	page, err := m.executions.DeadLetters(r.ctx, opts)
	if err == nil {
		if opts.Limit = len(limitToFormSize(page.Items)); opts.Limit < len(page.Items) {
			page, err = m.executions.DeadLetters(r.ctx, opts) // read again for a cursor that follows the last row that fits
		}
	}
	if err != nil {
		return view{}, err
	}
	data := &deadPage{ID: id, Table: m.newDeadTable(r, page.Items)}
	data.Pager = newPager(r, page.Next, func(after string) string { return link("dead", "id", id, "after", after) })
	return view{title: "Dead letters", data: data}, nil
}

// limitToFormSize returns the longest prefix of letters whose keys fit in one form, and at least one letter.
// IDs have no length limit, and the form may submit each key twice: as "shown" and as "entry".
func limitToFormSize(letters []mongostore.DeadLetter) []mongostore.DeadLetter {
	size := len("do=requeue&all=yes")
	for i, l := range letters {
		if size += 2 * (len("&entry=") + len(encodeFormKey(l.Entry))); i > 0 && size > maxFormBytes {
			return letters[:i]
		}
	}
	return letters
}

func (m *monitor) newDeadTable(r *request, letters []mongostore.DeadLetter) deadTable {
	table := deadTable{Actions: m.opts.Actions}
	for _, l := range letters {
		table.Rows = append(table.Rows, deadRow{r.newEntryView(l.Entry), l.Cause, l.Attempts, r.viewTime(l.BuriedAt)})
	}
	return table
}

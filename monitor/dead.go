package monitor

import "github.com/execstore/mongostore"

type deadLettersPage struct {
	ID    string // if set, only this execution's dead letters are listed
	Table deadLetterTable
	Pager paginationLinks
}

// deadLetterTable is a table of dead letters. It has requeue buttons if Actions is true.
type deadLetterTable struct {
	Rows    []deadLetterRow
	Actions bool
}

type deadLetterRow struct {
	entryView
	Cause    string
	Attempts int
	Buried   timeView
}

func (m *monitor) loadDeadLetters(r *pageRequest) (loadedPage, error) {
	id := r.query.Get("id")
	opts := mongostore.DeadLetterOptions{ExecutionID: id, Limit: rowsPerPage, Cursor: r.query.Get("after")}
	page, err := m.executionStore.DeadLetters(r.ctx, opts)
	if err == nil {
		// The page's form for requeuing dead letters lists every row, and must fit in maxFormBytes. If it
		// does not, query again for fewer rows. Just dropping rows would make the next page skip them.
		if opts.Limit = len(deadLettersFittingInForm(page.Items)); opts.Limit < len(page.Items) {
			page, err = m.executionStore.DeadLetters(r.ctx, opts)
		}
	}
	if err != nil {
		return loadedPage{}, err
	}
	data := &deadLettersPage{ID: id, Table: m.newDeadLetterTable(r, page.Items)}
	data.Pager = newPaginationLinks(r, page.Next, func(after string) string { return pageURL("dead", "id", id, "after", after) })
	return loadedPage{title: "Dead letters", templateData: data}, nil
}

// deadLettersFittingInForm returns as many leading dead letters as the requeue form can submit within
// maxFormBytes. It always keeps the first dead letter.
func deadLettersFittingInForm(letters []mongostore.DeadLetter) []mongostore.DeadLetter {
	size := len("do=requeue&all=yes")
	for i, l := range letters {
		// The form may send each row twice: as a hidden input and as a checkbox.
		if size += 2 * (len("&entry=") + len(encodeEntryIdentityForForm(l.Entry))); i > 0 && size > maxFormBytes {
			return letters[:i]
		}
	}
	return letters
}

func (m *monitor) newDeadLetterTable(r *pageRequest, letters []mongostore.DeadLetter) deadLetterTable {
	table := deadLetterTable{Actions: m.opts.Actions}
	for _, l := range letters {
		table.Rows = append(table.Rows, deadLetterRow{r.newEntryView(l.Entry), l.Cause, l.Attempts, r.newTimeView(l.BuriedAt)})
	}
	return table
}

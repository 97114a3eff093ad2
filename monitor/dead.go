package monitor

import (
	"cmp"

	"github.com/execstore/mongostore"
)

type deadLettersPage struct {
	ID     string // if set, only this execution's dead letters are listed
	Causes *causeSummary
	Table  deadLetterTable
	Pager  paginationLinks
}

// deadLetterTable is a table of dead letters. Its rows can be selected if it has buttons.
type deadLetterTable struct {
	Rows    []deadLetterRow
	Buttons []bulkButton
}

// bulkButton performs an action on the selected rows of a table, or on all its rows.
type bulkButton struct {
	Action, Label string
	Permanent     bool
}

// bulkButtons returns only the buttons that the request's level allows.
func (r *pageRequest) bulkButtons(buttons ...bulkButton) (allowed []bulkButton) {
	for _, b := range buttons {
		if r.level >= levelOfAction(b.Permanent) {
			allowed = append(allowed, b)
		}
	}
	return allowed
}

type deadLetterRow struct {
	entryView
	Cause    string
	Attempts int
	Buried   timeView
}

func (m *monitor) loadDeadLetters(r *pageRequest) (_ loadedPage, err error) {
	data := &deadLettersPage{ID: r.query.Get("id")}
	listing := causeListing[mongostore.DeadLetter]{
		read: func(cursor string, limit int) ([]mongostore.DeadLetter, string, error) {
			return m.executionStore.DeadLetterRows(r.ctx, data.ID, cursor, limit)
		},
		causeOf:     func(l mongostore.DeadLetter) string { return cmp.Or(l.Cause, causeUnknown) },
		rowsThatFit: func(letters []mongostore.DeadLetter) int { return len(deadLettersFittingInForm(letters)) },
		params:      []string{"page", "dead", "id", data.ID},
	}
	var letters []mongostore.DeadLetter
	if letters, data.Causes, data.Pager, err = listing.load(r); err != nil {
		return loadedPage{}, err
	}
	if err := m.executionStore.AddDeadLetterPayloads(r.ctx, letters); err != nil {
		return loadedPage{}, err
	}
	data.Table = m.newDeadLetterTable(r, letters)
	r.elsewhere = m.countElsewhere(r, deadLetters, m.executionStore)
	return loadedPage{title: "Dead letters", templateData: data}, nil
}

// deadLettersFittingInForm returns as many leading dead letters as their form can submit within
// maxFormBytes. It always keeps the first dead letter.
func deadLettersFittingInForm(letters []mongostore.DeadLetter) []mongostore.DeadLetter {
	size := len("do=requeue&all=yes")
	for i, l := range letters {
		// The form may send each row twice: as a hidden input and as a checkbox.
		size += 2 * (len("&entry=") + len(encodeEntryIdentityForForm(l.Entry)))
		if i > 0 && size > maxFormBytes {
			return letters[:i]
		}
	}
	return letters
}

func (m *monitor) newDeadLetterTable(r *pageRequest, letters []mongostore.DeadLetter) deadLetterTable {
	table := deadLetterTable{Buttons: r.bulkButtons(bulkButton{"requeue", "Requeue", false}, bulkButton{"discard", "Discard", true})}
	for _, l := range letters {
		table.Rows = append(table.Rows, deadLetterRow{m.newEntryView(r, l.Entry), cmp.Or(l.Cause, causeUnknown), l.Attempts, r.newTimeView(l.BuriedAt)})
	}
	return table
}

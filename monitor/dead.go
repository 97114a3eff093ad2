package monitor

import "github.com/execstore/mongostore"

type deadPage struct {
	ID    string // the execution whose dead letters these are; empty: all
	Table deadTable
	Pager pager
}

// deadTable has a button for its rows where actions are allowed.
type deadTable struct {
	Rows    []deadRow
	Actions bool
}

// deadRow is an entry that was given up.
type deadRow struct {
	entry
	Cause    string
	Attempts int
	Buried   moment
}

// deadLetters shows what was given up, in the order of executions.
func (m *monitor) deadLetters(r *request) (view, error) {
	id := r.query.Get("id")
	opts := mongostore.DeadLetterOptions{ExecutionID: id, Limit: many, Cursor: r.query.Get("after")}
	page, err := m.executions.DeadLetters(r.ctx, opts)
	if err == nil {
		if opts.Limit = len(fittingOneForm(page.Items)); opts.Limit < len(page.Items) {
			page, err = m.executions.DeadLetters(r.ctx, opts) // for the cursor after the last that fits
		}
	}
	if err != nil {
		return view{}, err
	}
	data := &deadPage{ID: id, Table: m.deadTable(r, page.Items)}
	data.Pager = pagerOf(r, page.Next, func(after string) string { return link("dead", "id", id, "after", after) })
	return view{title: "Dead letters", data: data}, nil
}

// fittingOneForm returns the first letters whose keys one form can submit, and at least one. IDs have no
// length limit, and the form has each key twice: as shown, and as chosen.
func fittingOneForm(letters []mongostore.DeadLetter) []mongostore.DeadLetter {
	size := len("do=requeue&all=yes")
	for i, l := range letters {
		if size += 2 * (len("&entry=") + len(keyOf(l.Entry))); i > 0 && size > mostOfForm {
			return letters[:i]
		}
	}
	return letters
}

func (m *monitor) deadTable(r *request, letters []mongostore.DeadLetter) deadTable {
	table := deadTable{Actions: m.opts.Actions}
	for _, l := range letters {
		table.Rows = append(table.Rows, deadRow{r.entry(l.Entry), l.Cause, l.Attempts, r.at(l.BuriedAt)})
	}
	return table
}

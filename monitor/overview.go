package monitor

import (
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
)

// few is how many rows the overview shows of a table, and many how many a page does.
const (
	few  = 8
	many = 50
)

type overview struct {
	Stats    mongostore.Stats
	Whole    bool // Stats are of all that is owed, not of the first
	Oldest   moment
	Late     bool // relays should have taken the oldest by now
	Stuck    []stuckRow
	More     bool // more are stuck
	Statuses []admin.NameCount

	Handlers *handlers // of the outbox; nil: there is none, or it cannot be read
	Problem  *problem  // with the outbox
}

// overview shows both stores. Where the outbox alone cannot be read, the executions are there all the same.
func (m *monitor) overview(r *request) (view, error) {
	v, data := view{title: "Overview"}, &overview{}
	if m.executions != nil {
		if err := m.readExecutions(r, data); err != nil {
			return v, err
		}
	}
	if m.deliveries != nil {
		err := m.checkDeliveries(r.ctx)
		if err == nil {
			data.Handlers, err = m.readHandlers(r, "", few)
		}
		if err != nil {
			data.Problem = problemOf(err)
			v.code = data.Problem.Code
		}
	}
	v.data = data
	return v, nil
}

func (m *monitor) readExecutions(r *request, data *overview) error {
	err := m.checkExecutions(r.ctx)
	if err != nil {
		return err
	}
	if data.Stats, data.Whole, err = m.executions.FirstStats(r.ctx, most); err != nil {
		return err
	}
	data.Oldest = r.at(data.Stats.OldestDue)
	data.Late = data.Oldest.Known() && r.now.Sub(data.Stats.OldestDue) > time.Minute
	stuck, err := m.executions.Stuck(r.ctx, mongostore.StuckOptions{Limit: few})
	if err != nil {
		return err
	}
	data.Stuck, data.More = r.stuckRows(stuck.Items), stuck.Next != ""
	data.Statuses, err = m.executions.Statuses(r.ctx, 2*few, most+1)
	return err
}

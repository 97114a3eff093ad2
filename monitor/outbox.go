package monitor

import (
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/outbox"
)

// handlerTable is one page of outbox handlers and their delivery counts.
type handlerTable struct {
	Rows []handlerRow
	Next string // cursor for the next page; empty on the last page
}

type handlerRow struct {
	admin.ActiveCounts
	Name          string
	Waiting, Dead int
	Oldest        timeView // earliest due time of the handler's due deliveries
	MoreDead      bool     // Dead is a lower bound, because the count over all handlers reached maxCount
}

func (m *monitor) readHandlers(r *request, after string, limit int) (*handlerTable, error) {
	names, err := m.deliveries.Handlers(r.ctx, after, limit)
	if err != nil {
		return nil, err
	}
	dead, all, err := m.deliveries.Dead(r.ctx, maxCount+1)
	if err != nil {
		return nil, err
	}
	data := &handlerTable{}
	for _, name := range names {
		h := handlerRow{Name: name, Dead: dead[name], MoreDead: all > maxCount}
		if h.ActiveCounts, err = m.deliveries.Active(r.ctx, name, maxCount+1); err != nil {
			return nil, err
		}
		h.Oldest = r.viewTime(h.OldestDue)
		if h.Waiting, err = m.deliveries.Waiting(r.ctx, name, "", maxCount+1); err != nil {
			return nil, err
		}
		data.Rows = append(data.Rows, h)
	}
	if len(names) == limit {
		data.Next = names[limit-1]
	}
	return data, nil
}

type outboxPage struct {
	Handlers  *handlerTable
	Stuck     deliveryTable
	MoreStuck bool // more deliveries are stuck than are shown
	Lanes     []laneRow
	NextLane  string
}

// laneRow is a lane (handler and key) that has waiting deliveries.
type laneRow struct {
	Handler, Key string
	Waiting      int
	Head         *deliveryRow // the delivery that blocks the lane; nil if it has just finished
}

// loadOutbox loads the page of handlers, failing deliveries and keys with waiting deliveries.
func (m *monitor) loadOutbox(r *request) (view, error) {
	var data outboxPage
	var err error
	if data.Handlers, err = m.readHandlers(r, r.query.Get("handlers"), 2*previewRows); err != nil {
		return view{}, err
	}
	stuck, err := m.deliveries.StuckRows(r.ctx, outbox.StuckOptions{Limit: previewRows})
	if err != nil {
		return view{}, err
	}
	data.Stuck.Rows, data.MoreStuck = r.newDeliveryRows(stuck.Items), stuck.Next != ""
	err = m.readLanes(r, &data)
	return view{title: "Outbox", data: &data}, err
}

// loadFailing loads the page of failing and long-running deliveries, the longest stuck first.
func (m *monitor) loadFailing(r *request) (view, error) {
	page, err := m.deliveries.StuckRows(r.ctx, outbox.StuckOptions{Limit: pageRows, Cursor: r.query.Get("after")})
	if err != nil {
		return view{}, err
	}
	data := &deliveriesPage{Table: deliveryTable{Rows: r.newDeliveryRows(page.Items)}}
	data.Pager = newPager(r, page.Next, func(after string) string { return link("failing", "after", after) })
	return view{title: "Failing deliveries", data: data}, nil
}

func (m *monitor) readLanes(r *request, data *outboxPage) error {
	firsts, err := m.deliveries.Lanes(r.ctx, r.query.Get("keys"), 2*previewRows)
	if err != nil {
		return err
	}
	for _, first := range firsts {
		l := laneRow{Handler: first.Handler, Key: first.Message.Key}
		head, err := m.deliveries.Head(r.ctx, l.Handler, l.Key)
		if err != nil {
			return err
		}
		if head != nil {
			l.Head = r.newDeliveryRow(head)
		}
		if l.Waiting, err = m.deliveries.Waiting(r.ctx, l.Handler, l.Key, maxCount+1); err != nil {
			return err
		}
		data.Lanes = append(data.Lanes, l)
	}
	if n := len(firsts); n == 2*previewRows {
		data.NextLane = firsts[n-1].Handler + ":" + firsts[n-1].Message.Key
	}
	return nil
}

package monitor

import (
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/outbox"
)

// handlers are those of the outbox, with what each has to do.
type handlers struct {
	Rows []handler
	Next string // the last of these, if there may be more; empty: there are none
}

type handler struct {
	admin.ActiveCounts
	Name          string
	Waiting, Dead int
	Oldest        moment // since when something is due
	MoreDead      bool   // dead letters of others were counted, and the count has ended
}

func (m *monitor) readHandlers(r *request, after string, number int) (*handlers, error) {
	names, err := m.deliveries.Handlers(r.ctx, after, number)
	if err != nil {
		return nil, err
	}
	dead, all, err := m.deliveries.Dead(r.ctx, most+1)
	if err != nil {
		return nil, err
	}
	data := &handlers{}
	for _, name := range names {
		h := handler{Name: name, Dead: dead[name], MoreDead: all > most}
		if h.ActiveCounts, err = m.deliveries.Active(r.ctx, name, most+1); err != nil {
			return nil, err
		}
		h.Oldest = r.at(h.OldestDue)
		if h.Waiting, err = m.deliveries.Waiting(r.ctx, name, "", most+1); err != nil {
			return nil, err
		}
		data.Rows = append(data.Rows, h)
	}
	if len(names) == number {
		data.Next = names[number-1]
	}
	return data, nil
}

type outboxPage struct {
	Handlers *handlers
	Stuck    deliveryTable
	More     bool // more are stuck
	Lanes    []lane
	NextLane string
}

// lane is a handler and a key of which something waits.
type lane struct {
	Handler, Key string
	Waiting      int
	Head         *deliveryRow // for which they wait; nil: it was delivered just now
}

// outbox shows the handlers, the deliveries that fail, and the keys in which something waits.
func (m *monitor) outbox(r *request) (view, error) {
	var data outboxPage
	var err error
	if data.Handlers, err = m.readHandlers(r, r.query.Get("handlers"), 2*few); err != nil {
		return view{}, err
	}
	stuck, err := m.deliveries.StuckRows(r.ctx, outbox.StuckOptions{Limit: few})
	if err != nil {
		return view{}, err
	}
	data.Stuck.Rows, data.More = r.deliveryRows(stuck.Items), stuck.Next != ""
	err = m.readLanes(r, &data)
	return view{title: "Outbox", data: &data}, err
}

// failing shows the deliveries that were tried and are not finished, the longest failing first.
func (m *monitor) failing(r *request) (view, error) {
	page, err := m.deliveries.StuckRows(r.ctx, outbox.StuckOptions{Limit: many, Cursor: r.query.Get("after")})
	if err != nil {
		return view{}, err
	}
	data := &deliveriesPage{Table: deliveryTable{Rows: r.deliveryRows(page.Items)}}
	data.Pager = pagerOf(r, page.Next, func(after string) string { return link("failing", "after", after) })
	return view{title: "Failing deliveries", data: data}, nil
}

func (m *monitor) readLanes(r *request, data *outboxPage) error {
	firsts, err := m.deliveries.Lanes(r.ctx, r.query.Get("keys"), 2*few)
	if err != nil {
		return err
	}
	for _, first := range firsts {
		l := lane{Handler: first.Handler, Key: first.Message.Key}
		head, err := m.deliveries.Head(r.ctx, l.Handler, l.Key)
		if err != nil {
			return err
		}
		if head != nil {
			l.Head = r.deliveryRow(head)
		}
		if l.Waiting, err = m.deliveries.Waiting(r.ctx, l.Handler, l.Key, most+1); err != nil {
			return err
		}
		data.Lanes = append(data.Lanes, l)
	}
	if n := len(firsts); n == 2*few {
		data.NextLane = firsts[n-1].Handler + ":" + firsts[n-1].Message.Key
	}
	return nil
}

package monitor

import (
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/outbox"
)

type handlerTable struct {
	Rows []handlerRow
	Next string // cursor for the next page; empty on the last page
	Dead int    // the dead letters of all handlers, up to maxDisplayedCount+1
}

type handlerRow struct {
	admin.ActiveCounts
	Name          string
	Waiting, Dead int
	Oldest        timeView // earliest due time of the handler's due deliveries
	MoreDead      bool     // true if Dead may be too low, because the outbox has too many dead letters to count them all
}

func (m *monitor) readHandlerTable(r *pageRequest, after string, limit int) (*handlerTable, error) {
	names, err := m.outboxStore.Handlers(r.ctx, after, limit)
	if err != nil {
		return nil, err
	}
	dead, all, err := m.outboxStore.Dead(r.ctx, maxDisplayedCount+1)
	if err != nil {
		return nil, err
	}
	data := &handlerTable{Dead: all}
	for _, name := range names {
		h := handlerRow{Name: name, Dead: dead[name], MoreDead: all > maxDisplayedCount}
		if h.ActiveCounts, err = m.outboxStore.Active(r.ctx, name, maxDisplayedCount+1); err != nil {
			return nil, err
		}
		h.Oldest = r.newTimeView(h.OldestDue)
		if h.Waiting, err = m.outboxStore.Waiting(r.ctx, name, "", maxDisplayedCount+1); err != nil {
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
	Handlers     *handlerTable
	Stuck        deliveryTable
	KeyQueues    []keyQueueRow
	NextKeyQueue string
}

// keyQueueRow describes one handler's queue of events that have the same key. Such events are delivered one
// at a time, in order.
type keyQueueRow struct {
	Handler, Key string
	Waiting      int
	Head         *deliveryRow // the first delivery in the queue, which blocks the others; nil if it has just finished
}

func (m *monitor) loadOutbox(r *pageRequest) (loadedPage, error) {
	var data outboxPage
	var err error
	if data.Handlers, err = m.readHandlerTable(r, r.query.Get("handlers"), 2*rowsPerPreviewTable); err != nil {
		return loadedPage{}, err
	}
	stuck, err := m.outboxStore.StuckRows(r.ctx, outbox.StuckOptions{Limit: rowsPerPreviewTable})
	if err != nil {
		return loadedPage{}, err
	}
	data.Stuck.Rows = r.newDeliveryRows(stuck.Items)
	err = m.readKeysWithWaitingDeliveries(r, &data)
	return loadedPage{title: "Outbox", templateData: &data}, err
}

func (m *monitor) loadFailingDeliveries(r *pageRequest) (loadedPage, error) {
	listing := causeListing[outbox.Delivery]{
		read: func(cursor string, limit int) ([]outbox.Delivery, string, error) {
			return admin.UnpackPage(m.outboxStore.StuckRows(r.ctx, outbox.StuckOptions{Limit: limit, Cursor: cursor}))
		},
		causeOf: causeOfDelivery, params: []string{"page", "failing"},
	}
	items, summary, pager, err := listing.load(r)
	table := deliveryTable{r.newDeliveryRows(items), r.bulkButtons(bulkButton{"retry deliveries", "Retry", false})}
	r.elsewhere = m.countElsewhere(r, stuckWork, m.outboxStore)
	return loadedPage{title: "Failing deliveries", templateData: &deliveriesPage{Causes: summary, Table: table, Pager: pager}}, err
}

func (m *monitor) readKeysWithWaitingDeliveries(r *pageRequest, data *outboxPage) error {
	firsts, err := m.outboxStore.KeyQueues(r.ctx, r.query.Get("keys"), 2*rowsPerPreviewTable)
	if err != nil {
		return err
	}
	for _, first := range firsts {
		l := keyQueueRow{Handler: first.Handler, Key: first.Message.Key}
		head, err := m.outboxStore.Head(r.ctx, l.Handler, l.Key)
		if err != nil {
			return err
		}
		if head != nil {
			l.Head = r.newDeliveryRow(head)
		}
		if l.Waiting, err = m.outboxStore.Waiting(r.ctx, l.Handler, l.Key, maxDisplayedCount+1); err != nil {
			return err
		}
		data.KeyQueues = append(data.KeyQueues, l)
	}
	if n := len(firsts); n == 2*rowsPerPreviewTable {
		data.NextKeyQueue = firsts[n-1].Handler + ":" + firsts[n-1].Message.Key
	}
	return nil
}

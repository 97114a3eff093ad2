package monitor

import (
	"encoding/json"
	"net/http"

	"github.com/execstore/mongostore/outbox"
)

type deliveriesPage struct {
	Filter   outbox.ListOptions
	Statuses []string
	Table    deliveryTable
	Pager    pager
}

// deliveryTable is a table of outbox deliveries. It has requeue buttons if Requeue is true.
type deliveryTable struct {
	Rows    []deliveryRow
	Requeue bool
}

type deliveryRow struct {
	outbox.Delivery
	Due     timeView
	Since   timeView // when the delivery started failing
	Running timeView // start of a long-running attempt
}

func (r *request) newDeliveryRow(d *outbox.Delivery) *deliveryRow {
	return &deliveryRow{*d, r.viewTime(d.DueAt), r.viewTime(d.StuckSince), r.viewTime(d.RunningSince)}
}

func (r *request) newDeliveryRows(items []outbox.Delivery) (rows []deliveryRow) {
	for _, d := range items {
		rows = append(rows, *r.newDeliveryRow(&d))
	}
	return rows
}

var deliveryStatuses = []string{"pending", "processing", "waiting", "dead", "completed"}

// loadDeliveries loads the page that lists the outbox deliveries matching the query.
func (m *monitor) loadDeliveries(r *request) (view, error) {
	param := func(name string) string { return unescapeFilter(r.query.Get(name)) }
	data := &deliveriesPage{Statuses: deliveryStatuses}
	data.Filter = outbox.ListOptions{
		Handler: param("handler"), Type: param("type"), Key: param("key"), Status: param("status"), Limit: pageRows, Cursor: r.query.Get("after"),
	}
	page, err := m.deliveries.Rows(r.ctx, data.Filter)
	if err != nil {
		return view{}, err
	}
	data.Table = deliveryTable{r.newDeliveryRows(page.Items), m.opts.Actions && data.Filter.Status == "dead"}
	data.Pager = newPager(r, page.Next, func(after string) string { return data.link(data.Filter.Status, after) })
	return view{title: "Deliveries", data: data}, nil
}

func (p *deliveriesPage) link(status, after string) string {
	f := p.Filter
	return link("deliveries", "handler", escapeFilter(f.Handler), "type", escapeFilter(f.Type), "key", escapeFilter(f.Key), "status", status, "after", after)
}

// WithStatus returns the URL of the same listing filtered by another status.
func (p *deliveriesPage) WithStatus(status string) string { return p.link(status, "") }

type deliveryPage struct {
	deliveryRow
	Payload, Headers payloadView
}

// loadDelivery loads the page of one outbox delivery and its event.
func (m *monitor) loadDelivery(r *request) (view, error) {
	d, err := m.readDelivery(r)
	if err != nil {
		return view{}, err
	}
	data := &deliveryPage{deliveryRow: *r.newDeliveryRow(d), Payload: m.viewPayload(eventPayload(d), maxStateBytes)}
	if len(d.Message.Headers) > 0 {
		headers, _ := json.Marshal(d.Message.Headers) // cannot fail: the headers were decoded from JSON
		data.Headers = m.viewPayload(Payload{Headers, d.Message.ID, d.Message.Type, headers}, maxEntryBytes)
	}
	return view{title: escapeLine(d.ID), data: data}, nil
}

func (m *monitor) loadEventPayload(r *request) (Payload, error) {
	if err := m.checkDeliveries(r.ctx); err != nil {
		return Payload{}, err
	}
	d, err := m.readDelivery(r)
	if err != nil {
		return Payload{}, err
	}
	return eventPayload(d), nil
}

func (m *monitor) readDelivery(r *request) (*outbox.Delivery, error) {
	d, err := m.deliveries.Delivery(r.ctx, r.query.Get("id"))
	if err == nil && d == nil {
		err = &pageError{Code: http.StatusNotFound, Title: "Delivery not found", Text: "No delivery has this ID. It may have been purged."}
	}
	return d, err
}

// eventPayload returns the payload of the delivery's event. Data is nil if the stored event is damaged.
func eventPayload(d *outbox.Delivery) Payload {
	payload, _ := d.Message.Payload.(json.RawMessage)
	return Payload{Event, d.Message.ID, d.Message.Type, payload}
}

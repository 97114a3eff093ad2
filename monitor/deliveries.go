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

// deliveryTable has a button for its rows where they can be requeued.
type deliveryTable struct {
	Rows    []deliveryRow
	Requeue bool
}

// deliveryRow is a delivery in a list.
type deliveryRow struct {
	outbox.Delivery
	Due     moment
	Since   moment // since when it fails
	Running moment // the start of a long-running attempt
}

func (r *request) deliveryRow(d *outbox.Delivery) *deliveryRow {
	return &deliveryRow{*d, r.at(d.DueAt), r.at(d.StuckSince), r.at(d.RunningSince)}
}

func (r *request) deliveryRows(items []outbox.Delivery) (rows []deliveryRow) {
	for _, d := range items {
		rows = append(rows, *r.deliveryRow(&d))
	}
	return rows
}

var deliveryStatuses = []string{"pending", "processing", "waiting", "dead", "completed"}

// listDeliveries shows the deliveries that match the query.
func (m *monitor) listDeliveries(r *request) (view, error) {
	of := func(name string) string { return unpack(r.query.Get(name)) }
	data := &deliveriesPage{Statuses: deliveryStatuses}
	data.Filter = outbox.ListOptions{
		Handler: of("handler"), Type: of("type"), Key: of("key"), Status: of("status"), Limit: many, Cursor: r.query.Get("after"),
	}
	page, err := m.deliveries.Rows(r.ctx, data.Filter)
	if err != nil {
		return view{}, err
	}
	data.Table = deliveryTable{r.deliveryRows(page.Items), m.opts.Actions && data.Filter.Status == "dead"}
	data.Pager = pagerOf(r, page.Next, func(after string) string { return data.link(data.Filter.Status, after) })
	return view{title: "Deliveries", data: data}, nil
}

func (p *deliveriesPage) link(status, after string) string {
	f := p.Filter
	return link("deliveries", "handler", pack(f.Handler), "type", pack(f.Type), "key", pack(f.Key), "status", status, "after", after)
}

// WithStatus is the address of the listing of those in another state.
func (p *deliveriesPage) WithStatus(status string) string { return p.link(status, "") }

type deliveryPage struct {
	deliveryRow
	Payload, Headers shown
}

// delivery shows one delivery with its event.
func (m *monitor) delivery(r *request) (view, error) {
	d, err := m.readDelivery(r)
	if err != nil {
		return view{}, err
	}
	data := &deliveryPage{deliveryRow: *r.deliveryRow(d), Payload: m.show(eventOf(d), mostOfState)}
	if len(d.Message.Headers) > 0 {
		headers, _ := json.Marshal(d.Message.Headers) // they were JSON just now
		data.Headers = m.show(Payload{Headers, d.Message.ID, d.Message.Type, headers}, mostOfEntry)
	}
	return view{title: printable(d.ID), data: data}, nil
}

func (m *monitor) wholeEvent(r *request) (Payload, error) {
	if err := m.checkDeliveries(r.ctx); err != nil {
		return Payload{}, err
	}
	d, err := m.readDelivery(r)
	if err != nil {
		return Payload{}, err
	}
	return eventOf(d), nil
}

func (m *monitor) readDelivery(r *request) (*outbox.Delivery, error) {
	d, err := m.deliveries.Delivery(r.ctx, r.query.Get("id"))
	if err == nil && d == nil {
		err = &problem{Code: http.StatusNotFound, Title: "No such delivery", Text: "None was ever made under this id, or it was purged."}
	}
	return d, err
}

// eventOf is the payload of the event; without data, if that is damaged.
func eventOf(d *outbox.Delivery) Payload {
	payload, _ := d.Message.Payload.(json.RawMessage)
	return Payload{Event, d.Message.ID, d.Message.Type, payload}
}

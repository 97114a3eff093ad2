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
	Pager    paginationLinks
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
	Running timeView // when the current attempt started; set only if it is long-running
}

func (r *pageRequest) newDeliveryRow(d *outbox.Delivery) *deliveryRow {
	return &deliveryRow{*d, r.newTimeView(d.DueAt), r.newTimeView(d.StuckSince), r.newTimeView(d.RunningSince)}
}

func (r *pageRequest) newDeliveryRows(items []outbox.Delivery) (rows []deliveryRow) {
	for _, d := range items {
		rows = append(rows, *r.newDeliveryRow(&d))
	}
	return rows
}

var deliveryStatuses = []string{"pending", "processing", "waiting", "dead", "completed"}

func (m *monitor) loadDeliveries(r *pageRequest) (loadedPage, error) {
	param := func(name string) string { return unescapeFilterValue(r.query.Get(name)) }
	data := &deliveriesPage{Statuses: deliveryStatuses}
	data.Filter = outbox.ListOptions{
		Handler: param("handler"), Type: param("type"), Key: param("key"), Status: param("status"), Limit: rowsPerPage, Cursor: r.query.Get("after"),
	}
	page, err := m.outboxStore.Rows(r.ctx, data.Filter)
	if err != nil {
		return loadedPage{}, err
	}
	data.Table = deliveryTable{r.newDeliveryRows(page.Items), m.opts.Actions && data.Filter.Status == "dead"}
	data.Pager = newPaginationLinks(r, page.Next, func(after string) string { return data.listingURL(data.Filter.Status, after) })
	return loadedPage{title: "Deliveries", templateData: data}, nil
}

func (p *deliveriesPage) listingURL(status, after string) string {
	f := p.Filter
	return pageURL("deliveries", "handler", escapeFilterValue(f.Handler), "type", escapeFilterValue(f.Type), "key", escapeFilterValue(f.Key), "status", status, "after", after)
}

// WithStatus returns the URL of the same listing filtered by another status.
func (p *deliveriesPage) WithStatus(status string) string { return p.listingURL(status, "") }

type deliveryPage struct {
	deliveryRow
	Payload, Headers payloadView
}

func (m *monitor) loadDelivery(r *pageRequest) (loadedPage, error) {
	d, err := m.readDelivery(r)
	if err != nil {
		return loadedPage{}, err
	}
	data := &deliveryPage{deliveryRow: *r.newDeliveryRow(d), Payload: m.newPayloadView(eventPayload(d), maxShownStateOrDeliveryBytes)}
	if len(d.Message.Headers) > 0 {
		headers, _ := json.Marshal(d.Message.Headers) // cannot fail: the headers were decoded from JSON
		data.Headers = m.newPayloadView(Payload{Headers, d.Message.ID, d.Message.Type, headers}, maxShownEntryStepOrHeaderBytes)
	}
	return loadedPage{title: escapeAndTruncateLine(d.ID), templateData: data}, nil
}

func (m *monitor) loadEventPayload(r *pageRequest) (Payload, error) {
	if err := m.requireOutboxStoreReady(r.ctx); err != nil {
		return Payload{}, err
	}
	d, err := m.readDelivery(r)
	if err != nil {
		return Payload{}, err
	}
	return eventPayload(d), nil
}

func (m *monitor) readDelivery(r *pageRequest) (*outbox.Delivery, error) {
	d, err := m.outboxStore.Delivery(r.ctx, r.query.Get("id"))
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

package monitor

import (
	"cmp"
	"encoding/json"
	"net/http"
	"net/url"
	"strings"

	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/base/texts"
	"github.com/execstore/mongostore/outbox"
)

type deliveriesPage struct {
	Filter   outbox.ListOptions
	Statuses []string
	Causes   *causeSummary // nil unless the page lists only failures
	Table    deliveryTable
	Pager    paginationLinks
}

// deliveryTable is a table of outbox deliveries. Its rows can be selected if it has buttons.
type deliveryTable struct {
	Rows    []deliveryRow
	Buttons []bulkButton
}

type deliveryRow struct {
	outbox.Delivery
	Due     timeView
	Since   timeView // when the delivery started failing
	Running timeView // when the current attempt started; set only if it is long-running
	Claimed timeView // when the current attempt started, if known
	Ended   timeView // when it was delivered, dead-lettered or discarded
}

// IsDiscarded reports whether a completed delivery was discarded instead of delivered.
func (row deliveryRow) IsDiscarded() bool {
	return row.Status == "completed" && (row.LastError == "discarded" || strings.HasPrefix(row.LastError, "discarded: "))
}

// ShownStatus returns the status, or "discarded", which is stored as "completed".
func (row deliveryRow) ShownStatus() string {
	if row.IsDiscarded() {
		return "discarded"
	}
	return row.Status
}

// HasPastError reports whether LastError no longer applies, because the delivery is completed, or has not failed since it was requeued.
func (row deliveryRow) HasPastError() bool {
	switch row.Status {
	case "dead":
		return false
	case "pending":
		return row.LastError != "" && row.Attempt == 0
	case "processing":
		return row.LastError != "" && row.Attempt <= 1
	}
	return row.LastError != ""
}

// IsInterrupted reports whether the retry waits for an interrupted handler to stop.
func (row deliveryRow) IsInterrupted() bool {
	return row.Status == "pending" && row.LastError == texts.Interrupted && row.Due.InFuture()
}

func (r *pageRequest) newDeliveryRow(d *outbox.Delivery) *deliveryRow {
	return &deliveryRow{
		Delivery: *d, Due: r.newTimeView(d.DueAt), Since: r.newTimeView(d.StuckSince), Running: r.newTimeView(d.RunningSince),
		Claimed: r.newTimeView(d.ClaimedAt), Ended: r.newTimeView(d.FinishedAt),
	}
}

func (r *pageRequest) newDeliveryRows(items []outbox.Delivery) (rows []deliveryRow) {
	for _, d := range items {
		rows = append(rows, *r.newDeliveryRow(&d))
	}
	return rows
}

func (m *monitor) loadDeliveries(r *pageRequest) (loadedPage, error) {
	filter, err := parseDeliveryFilter(r.query)
	if err != nil {
		return loadedPage{}, err
	}
	data := &deliveriesPage{Filter: filter, Statuses: admin.DeliveryStatuses}
	read := func(cursor string, limit int) ([]outbox.Delivery, string, error) {
		opts := data.Filter
		opts.Cursor = cursor
		opts.Limit = limit
		return admin.UnpackPage(m.outboxStore.Rows(r.ctx, opts))
	}
	var items []outbox.Delivery
	if data.Filter.Status == "dead" {
		listing := causeListing[outbox.Delivery]{read: read, causeOf: causeOfDelivery, params: data.params("dead")}
		items, data.Causes, data.Pager, err = listing.load(r)
		data.Table.Buttons = r.bulkButtons(bulkButton{"requeue deliveries", "Requeue", false}, bulkButton{"discard deliveries", "Discard", true})
		r.elsewhere = m.countElsewhere(r, deadLetters, m.outboxStore)
	} else {
		var next string
		items, next, err = read(r.query.Get("after"), rowsPerPage)
		data.Pager = newPaginationLinks(r, next, func(after string) string { return data.listingURL(data.Filter.Status, after) })
	}
	data.Table.Rows = r.newDeliveryRows(items)
	return loadedPage{title: "Deliveries", templateData: data}, err
}

func causeOfDelivery(d outbox.Delivery) string {
	switch {
	case d.LastError != "" || d.Status == "dead":
		return cmp.Or(d.LastError, causeUnknown)
	case !d.RunningSince.IsZero():
		return causeHung
	}
	return causeCrashed
}

func parseDeliveryFilter(query url.Values) (f outbox.ListOptions, _ error) {
	statuses, err := parseStatuses(query)
	if len(statuses) > 1 {
		return f, invalidRequestError("The list of deliveries takes one status.")
	}
	f.Status = cmp.Or(statuses...)
	f.Handler = unescapeFilterValue(query.Get("handler"))
	f.Key = unescapeFilterValue(query.Get("key"))
	f.Type = unescapeFilterValue(query.Get("type"))
	return f, err
}

func (p *deliveriesPage) params(status string) []string {
	f := p.Filter
	return []string{"page", "deliveries", "handler", escapeFilterValue(f.Handler), "type", escapeFilterValue(f.Type), "key", escapeFilterValue(f.Key), "status", status}
}

func (p *deliveriesPage) listingURL(status, after string) string {
	return pageURL("", append(p.params(status), "after", after)...)
}

// WithStatus returns the URL of the same listing filtered by another status.
func (p *deliveriesPage) WithStatus(status string) string { return p.listingURL(status, "") }

type deliveryPage struct {
	deliveryRow
	Payload, Headers payloadView
}

// HasPastError is false while the event is damaged, which LastError then reports even before the first attempt.
func (p *deliveryPage) HasPastError() bool {
	isDamaged := p.Message.Payload == nil && strings.HasPrefix(p.LastError, "damaged: ")
	return p.deliveryRow.HasPastError() && !isDamaged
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

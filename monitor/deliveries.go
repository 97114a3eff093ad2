package monitor

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/texts"
	"github.com/execstore/mongostore/outbox"
)

type deliveriesPage struct {
	Filter   outbox.ListOptions
	Statuses []string
	Hints    []filterHint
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
}

// IsInterrupted reports whether the retry waits for an interrupted handler to stop.
func (row deliveryRow) IsInterrupted() bool {
	return row.Status == "pending" && row.LastError == texts.Interrupted && row.Due.InFuture()
}

func (r *pageRequest) newDeliveryRow(d *outbox.Delivery) *deliveryRow {
	return &deliveryRow{*d, r.newTimeView(d.DueAt), r.newTimeView(d.StuckSince), r.newTimeView(d.RunningSince), r.newTimeView(d.ClaimedAt)}
}

func (r *pageRequest) newDeliveryRows(items []outbox.Delivery) (rows []deliveryRow) {
	for _, d := range items {
		rows = append(rows, *r.newDeliveryRow(&d))
	}
	return rows
}

func (m *monitor) loadDeliveries(r *pageRequest) (loadedPage, error) {
	data := &deliveriesPage{Statuses: admin.DeliveryStatuses}
	err := m.interpretDeliveryFilter(r, data)
	if err != nil {
		return loadedPage{}, err
	}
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
		data.Table.Buttons = m.bulkButtons(bulkButton{"requeue deliveries", "Requeue", false}, bulkButton{"discard deliveries", "Discard", true})
	} else {
		var next string
		items, next, err = read(r.query.Get("after"), rowsPerPage)
		data.Pager = newPaginationLinks(r, next, func(after string) string { return data.listingURL(data.Filter.Status, after) })
	}
	if err == nil && len(items) == 0 && data.Filter.Handler != "" {
		err = m.hintAtHandler(r, data)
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

// interpretDeliveryFilter sets data.Filter from the query parameters. A typed handler, key or type may have stray spaces or quotes, so it
// uses the first variant from readingsOf that matches a delivery.
func (m *monitor) interpretDeliveryFilter(r *pageRequest, data *deliveriesPage) (err error) {
	if len(sortedSet(splitList(strings.Join(r.query["status"], ",")))) > 1 {
		return invalidRequestError("The list of deliveries takes one status.")
	}
	f := &data.Filter
	f.Status = cmp.Or(findIgnoringCase(admin.DeliveryStatuses, r.query.Get("status")), admin.TrimInvisible(r.query.Get("status")))
	for _, field := range []struct {
		param string
		value *string
	}{{"handler", &f.Handler}, {"key", &f.Key}, {"type", &f.Type}} {
		readings := readingsOf(r.query.Get(field.param))
		*field.value, _, err = firstMatching(readings, func(reading string) (bool, error) {
			*field.value = reading
			if reading == "" || len(readings) == 1 {
				return true, nil
			}
			found, err := m.outboxStore.HasMatch(r.ctx, outbox.ListOptions{Handler: f.Handler, Key: f.Key, Type: f.Type})
			if errors.Is(err, mongostore.ErrInvalid) {
				// The store rejects this variant of the typed text, but may accept another, so count it as no match. If no variant matches,
				// the listing uses the first, and reports it if it is invalid.
				return false, nil
			}
			return found, err
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// hintAtHandler suggests the right spelling if the filter's handler differs from a stored handler only in upper or lower case.
func (m *monitor) hintAtHandler(r *pageRequest, data *deliveriesPage) error {
	known, err := m.outboxStore.Handlers(r.ctx, "", admin.MaxHintNames)
	if err != nil || slices.Contains(known, data.Filter.Handler) {
		return err
	}
	corrected := *data
	corrected.Filter.Handler = findIgnoringCase(known, r.query.Get("handler"))
	if corrected.Filter.Handler != "" {
		text := fmt.Sprintf("No delivery has the handler “%s”.", escapeAndTruncateLine(data.Filter.Handler))
		data.Hints = []filterHint{{text, corrected.Filter.Handler, corrected.WithStatus(data.Filter.Status)}}
	}
	return nil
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

// IsDiscarded reports whether a completed delivery was discarded instead of delivered.
func (p *deliveryPage) IsDiscarded() bool { return strings.HasPrefix(p.LastError, "discarded") }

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

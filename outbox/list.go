package outbox

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/base/cursor"
)

// ListOptions filters and paginates Store.List. An empty filter field matches all deliveries.
type ListOptions struct {
	// Handler, Type and Key, if set, select deliveries with exactly that value. Type is not indexed, so
	// filtering by Type does not reduce the number of deliveries that List scans.
	Handler, Type, Key string
	// Status is "waiting", "pending", "processing", "completed" or "dead".
	Status string
	// Limit is the maximum number of items per page, from 1 to 10,000. Zero means 100.
	Limit int
	// Cursor is Page.Next of the previous page, or empty for the first page.
	Cursor string

	omitEventPayloads bool // do not load event payloads and headers
}

// Page is one page of results from List or Stuck.
type Page struct {
	// Items are the deliveries. Their Token is empty, because listing does not lease them.
	Items []Delivery
	// Next is the cursor for the next page, or empty on the last page.
	Next string
}

const (
	defaultListLimit = 100
	maxListLimit     = 10_000
)

// List returns one page of deliveries with their events. If Key is set, they are sorted by sequence number.
// Otherwise, dead letters are sorted by finish time, as are completed deliveries if Handler is empty. Waiting
// deliveries are sorted by handler and key. All other listings are sorted by ID. A delivery appears exactly
// once if it exists throughout the listing and its sort fields do not change.
//
// Returns ErrInvalid for an unknown Status, a filter that is not valid UTF-8, a Limit out of range, or a
// Cursor that did not come from List with the same filter.
func (s *Store) List(ctx context.Context, opts ListOptions) (*Page, error) {
	if err := opts.validate(); err != nil {
		return nil, err
	}
	page, err := s.readPage(withoutSession(ctx), pageQuery{"ListOptions", opts.filter(), opts.sortFields(), opts.filterDigest(), opts.Limit, opts.Cursor, opts.omitEventPayloads})
	return page, wrapErr("list", err)
}

type pageQuery struct {
	optionsTypeName   string // name of the caller's options type, for validation errors
	filter            bson.D
	sortFields        []string
	filterDigest      []byte // hash of the filter; stored in cursors, to reject a cursor from a different query
	limit             int
	cursor            string
	omitEventPayloads bool // do not load event payloads and headers
}

func (s *Store) readPage(ctx context.Context, query pageQuery) (*Page, error) {
	switch {
	case query.limit < 0:
		return nil, invalid(query.optionsTypeName+".Limit", "must not be negative")
	case query.limit > maxListLimit:
		return nil, invalid(query.optionsTypeName+".Limit", fmt.Sprintf("must be at most %d", maxListLimit))
	}
	filter := query.filter
	after, reason := cursor.Decode(query.cursor, query.filterDigest)
	if reason == "" && after != "" {
		filter, reason = filterAfterCursorPosition(filter, query.sortFields, after)
	}
	if reason != "" {
		return nil, invalid(query.optionsTypeName+".Cursor", reason)
	}
	limit := cmp.Or(query.limit, defaultListLimit)
	docs, err := s.find(ctx, s.deliveries, filter, options.Find().SetLimit(int64(limit)+1).
		SetSort(mapSlice(query.sortFields, func(field string) bson.E { return bson.E{Key: field, Value: 1} })))
	if err != nil {
		return nil, err
	}
	page := &Page{}
	if len(docs) > limit {
		docs = docs[:limit]
		page.Next = cursor.Encode(encodeCursorPosition(docs[limit-1], query.sortFields), query.filterDigest)
	}
	if query.omitEventPayloads {
		page.Items = mapSlice(docs, func(doc bson.Raw) Delivery { return *s.decodeDeliveryForListing(doc) })
		return page, nil
	}
	page.Items, err = s.decodeDeliveriesWithEvents(ctx, docs)
	return page, err
}

func (o ListOptions) validate() error {
	if err := cmp.Or(validateOptionalIdentifier("Handler", o.Handler), validateOptionalIdentifier("Type", o.Type), validateOptionalIdentifier("Key", o.Key)); err != nil {
		return prefixValidationField("ListOptions.", err)
	}
	if o.Status != "" && !slices.Contains([]string{statusWaitingForPredecessor, statusPending, statusProcessing, statusCompleted, statusDead}, o.Status) {
		return invalid("ListOptions.Status", "must be waiting, pending, processing, completed or dead")
	}
	return nil
}

func (o ListOptions) filterDigest() []byte {
	return cursor.Digest("%q %q %q %q", o.Handler, o.Status, o.Type, o.Key)
}

// sortFields returns the fields to sort by, which are those of the index that best serves the filter.
func (o ListOptions) sortFields() []string {
	switch {
	case o.Key != "":
		return []string{"sequence", "_id"}
	case o.Status == statusDead, o.Status == statusCompleted && o.Handler == "":
		return []string{"finished_at", "_id"}
	case o.Status == statusWaitingForPredecessor:
		return []string{"waiting_lane", "sequence"}
	}
	return []string{"_id"}
}

func (o ListOptions) filter() bson.D {
	filter := bson.D{}
	for _, e := range kv("key", o.Key, "status", o.Status, "type", o.Type, "handler", o.Handler) {
		if e.Value != "" {
			filter = append(filter, bson.E{Key: e.Key, Value: kv("$eq", e.Value)})
		}
	}
	for i, field := range o.sortFields() {
		// Stored IDs and queue names start with "handler:". If the first sort field holds those, requiring
		// that prefix narrows the index scan to one handler.
		handler := ""
		if i == 0 {
			handler = o.Handler
		}
		filter = append(filter, bson.E{Key: field, Value: validSortValueCondition(field, handler)})
	}
	return filter
}

// validSortValueCondition returns a query condition that skips documents whose sort field has the wrong BSON
// type. Such a value in a page cursor would end the listing early, because MongoDB's $gt matches only values
// of the same type. If a handler ID is given, strings must also start with that ID and a colon.
func validSortValueCondition(field, handler string) bson.D {
	switch field {
	case "sequence":
		return kv("$gte", math.Inf(-1), "$not", kv("$type", "array"))
	case "finished_at", "stuck_at":
		return kv("$exists", true, "$type", "date", "$not", kv("$type", "array"))
	}
	if handler == "" {
		return kv("$gte", "", "$type", "string") // $type excludes BSON symbols, which compare as strings
	}
	return kv("$gte", handler+":", "$lt", handler+";", "$type", "string") // matches the prefix "handler:", because ';' is the byte after ':'
}

// encodeCursorPosition encodes a document's sort fields as BSON, because JSON would alter invalid UTF-8.
func encodeCursorPosition(doc bson.Raw, order []string) string {
	raw, err := bson.Marshal(bson.D(mapSlice(order, func(field string) bson.E { return bson.E{Key: field, Value: doc.Lookup(field)} })))
	if err != nil {
		return "" // cannot happen: the values are valid BSON from the server
	}
	return string(raw)
}

// filterAfterCursorPosition restricts filter to the documents after the last one of the previous page, whose
// position comes from a cursor. If the position is malformed, reason is the text for a validation error.
func filterAfterCursorPosition(filter bson.D, order []string, encoded string) (_ bson.D, reason string) {
	const malformed = "must be a cursor returned with a previous page"
	var pos bson.D
	if err := bson.Unmarshal([]byte(encoded), &pos); err != nil || len(pos) != len(order) {
		return nil, malformed
	}
	for i, e := range pos {
		if e.Key != order[i] || !isValidSortValue(e.Key, e.Value) {
			return nil, malformed
		}
	}
	first := pos[0]
	conds := bson.A{kv(first.Key, kv("$gt", first.Value))}
	if len(pos) == 2 {
		conds = bson.A{kv(first.Key, kv("$gte", first.Value)), kv("$or", append(conds,
			kv(first.Key, kv("$eq", first.Value), pos[1].Key, kv("$gt", pos[1].Value))))}
	}
	return append(filter, kv("$and", conds)...), ""
}

// isValidSortValue reports whether v has the expected type for a sort field. Cursors are untrusted input and
// must not inject operators into the query.
func isValidSortValue(field string, v any) bool {
	switch v := v.(type) {
	case string:
		return field == "_id" || field == "waiting_lane"
	case bson.DateTime:
		return field == "finished_at" || field == "stuck_at"
	case int32, int64, bson.Decimal128:
		return field == "sequence"
	case float64:
		return field == "sequence" && !math.IsNaN(v)
	}
	return false
}

// decodeDeliveriesWithEvents decodes delivery documents and attaches their events. A missing or malformed
// event is reported in the delivery's LastError, unless LastError is already set.
func (s *Store) decodeDeliveriesWithEvents(ctx context.Context, docs []bson.Raw) ([]Delivery, error) {
	events, err := s.readCommittedEvents(ctx, stringFieldValues(docs, "event_id"))
	if err != nil {
		return nil, err
	}
	return mapSlice(docs, func(doc bson.Raw) Delivery {
		item := s.decodeDeliveryForListing(doc)
		if damage := item.attachEvent(events[item.Message.ID]); damage != "" && item.LastError == "" {
			item.LastError = "damaged: " + damage
		}
		return *item
	}), nil
}

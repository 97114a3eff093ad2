package outbox

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/cursor"
)

// ListOptions filter deliveries. An empty field leaves none out.
type ListOptions struct {
	// Handler, Key and Type are compared exactly. List reads all that the most selective of the
	// filters matches, which is never Type, and leaves out what the others do not match.
	Handler, Type, Key string
	// Status is waiting, pending, processing, completed or dead.
	Status string
	// Limit is the most items of a page. 0 is 100; negative, and more than 10,000, is
	// refused.
	Limit int
	// Cursor is the Next of the page before.
	Cursor string

	bare bool // without what stands in the events alone
}

// Page is a part of a listing.
type Page struct {
	// Items have no Token, because a listing leases nothing.
	Items []Delivery
	// Next is the Cursor of the next page. It is empty on the last.
	Next string
}

const (
	defaultList = 100
	mostListed  = 10_000
)

// List gives deliveries with their events, page by page. Those of a key are ordered by their
// sequence, finished ones by when they were finished, waiting ones by handler and key, and all
// others by id. A delivery that exists throughout, and does not change what orders it, appears
// exactly once.
// Returns ErrInvalid for a status that is none, a text that is not UTF-8, a Limit that
// makes no sense, or a Cursor that is not from a List with the same filter.
func (s *Store) List(ctx context.Context, opts ListOptions) (*Page, error) {
	if err := opts.valid(); err != nil {
		return nil, err
	}
	page, err := s.page(outside(ctx), listing{"ListOptions", opts.filter(), opts.order(), opts.digest(), opts.Limit, opts.Cursor, opts.bare})
	return page, wrapErr("list", err)
}

// listing is what a page is read from.
type listing struct {
	options string // the name of the type that a caller gave
	filter  bson.D
	order   []string
	digest  []byte // of the filter
	limit   int
	cursor  string
	bare    bool // without what stands in the events alone
}

func (s *Store) page(ctx context.Context, l listing) (*Page, error) {
	switch {
	case l.limit < 0:
		return nil, invalid(l.options+".Limit", "is negative")
	case l.limit > mostListed:
		return nil, invalid(l.options+".Limit", fmt.Sprintf("is above %d", mostListed))
	}
	filter := l.filter
	after, reason := cursor.Decode(l.cursor, l.digest)
	if reason == "" && after != "" {
		filter, reason = afterPosition(filter, l.order, after)
	}
	if reason != "" {
		return nil, invalid(l.options+".Cursor", reason)
	}
	limit := cmp.Or(l.limit, defaultList)
	docs, err := s.find(ctx, s.deliveries, filter, options.Find().SetLimit(int64(limit)+1).
		SetSort(mapped(l.order, func(field string) bson.E { return bson.E{Key: field, Value: 1} })))
	if err != nil {
		return nil, err
	}
	page := &Page{}
	if len(docs) > limit {
		docs = docs[:limit]
		page.Next = cursor.Encode(position(docs[limit-1], l.order), l.digest)
	}
	if l.bare {
		page.Items = mapped(docs, func(doc bson.Raw) Delivery { return *s.listed(doc) })
		return page, nil
	}
	page.Items, err = s.items(ctx, docs)
	return page, err
}

func (o ListOptions) valid() error {
	if err := cmp.Or(optionalText("Handler", o.Handler), optionalText("Type", o.Type), optionalText("Key", o.Key)); err != nil {
		return at("ListOptions.", err)
	}
	if o.Status != "" && !slices.Contains([]string{waiting, pending, processing, completed, dead}, o.Status) {
		return invalid("ListOptions.Status", "is none of waiting, pending, processing, completed and dead")
	}
	return nil
}

func (o ListOptions) digest() []byte {
	return cursor.Digest("%q %q %q %q", o.Handler, o.Status, o.Type, o.Key)
}

// order names the fields by which the listing is ordered: those of the index that serves the
// filter best.
func (o ListOptions) order() []string {
	switch {
	case o.Key != "":
		return []string{"sequence", "_id"}
	case o.Status == dead, o.Status == completed && o.Handler == "":
		return []string{"finished_at", "_id"}
	case o.Status == waiting:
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
	for i, field := range o.order() {
		handler := "" // ids have a range by their handler only where they come first in the order
		if i == 0 {
			handler = o.Handler
		}
		filter = append(filter, bson.E{Key: field, Value: orderable(field, handler)})
	}
	return filter
}

// orderable is what a field must hold, so that a page can end there: the next page begins with
// a comparison, which finds no value of another type, and would leave out what comes after.
// Only damaged deliveries hold anything else.
func orderable(field, handler string) bson.D {
	switch field {
	case "sequence":
		return kv("$gte", math.Inf(-1), "$not", kv("$type", "array"))
	case "finished_at", "stuck_at":
		return kv("$exists", true, "$type", "date", "$not", kv("$type", "array"))
	}
	if handler == "" {
		return kv("$gte", "", "$type", "string") // the type leaves out symbols
	}
	return kv("$gte", handler+":", "$lt", handler+";", "$type", "string") // ids and lanes begin with the handler, and ; comes after :
}

// position is where a document stands in an order, as BSON, because JSON would change text
// that is not UTF-8.
func position(doc bson.Raw, order []string) string {
	raw, err := bson.Marshal(bson.D(mapped(order, func(field string) bson.E { return bson.E{Key: field, Value: doc.Lookup(field)} })))
	if err != nil {
		return "" // what the server sent is encoded already
	}
	return string(raw)
}

// afterPosition lets a filter find only what stands behind a position. reason says why text
// is no position; empty if it is one.
func afterPosition(filter bson.D, order []string, text string) (_ bson.D, reason string) {
	const foreign = "is not a cursor that List gave"
	var at bson.D
	if err := bson.Unmarshal([]byte(text), &at); err != nil || len(at) != len(order) {
		return nil, foreign
	}
	for i, e := range at {
		if e.Key != order[i] || !standsIn(e.Key, e.Value) {
			return nil, foreign
		}
	}
	first := at[0]
	behind := bson.A{kv(first.Key, kv("$gt", first.Value))}
	if len(at) == 2 {
		behind = bson.A{kv(first.Key, kv("$gte", first.Value)), kv("$or", append(behind,
			kv(first.Key, kv("$eq", first.Value), at[1].Key, kv("$gt", at[1].Value))))}
	}
	return append(filter, kv("$and", behind)...), ""
}

// standsIn is whether a document that orderable lets through can have v in field. A cursor comes
// from outside, and must not bring operators into the query.
func standsIn(field string, v any) bool {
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

// items are deliveries with what can be read of their events.
func (s *Store) items(ctx context.Context, docs []bson.Raw) ([]Delivery, error) {
	events, err := s.eventsOf(ctx, column(docs, "event_id"))
	if err != nil {
		return nil, err
	}
	return mapped(docs, func(doc bson.Raw) Delivery {
		item := s.listed(doc)
		if damage := item.event(events[item.Message.ID]); damage != "" && item.LastError == "" {
			item.LastError = "damaged: " + damage
		}
		return *item
	}), nil
}

package outbox

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/codec"
	"github.com/execstore/mongostore/internal/mongox"
)

// Message is an event to append, with the handlers that it is for. Its ID, Type, Key and
// handlers have at most 2,048 bytes each.
type Message struct {
	// ID names the event for ever. An event whose ID is known already is not stored again,
	// and must have the same Type and Key. Store.Append says when its Payload may differ.
	ID string
	// Type is what happened, such as order.placed.v1.
	Type string
	// Key orders: each handler gets the events of one key in the order of their commits.
	// Events with an empty Key have no order.
	Key string
	// Payload is stored as its JSON text. The text of a json.RawMessage is kept, but for white
	// space. In a Delivery it is always a json.RawMessage.
	Payload any
	// Headers are stored as JSON text too. In a Delivery their numbers are json.Number, exact.
	Headers map[string]any
	// Handlers are the ids of those who get the event, at least one. An id may not hold a colon.
	Handlers []string
	// NotBefore is when the event may be delivered first, to the millisecond. Later events of
	// its key wait for it. Zero is now.
	NotBefore time.Time
}

const (
	maxDocument = 16 << 20
	maxEvent    = maxDocument - 64<<10 // leaves room for more handlers, and for what a purge notes
	maxGrown    = maxDocument - 64     // with the handlers that later calls add; a purge must still be able to write it
	maxName     = 2048                 // bytes of an id, a key, a type or a handler, because commands name many of them
)

// entry is a Message that was checked and encoded.
type entry struct {
	at           int // the index of its message in the call
	id, typ, key string
	handlers     []string
	due          time.Time
	doc          bson.Raw // the event
	parts        []entry  // one for each message, if several of the call have this ID
	strict       bool     // a different payload is refused even if it adds no handler
}

// prepare checks and encodes messages. Those with one ID become one entry: the first of them,
// with the handlers of all.
func prepare(msgs []Message, now time.Time, strict bool) ([]entry, error) {
	entries, places := make([]entry, 0, len(msgs)), make(map[string]int, len(msgs))
	for i, m := range msgs {
		e, err := m.entry(now)
		e.at, e.strict = i, strict
		place, again := places[m.ID]
		if err == nil && again {
			err = entries[place].join(e)
		}
		if err != nil {
			return nil, at(fmt.Sprintf("Message[%d].", i), err)
		}
		if !again {
			places[m.ID] = len(entries)
			entries = append(entries, e)
		}
	}
	return entries, nil
}

func (m Message) entry(now time.Time) (entry, error) {
	if err := m.valid(); err != nil {
		return entry{}, err
	}
	payload, err := jsonText(m.Payload)
	if err != nil {
		return entry{}, invalid("Payload", err.Error())
	}
	doc := kv("_id", m.ID, "type", m.Type)
	if m.Key != "" {
		doc = append(doc, kv("key", m.Key)...)
	}
	doc = append(doc, kv("payload", payload)...)
	largest := "Payload"
	if len(m.Headers) > 0 {
		headers, err := jsonText(m.Headers)
		if err != nil {
			return entry{}, invalid("Headers", err.Error())
		}
		doc = append(doc, kv("headers", headers)...)
		if len(headers) > len(payload) {
			largest = "Headers"
		}
	}
	raw, err := bson.Marshal(append(doc, kv("created_at", now, "handlers", m.Handlers)...))
	switch {
	case err != nil:
		return entry{}, invalid("Payload", err.Error())
	case len(raw) > maxEvent:
		return entry{}, tooLarge(largest, len(raw), maxEvent)
	}
	due := now
	if !m.NotBefore.IsZero() {
		due = m.NotBefore.UTC().Truncate(time.Millisecond)
	}
	return entry{id: m.ID, typ: m.Type, key: m.Key, handlers: m.Handlers, due: due, doc: raw}, nil
}

// join adds the handlers of another entry for the same event.
func (e *entry) join(other entry) error {
	e.parts = append(e.messages(), other)
	e.handlers = slices.Concat(e.handlers, without(other.handlers, setOf(e.handlers)))
	var doc bson.D
	if err := bson.Unmarshal(e.doc, &doc); err != nil {
		return err
	}
	doc[len(doc)-1].Value = e.handlers // they are the last field
	raw, err := bson.Marshal(doc)
	if e.doc = raw; len(raw) > maxEvent {
		return tooLarge("Handlers", len(raw), maxEvent)
	}
	return err
}

// messages returns an entry for each message that e was made of.
func (e entry) messages() []entry {
	if e.parts == nil {
		return []entry{e}
	}
	return e.parts
}

// difference names the first field in which an event with the same id differs, and is empty if
// there is none. Headers may differ: they say how an event came, not what it is.
func (e entry) difference(event bson.Raw) (field string) {
	switch {
	case text(event.Lookup("type")) != e.typ:
		return "Type"
	case text(event.Lookup("key")) != e.key:
		return "Key"
	case !sameJSON(text(event.Lookup("payload")), text(e.doc.Lookup("payload"))):
		return "Payload"
	}
	return ""
}

// inconsistent reports whether the messages that e was made of differ from each other.
func (e entry) inconsistent() bool {
	return slices.ContainsFunc(e.parts, func(m entry) bool { return m.difference(e.doc) != "" })
}

func (m Message) valid() error {
	if err := cmp.Or(validText("ID", m.ID), validText("Type", m.Type), optionalText("Key", m.Key)); err != nil {
		return err
	}
	if !m.NotBefore.IsZero() && !within(m.NotBefore, 1970) {
		return invalid("NotBefore", "is not between the years 1970 and 9999")
	}
	return validHandlers("Handlers", m.Handlers)
}

func validHandlers(field string, handlers []string) error {
	if len(handlers) == 0 {
		return invalid(field, "is empty")
	}
	seen := make(map[string]bool, len(handlers))
	for i, h := range handlers {
		name := fmt.Sprintf("%s[%d]", field, i)
		if err := validHandler(name, h); err != nil {
			return err
		}
		if seen[h] {
			return invalid(name, "is there twice")
		}
		seen[h] = true
	}
	return nil
}

// validHandler refuses a colon too: the ids of deliveries and of lanes have one behind the
// handler.
func validHandler(field, id string) error {
	if strings.Contains(id, ":") {
		return invalid(field, "holds a colon")
	}
	return validText(field, id)
}

// validDelivery checks the id of a delivery: a handler, a colon and the id of an event.
func validDelivery(field, id string) error { return validLength(field, id, 1, 2*maxName+1) }

func validText(field, s string) error { return validLength(field, s, 1, maxName) }

func optionalText(field, s string) error { return validLength(field, s, 0, maxName) }

func validLength(field, s string, least, most int) error {
	switch reason := mongox.TextProblem(s); {
	case len(s) < least:
		return invalid(field, "is empty")
	case len(s) > most:
		return invalid(field, fmt.Sprintf("has %d bytes, %d are allowed", len(s), most))
	case reason != "":
		return invalid(field, reason)
	}
	return nil
}

// jsonText is the JSON of v, compact, with <, > and & as they are. It refuses what a reader
// would not get back as it was.
func jsonText(v any) (string, error) {
	var buf bytes.Buffer
	enc := json.NewEncoder(&buf)
	enc.SetEscapeHTML(false)
	if err := enc.Encode(v); err != nil {
		return "", err
	}
	text := bytes.TrimSuffix(buf.Bytes(), []byte{'\n'})
	if reason := codec.JSONTextProblem(text, v); reason != "" {
		return "", errors.New(reason)
	}
	return string(text), nil
}

// sameJSON is whether two texts say the same. The members of an object may stand in any order.
func sameJSON(a, b string) bool {
	if a == b {
		return true
	}
	x, errX := decodeJSON[any](a)
	y, errY := decodeJSON[any](b)
	return errX == nil && errY == nil && reflect.DeepEqual(x, y)
}

// decodeJSON reads a text and keeps its numbers as they are written.
func decodeJSON[T any](text string) (v T, err error) {
	dec := json.NewDecoder(strings.NewReader(text))
	dec.UseNumber()
	err = dec.Decode(&v)
	return v, err
}

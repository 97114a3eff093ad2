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

// Message is an event to append, together with the handlers that receive it. ID, Type, Key and each handler
// ID are limited to 2,048 bytes.
type Message struct {
	// ID uniquely identifies the event. A message whose ID is already stored is not stored again, and must
	// have the same Type and Key. See Store.Append for when its Payload may differ.
	ID string
	// Type is the event type, such as "order.placed.v1".
	Type string
	// Key is the ordering key: each handler receives events with the same key in commit order. Events with an
	// empty Key are unordered.
	Key string
	// Payload is stored as JSON text. A json.RawMessage is stored unchanged except for white space. In a
	// Delivery, Payload is always a json.RawMessage.
	Payload any
	// Headers are stored as JSON text. In a Delivery, numbers are json.Number, so no precision is lost.
	Headers map[string]any
	// Handlers lists the IDs of the receiving handlers. It must not be empty, and an ID must not contain a
	// colon.
	Handlers []string
	// NotBefore is the earliest delivery time, truncated to milliseconds. Later events with the same key wait
	// for this one. Zero means now.
	NotBefore time.Time
}

const (
	maxDocument = 16 << 20
	maxEvent    = maxDocument - 64<<10 // leaves space for handlers added later and for the purges counter
	maxGrown    = maxDocument - 64     // including handlers added later; leaves space for the purges counter
	maxName     = 2048                 // for an ID, key, type or handler, because one command lists many of them
)

// encodedMessage is a validated Message with its encoded event document.
type entry struct {
	at           int // position of the message in the Append call
	id, typ, key string
	handlers     []string
	due          time.Time
	doc          bson.Raw // the event document
	parts        []entry  // the individual messages, if several in the call share this ID
	strict       bool     // reject a duplicate with a different payload even if it adds no handler
}

// encodeMessages validates and encodes messages. Messages that share an ID are merged into the first, which
// gets the handlers of all of them.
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

// merge adds the handlers of another message with the same event ID.
func (e *entry) join(other entry) error {
	e.parts = append(e.messages(), other)
	e.handlers = slices.Concat(e.handlers, without(other.handlers, setOf(e.handlers)))
	var doc bson.D
	if err := bson.Unmarshal(e.doc, &doc); err != nil {
		return err
	}
	doc[len(doc)-1].Value = e.handlers // handlers is the last field of the event document
	raw, err := bson.Marshal(doc)
	if e.doc = raw; len(raw) > maxEvent {
		return tooLarge("Handlers", len(raw), maxEvent)
	}
	return err
}

// messages returns the individual messages that were merged into e, or just e if there was only one.
func (e entry) messages() []entry {
	if e.parts == nil {
		return []entry{e}
	}
	return e.parts
}

// differingField returns the name of the first Message field in which e differs from the event document, or
// "" if none does. Headers are transport metadata and may differ.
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

// hasConflictingParts reports whether the messages merged into e differ in type, key or payload.
func (e entry) inconsistent() bool {
	return slices.ContainsFunc(e.parts, func(m entry) bool { return m.difference(e.doc) != "" })
}

func (m Message) valid() error {
	if err := cmp.Or(validText("ID", m.ID), validText("Type", m.Type), optionalText("Key", m.Key)); err != nil {
		return err
	}
	if !m.NotBefore.IsZero() && !within(m.NotBefore, 1970) {
		return invalid("NotBefore", "must be between the years 1970 and 9999")
	}
	return validHandlers("Handlers", m.Handlers)
}

func validHandlers(field string, handlers []string) error {
	if len(handlers) == 0 {
		return invalid(field, "must not be empty")
	}
	seen := make(map[string]bool, len(handlers))
	for i, h := range handlers {
		name := fmt.Sprintf("%s[%d]", field, i)
		if err := validHandler(name, h); err != nil {
			return err
		}
		if seen[h] {
			return invalid(name, "must not repeat an earlier handler")
		}
		seen[h] = true
	}
	return nil
}

// validateHandlerID also rejects colons, because a colon ends the handler ID in delivery IDs and lane names.
func validHandler(field, id string) error {
	if strings.Contains(id, ":") {
		return invalid(field, "must not contain a colon")
	}
	return validText(field, id)
}

// validateDeliveryID allows enough bytes for a handler ID, a colon and an event ID.
func validDelivery(field, id string) error { return validLength(field, id, 1, 2*maxName+1) }

func validText(field, s string) error { return validLength(field, s, 1, maxName) }

func optionalText(field, s string) error { return validLength(field, s, 0, maxName) }

func validLength(field, s string, least, most int) error {
	switch reason := mongox.TextProblem(s); {
	case len(s) < least:
		return invalid(field, "must not be empty")
	case len(s) > most:
		return invalid(field, fmt.Sprintf("must be at most %d bytes, got %d", most, len(s)))
	case reason != "":
		return invalid(field, reason)
	}
	return nil
}

// encodeJSON returns v as compact JSON without HTML escaping. It rejects values that would not survive a
// round trip.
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

// equalJSON reports whether two JSON texts are equal, ignoring the order of object members.
func sameJSON(a, b string) bool {
	if a == b {
		return true
	}
	x, errX := decodeJSON[any](a)
	y, errY := decodeJSON[any](b)
	return errX == nil && errY == nil && reflect.DeepEqual(x, y)
}

// decodeJSON decodes text, keeping numbers as json.Number.
func decodeJSON[T any](text string) (v T, err error) {
	dec := json.NewDecoder(strings.NewReader(text))
	dec.UseNumber()
	err = dec.Decode(&v)
	return v, err
}

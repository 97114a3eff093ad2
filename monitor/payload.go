package monitor

import (
	"encoding/hex"
	"fmt"
	"net/http"
	"unicode/utf8"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/base/codec"
)

// Payload is stored application data that a page is about to show.
type Payload struct {
	// Kind says what the data is, such as a state or an event.
	Kind Kind
	// ID is the ID of the execution or outbox event that the data belongs to.
	ID string
	// Type is the execution's definition ID or the outbox event's type. It may be empty.
	Type string
	// Data is JSON text or the output of mongostore.Config.Codec. It must not be modified.
	Data []byte
}

// Kind identifies the kind of data in a Payload.
type Kind string

// The kinds of payloads.
const (
	State   Kind = "state"   // the snapshot of an execution
	Emitted Kind = "emitted" // an event that an execution emitted
	Input   Kind = "input"   // the input of a spawned child, or of a run
	Step    Kind = "step"    // a timeline's step; a run's result, published state, step result, action input, signal or stream item
	Event   Kind = "event"   // the payload of an outbox event
	Headers Kind = "headers" // the headers of an outbox event
)

// Pages truncate payloads to these sizes. A separate plain-text view shows an execution's state or an outbox
// event in full.
const (
	maxShownStateOrDeliveryBytes   = 64 << 10
	maxShownEntryStepOrHeaderBytes = 4 << 10
)

type payloadView struct {
	Text    string
	Omitted int
}

// newPayloadView formats p and truncates the text to maxBytes. HTML escaping is left to the template.
func (m *monitor) newPayloadView(p Payload, maxBytes int) payloadView {
	text := m.formatPayload(p)
	shown := truncateBytes(text, maxBytes)
	return payloadView{shown, len(text) - len(shown)}
}

// formatPayload returns the text for p, using Options.Payload if it is set. If Options.Payload panics, the
// page still renders, but without the payload.
func (m *monitor) formatPayload(p Payload) (text string) {
	if m.opts.Payload == nil {
		return defaultPayloadText(p.Data)
	}
	defer func() {
		if recover() != nil { // the panic value is not shown, because it may contain the payload
			text = "Options.Payload panicked."
		}
	}()
	return m.opts.Payload(p)
}

// defaultPayloadText indents JSON, returns other text unchanged, and hex-dumps the start of binary data.
func defaultPayloadText(data []byte) string {
	const maxDumpBytes = 1 << 10
	if lines, isJSON := codec.IndentJSON(data, ""); isJSON {
		return lines
	}
	switch {
	case utf8.Valid(data):
		return string(data)
	case len(data) > maxDumpBytes:
		return fmt.Sprintf("%s... %d more bytes", hex.Dump(data[:maxDumpBytes]), len(data)-maxDumpBytes)
	}
	return hex.Dump(data)
}

// toExtendedJSON converts doc to relaxed Extended JSON, or returns an error text if doc is malformed.
func toExtendedJSON(doc bson.Raw) []byte {
	text, err := bson.MarshalExtJSON(doc, false, false)
	if err != nil {
		return []byte("Cannot decode the document: " + err.Error())
	}
	return text
}

// plainTextPayloadLoaders maps each value of the "text" query parameter to a function that loads a payload.
// The payload is then served as plain text, without truncation.
var plainTextPayloadLoaders = map[string]func(*monitor, *pageRequest) (Payload, error){
	string(State): (*monitor).loadStatePayload,
	string(Event): (*monitor).loadEventPayload,
}

func (m *monitor) servePayloadAsPlainText(w http.ResponseWriter, r *pageRequest) {
	read := plainTextPayloadLoaders[r.query.Get("text")]
	if read == nil {
		m.renderError(w, r, &pageError{Code: http.StatusNotFound, Title: "Payload not found", Text: "The URL names an unknown kind of payload."})
		return
	}
	p, err := read(m, r)
	if err != nil {
		m.renderError(w, r, toPageError(err))
		return
	}
	setResponseHeaders(w, "text/plain; charset=utf-8")
	_, _ = w.Write([]byte(m.formatPayload(p))) // fails only if the client has disconnected
}

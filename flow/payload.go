package flow

import (
	"encoding/json"
	"errors"
	"fmt"
	"reflect"

	"github.com/execstore/mongostore"
)

// Limits on encoded values. A run's document holds its input, its result and its unread signals.
const (
	maxRunValueBytes     = 4 << 20
	maxStepResultBytes   = 15 << 20
	maxUnreadSignalBytes = 1 << 20
	maxUnreadSignals     = 1000
)

// payload is an encoded value of the user. JSON is kept as a string, so that no value can make the snapshot
// around it unreadable. The zero payload means that there is no value.
type payload struct {
	JSON   string `json:"json,omitempty"`
	Binary []byte `json:"binary,omitzero"` // the output of a custom Config.Codec; not nil even if empty
}

func (p payload) size() int { return len(p.JSON) + len(p.Binary) }

// encode encodes a value of run id with Config.Codec. Its errors match ErrInvalid and name field.
func (e *Engine) encode(id, field string, v any, maxBytes int) (_ payload, err error) {
	defer func() {
		if p := recover(); p != nil { // as a failed attempt, it would repeat a successful step forever
			err = invalid(field, fmt.Sprintf("cannot be encoded: panic: %v", p))
		}
	}()
	if raw, ok := v.(json.RawMessage); ok && raw == nil { // as in encoding/json
		v = json.RawMessage("null")
	}
	data, isJSON, err := e.root.Encode(id, field, v)
	switch {
	case err != nil:
		return payload{}, err
	case len(data) > maxBytes:
		reason := fmt.Sprintf("has %d bytes when encoded; the limit is %d", len(data), maxBytes)
		return payload{}, fmt.Errorf("%w (%w)", invalid(field, reason), mongostore.ErrTooLarge)
	case isJSON:
		return payload{JSON: string(data)}, nil
	case data == nil:
		data = []byte{}
	}
	return payload{Binary: data}, nil
}

// encodeInput encodes the input of a run. It rejects a value that would block the run because it does not decode.
func encodeInput[In any](e *Engine, id string, in any) (payload, error) {
	p, err := e.encode(id, "in", in, maxRunValueBytes)
	if err == nil {
		if _, err := decodeAs[In](e, p); err != nil {
			return p, invalid("in", err.Error())
		}
	}
	return p, err
}

func (e *Engine) decode(p payload, v any) error {
	switch {
	case p.JSON != "":
		return e.root.Decode([]byte(p.JSON), true, v)
	case p.Binary != nil:
		return e.root.Decode(append([]byte{}, p.Binary...), false, v) // a Codec may keep or modify the bytes
	}
	return errors.New("no value is stored")
}

func decodeAs[T any](e *Engine, p payload) (v T, err error) {
	if err := e.decode(p, &v); err != nil {
		return *new(T), fmt.Errorf("cannot be decoded into %v: %w", reflect.TypeFor[T](), err)
	}
	return v, nil
}

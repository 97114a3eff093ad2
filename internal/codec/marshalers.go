package codec

import (
	"bytes"
	"encoding"
	"encoding/json"
	"errors"
	"reflect"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/rawbson"
)

// textValue is a type that round-trips through its text form.
type textValue interface {
	encoding.TextMarshaler
	encoding.TextUnmarshaler
}

// marshalCustom converts v to a BSON-encodable value with v's own marshaler. It prefers text that can be
// unmarshaled again over JSON, and converts an error to its message. ok is false if v has no marshaler.
func marshalCustom(v reflect.Value) (form any, ok bool, err error) {
	switch m := v.Addr().Interface().(type) {
	case bson.ValueMarshaler, bson.Marshaler: // a pointer method, which the driver missed because it had only the value
		return m, true, nil
	case textValue:
		text, err := m.MarshalText()
		return string(text), true, err
	case json.Marshaler:
		form, err = marshalViaJSON(m)
		return form, true, err
	case encoding.TextMarshaler:
		text, err := m.MarshalText()
		return string(text), true, err
	case error:
		return m.Error(), true, nil
	}
	return nil, false, nil
}

// marshalerFails reports whether the marshaler of v returns an error or panics, as it may for a zero value.
func marshalerFails(v reflect.Value) (fails bool) {
	defer func() { fails = recover() != nil || fails }()
	_, _, err := marshalCustom(v)
	return err != nil && !errors.As(err, new(invalidTextError))
}

// invalidTextError reports that a marshaler succeeded, but its output cannot be stored.
type invalidTextError string

func (p invalidTextError) Error() string { return string(p) }

func encodeMarshaled(ec bson.EncodeContext, vw bson.ValueWriter, form any) error {
	if form == nil {
		return vw.WriteNull()
	}
	enc, err := ec.LookupEncoder(reflect.TypeOf(form))
	if err != nil {
		return err
	}
	return enc.EncodeValue(ec, vw, reflect.ValueOf(form))
}

func marshalViaJSON(m json.Marshaler) (any, error) {
	text, err := json.Marshal(m)
	if err != nil {
		return nil, err
	}
	if reason := JSONTextProblem(text, m); reason != "" {
		return nil, invalidTextError(reason)
	}
	dec := json.NewDecoder(bytes.NewReader(text))
	dec.UseNumber()
	return readJSON(dec)
}

// readJSON decodes one JSON value, preserving field order and the exact text of numbers.
func readJSON(dec *json.Decoder) (any, error) {
	token, err := dec.Token()
	switch token {
	case json.Delim('['):
		list := bson.A{}
		for dec.More() {
			item, err := readJSON(dec)
			if err != nil {
				return nil, err
			}
			list = append(list, item)
		}
		_, err = dec.Token()
		return list, err
	case json.Delim('{'):
		doc := bson.D{}
		for dec.More() {
			key, err := dec.Token()
			if err != nil {
				return nil, err
			}
			value, err := readJSON(dec)
			if err != nil {
				return nil, err
			}
			doc = append(doc, bson.E{Key: key.(string), Value: value})
		}
		_, err = dec.Token()
		return doc, err
	}
	return token, err
}

// hasUnmarshaler reports whether v has an UnmarshalJSON or UnmarshalText method.
func hasUnmarshaler(v reflect.Value) bool {
	switch v.Addr().Interface().(type) {
	case json.Unmarshaler, encoding.TextUnmarshaler:
		return true
	}
	return false
}

// decodeCustom decodes into v with its own unmarshaler. Unmarshaler errors are ignored for null and for an
// empty document, which the plain driver writes for such types.
func decodeCustom(dc bson.DecodeContext, vr bson.ValueReader, v reflect.Value) error {
	raw, err := readValue(dc, vr)
	if err != nil {
		return err
	}
	v.SetZero()
	err = unmarshalCustom(raw, v.Addr().Interface())
	if raw.Type == bson.TypeNull || raw.Type == bson.TypeEmbeddedDocument && len(raw.Value) == len(rawbson.Empty) {
		return nil
	}
	return err
}

// readValue returns the raw value at the reader's position, which may be a top-level document.
func readValue(dc bson.DecodeContext, vr bson.ValueReader) (raw bson.RawValue, err error) {
	var into any = &raw
	if vr.Type() == 0 {
		raw.Type = bson.TypeEmbeddedDocument
		into = (*bson.Raw)(&raw.Value)
	}
	target := reflect.ValueOf(into).Elem()
	dec, err := dc.LookupDecoder(target.Type())
	if err != nil {
		return raw, err
	}
	return raw, dec.DecodeValue(dc, vr, target)
}

// jsonNumberRegistry decodes Decimal128 as json.Number, so that every number can be re-encoded as JSON.
var jsonNumberRegistry = func() *bson.Registry {
	r := newRegistry()
	r.RegisterTypeMapEntry(bson.TypeDecimal128, reflect.TypeFor[json.Number]())
	return r
}()

func unmarshalCustom(raw bson.RawValue, target any) error {
	if t, ok := target.(textValue); ok && raw.Type == bson.TypeString {
		return t.UnmarshalText([]byte(raw.StringValue()))
	}
	var form any
	if err := raw.UnmarshalWithRegistry(jsonNumberRegistry, &form); err != nil {
		return err
	}
	text, err := json.Marshal(form)
	if err != nil {
		return err
	}
	return json.Unmarshal(text, target)
}

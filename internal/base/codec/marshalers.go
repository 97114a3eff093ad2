package codec

import (
	"bytes"
	"encoding"
	"encoding/json"
	jsonv2 "encoding/json/v2"
	"errors"
	"reflect"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/base/rawbson"
)

type textRoundTripper interface {
	encoding.TextMarshaler
	encoding.TextUnmarshaler
}

// callOwnMarshaler converts v to a value that BSON can encode, by calling v's own BSON, JSON or text marshaler.
// If v has no marshaler, ok is false, except that an error value is converted to its message.
func callOwnMarshaler(v reflect.Value) (marshaled any, ok bool, err error) {
	switch m := v.Addr().Interface().(type) {
	case bson.ValueMarshaler, bson.Marshaler: // the driver misses these methods if they have pointer receivers
		return m, true, nil
	// Prefer text to JSON if the type can also parse the text.
	case textRoundTripper:
		text, err := m.MarshalText()
		return string(text), true, err
	case json.Marshaler, jsonv2.MarshalerTo:
		marshaled, err = marshalViaJSON(m)
		return marshaled, true, err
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
	_, _, err := callOwnMarshaler(v)
	return err != nil && !errors.As(err, new(invalidMarshalerOutputError))
}

// invalidMarshalerOutputError reports that a marshaler succeeded, but its output cannot be stored.
type invalidMarshalerOutputError string

func (p invalidMarshalerOutputError) Error() string { return string(p) }

func encodeMarshalerOutput(ec bson.EncodeContext, vw bson.ValueWriter, marshaled any) error {
	if marshaled == nil {
		return vw.WriteNull()
	}
	enc, err := ec.LookupEncoder(reflect.TypeOf(marshaled))
	if err != nil {
		return err
	}
	return enc.EncodeValue(ec, vw, reflect.ValueOf(marshaled))
}

func marshalViaJSON(m any) (any, error) {
	text, err := json.Marshal(m)
	if err != nil {
		return nil, err
	}
	if CheckRawJSON(text) != nil {
		return nil, invalidMarshalerOutputError("contains invalid UTF-8 or half of a surrogate pair")
	}
	dec := json.NewDecoder(bytes.NewReader(text))
	dec.UseNumber()
	return readOrderedJSON(dec)
}

// readOrderedJSON decodes one JSON value, preserving field order and the exact text of numbers.
func readOrderedJSON(dec *json.Decoder) (any, error) {
	token, err := dec.Token()
	switch token {
	case json.Delim('['):
		list := bson.A{}
		for dec.More() {
			item, err := readOrderedJSON(dec)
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
			value, err := readOrderedJSON(dec)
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

func hasUnmarshaler(v reflect.Value) bool {
	switch v.Addr().Interface().(type) {
	case json.Unmarshaler, jsonv2.UnmarshalerFrom, encoding.TextUnmarshaler:
		return true
	}
	return false
}

// decodeWithOwnUnmarshaler decodes into v with v's own UnmarshalJSON or UnmarshalText method.
func decodeWithOwnUnmarshaler(dc bson.DecodeContext, vr bson.ValueReader, v reflect.Value) error {
	raw, err := readRawValue(dc, vr)
	if err != nil {
		return err
	}
	v.SetZero()
	err = callOwnUnmarshaler(raw, v.Addr().Interface())
	// The driver's default encoder stores null or {} for a struct without exported fields. Such documents
	// must still load, even if the method rejects them.
	if raw.Type == bson.TypeNull || raw.Type == bson.TypeEmbeddedDocument && len(raw.Value) == len(rawbson.Empty) {
		return nil
	}
	return err
}

// readRawValue returns the raw value at the reader's position, which may be a top-level document.
func readRawValue(dc bson.DecodeContext, vr bson.ValueReader) (raw bson.RawValue, err error) {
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

func callOwnUnmarshaler(raw bson.RawValue, target any) error {
	if t, ok := target.(textRoundTripper); ok && raw.Type == bson.TypeString {
		return t.UnmarshalText([]byte(raw.StringValue()))
	}
	var marshaled any
	if err := raw.UnmarshalWithRegistry(jsonNumberRegistry, &marshaled); err != nil {
		return err
	}
	text, err := json.Marshal(marshaled)
	if err != nil {
		return err
	}
	return json.Unmarshal(text, target)
}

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

// textValue is a type whose text holds all of it.
type textValue interface {
	encoding.TextMarshaler
	encoding.TextUnmarshaler
}

// ownForm is what v makes of itself, as a value that BSON has: its text, if that can be
// read back, else its JSON. Of an error it is what it says.
func ownForm(v reflect.Value) (form any, ok bool, err error) {
	switch m := v.Addr().Interface().(type) {
	case bson.ValueMarshaler, bson.Marshaler: // of a pointer, which the driver did not have
		return m, true, nil
	case textValue:
		text, err := m.MarshalText()
		return string(text), true, err
	case json.Marshaler:
		form, err = jsonForm(m)
		return form, true, err
	case encoding.TextMarshaler:
		text, err := m.MarshalText()
		return string(text), true, err
	case error:
		return m.Error(), true, nil
	}
	return nil, false, nil
}

// hasNoForm reports whether the marshaler of v fails or panics, as it may for a value that was never set.
func hasNoForm(v reflect.Value) (fails bool) {
	defer func() { fails = recover() != nil || fails }()
	_, _, err := ownForm(v)
	return err != nil && !errors.As(err, new(textProblem))
}

// textProblem is the error for a form that exists but cannot be stored.
type textProblem string

func (p textProblem) Error() string { return string(p) }

func encodeForm(ec bson.EncodeContext, vw bson.ValueWriter, form any) error {
	if form == nil {
		return vw.WriteNull()
	}
	enc, err := ec.LookupEncoder(reflect.TypeOf(form))
	if err != nil {
		return err
	}
	return enc.EncodeValue(ec, vw, reflect.ValueOf(form))
}

func jsonForm(m json.Marshaler) (any, error) {
	text, err := json.Marshal(m)
	if err != nil {
		return nil, err
	}
	if reason := JSONTextProblem(text, m); reason != "" {
		return nil, textProblem(reason)
	}
	dec := json.NewDecoder(bytes.NewReader(text))
	dec.UseNumber()
	return readJSON(dec)
}

// readJSON reads a value with its fields in their order and its numbers as they are.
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

// readsItself is whether v can be read from a form of its own.
func readsItself(v reflect.Value) bool {
	switch v.Addr().Interface().(type) {
	case json.Unmarshaler, encoding.TextUnmarshaler:
		return true
	}
	return false
}

// decodeForm reads v from its own form, whoever wrote it. Null and an empty document, which
// the driver makes of such a value, are at worst the zero value.
func decodeForm(dc bson.DecodeContext, vr bson.ValueReader, v reflect.Value) error {
	raw, err := readValue(dc, vr)
	if err != nil {
		return err
	}
	v.SetZero()
	err = unmarshalForm(raw, v.Addr().Interface())
	if raw.Type == bson.TypeNull || raw.Type == bson.TypeEmbeddedDocument && len(raw.Value) == len(rawbson.Empty) {
		return nil
	}
	return err
}

// readValue reads what vr is at, which may be a whole document.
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

// formRegistry reads each number as one that JSON can hold.
var formRegistry = func() *bson.Registry {
	r := newRegistry()
	r.RegisterTypeMapEntry(bson.TypeDecimal128, reflect.TypeFor[json.Number]())
	return r
}()

func unmarshalForm(raw bson.RawValue, target any) error {
	if t, ok := target.(textValue); ok && raw.Type == bson.TypeString {
		return t.UnmarshalText([]byte(raw.StringValue()))
	}
	var form any
	if err := raw.UnmarshalWithRegistry(formRegistry, &form); err != nil {
		return err
	}
	text, err := json.Marshal(form)
	if err != nil {
		return err
	}
	return json.Unmarshal(text, target)
}

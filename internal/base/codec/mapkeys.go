package codec

import (
	"bytes"
	"encoding/json/jsontext"
	jsonv2 "encoding/json/v2"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"sync"

	"go.mongodb.org/mongo-driver/v2/bson"
)

// JSON and BSON both store a map's key as text. A key loses data if that text omits a field, or if another key has the same text. The two
// encoders choose the text by different rules, so the checks compare what each encoder writes.

const repeatedKeyFormat = "has two keys with the text %.100q, so one entry would be lost; use strings as keys"

// keyEncoding is how one encoder turns a struct into a key.
type keyEncoding struct {
	methods       []*method // the encoder calls the first of these that a key has
	droppedByType sync.Map  // reflect.Type -> []droppedField
}

var (
	jsonKeys = &keyEncoding{methods: textMarshalers}
	bsonKeys = &keyEncoding{methods: []*method{marshalKey, marshalText}}
)

// findDroppedField returns a field that is set in a key of the map m, but that the key's text omits. It returns nil if there is none.
func (e *keyEncoding) findDroppedField(m reflect.Value) *droppedField {
	keyType := m.Type().Key()
	if keyType.Kind() != reflect.Interface && len(e.droppedFields(derefType(keyType))) == 0 {
		return nil
	}
	for key := range m.Seq() {
		if key.Kind() == reflect.Interface {
			key = key.Elem()
		}
		key = reflect.Indirect(key)
		if !key.IsValid() {
			continue
		}
		dropped := firstSetField(key, e.droppedFields(key.Type()))
		if dropped != nil {
			return dropped
		}
	}
	return nil
}

// droppedFields returns the fields that the text of a key of type t omits, because t inherits its marshaler.
func (e *keyEncoding) droppedFields(t reflect.Type) (dropped []droppedField) {
	if t.Kind() != reflect.Struct {
		return nil
	}
	cached, ok := e.droppedByType.Load(t)
	if ok {
		return cached.([]droppedField)
	}
	m := firstMethodOf(t, e.methods)
	source, isInherited := m.inheritedBy(t)
	if isInherited {
		dropped = fieldsBeside(source, t, m)
		for _, f := range e.droppedFields(derefType(source.Type)) {
			dropped = append(dropped, droppedField{slices.Concat(source.Index, f.index), "." + source.Name + f.step, f.reason})
		}
	}
	e.droppedByType.Store(t, dropped)
	return dropped
}

// findRepeatedJSONKey encodes the keys of m alone, because its values may be raw JSON, in which a name may occur twice.
func findRepeatedJSONKey(m reflect.Value, opts jsonv2.Options) (text string, isRepeated bool) {
	if m.Len() < 2 || !m.CanInterface() {
		return "", false
	}
	zero := reflect.ValueOf(0)
	keys := reflect.MakeMapWithSize(reflect.MapOf(m.Type().Key(), zero.Type()), m.Len())
	for key := range m.Seq() {
		keys.SetMapIndex(key, zero)
	}
	object, _ := jsonv2.Marshal(keys.Interface(), opts, jsonv2.Deterministic(false)) // encoding the whole value reports an error
	err := jsontext.NewDecoder(bytes.NewBuffer(object)).SkipValue()
	syntaxErr, ok := errors.AsType[*jsontext.SyntacticError](err)
	if !ok || !errors.Is(err, jsontext.ErrDuplicateName) {
		return "", false
	}
	return syntaxErr.JSONPointer.LastToken(), true
}

// mapEncoder is the driver's encoder for maps, but rejects keys that would lose data.
type mapEncoder struct{ bson.ValueEncoder }

// EncodeValue implements bson.ValueEncoder.
func (e mapEncoder) EncodeValue(ec bson.EncodeContext, vw bson.ValueWriter, m reflect.Value) error {
	if m.Type().Key().Kind() == reflect.String {
		return e.ValueEncoder.EncodeValue(ec, vw, m)
	}
	dropped := bsonKeys.findDroppedField(m)
	if dropped != nil {
		return &dataLossError{reason: "has a key whose field " + dropped.step + " " + dropped.reason}
	}
	recorder := &keyRecorder{ValueWriter: vw}
	err := e.ValueEncoder.EncodeValue(ec, recorder, m)
	if err != nil {
		return err
	}
	slices.Sort(recorder.keys)
	for i := 1; i < len(recorder.keys); i++ {
		if recorder.keys[i] == recorder.keys[i-1] {
			return &dataLossError{reason: fmt.Sprintf(repeatedKeyFormat, recorder.keys[i])}
		}
	}
	return nil
}

// keyRecorder writes one document, and records its keys.
type keyRecorder struct {
	bson.ValueWriter
	bson.DocumentWriter
	keys []string
}

func (r *keyRecorder) WriteDocument() (_ bson.DocumentWriter, err error) {
	r.DocumentWriter, err = r.ValueWriter.WriteDocument()
	return r, err
}

func (r *keyRecorder) WriteDocumentElement(key string) (bson.ValueWriter, error) {
	r.keys = append(r.keys, key)
	return r.DocumentWriter.WriteDocumentElement(key)
}

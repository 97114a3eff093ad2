package codec

import (
	"bytes"
	"fmt"
	"reflect"
	"sync"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/base/rawbson"
)

// encodeWithoutValidation encodes a user's value as a document, using bson tags and falling back to json tags.
func encodeWithoutValidation(v any, registry *bson.Registry) (bson.Raw, error) {
	if IsNil(v) {
		return rawbson.Empty, nil
	}
	if raw, ok := v.(bson.Raw); ok {
		return bytes.Clone(raw), raw.Validate()
	}
	if !isDocument(v) {
		return nil, fmt.Errorf("%T is not a document; use a struct, a map or a bson.D", v)
	}
	w := encoderPool.Get().(*pooledEncoder)
	w.enc.SetRegistry(registry)
	w.pathTracker.reset(w.docWriter)
	if err := w.enc.Encode(v); err != nil {
		return nil, &fieldPathError{w.pathTracker.currentFieldPath(), err} // do not return w to the pool: it may be in the middle of a document
	}
	defer w.returnToPool()
	return bytes.Clone(w.buf.Bytes()), nil
}

// isDocument reports whether v's type can be encoded as a BSON document. Strings, numbers and lists cannot.
func isDocument(v any) bool {
	switch v.(type) {
	case bson.D, bson.Marshaler, bson.ValueMarshaler:
		return true
	}
	t := reflect.TypeOf(v)
	for t.Kind() == reflect.Pointer {
		t = t.Elem()
	}
	return t.Kind() == reflect.Struct || t.Kind() == reflect.Map || t == reflect.TypeFor[bson.D]() || t == reflect.TypeFor[bson.Raw]()
}

type pooledEncoder struct {
	buf         bytes.Buffer
	docWriter   bson.ValueWriter
	pathTracker pathWriter
	enc         *bson.Encoder
}

var encoderPool = sync.Pool{New: func() any {
	w := new(pooledEncoder)
	w.docWriter = bson.NewDocumentWriter(&w.buf)
	w.enc = bson.NewEncoder(&w.pathTracker)
	w.enc.UseJSONStructTags()
	return w
}}

func (w *pooledEncoder) returnToPool() {
	if w.buf.Cap() > maxPooledBufferBytes {
		return
	}
	w.buf.Reset()
	encoderPool.Put(w)
}

// DecodeDocument decodes a document written by EncodeDocument or EncodeInput into v.
func DecodeDocument(doc bson.Raw, v any) error {
	if doc == nil {
		doc = rawbson.Empty
	}
	dec := bson.NewDecoder(bson.NewDocumentReader(bytes.NewReader(doc)))
	dec.SetRegistry(inputRegistry)
	dec.UseJSONStructTags()
	dec.DefaultDocumentMap()
	return dec.Decode(v)
}

// IsNil reports whether v is nil, or a nil map, pointer or slice.
func IsNil(v any) bool {
	if v == nil {
		return true
	}
	switch rv := reflect.ValueOf(v); rv.Kind() {
	case reflect.Map, reflect.Pointer, reflect.Slice:
		return rv.IsNil()
	}
	return false
}

const maxPooledBufferBytes = 1 << 20

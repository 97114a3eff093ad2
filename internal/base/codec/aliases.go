package codec

import (
	"bytes"
	"reflect"
	"slices"
	"strconv"
	"strings"

	"go.mongodb.org/mongo-driver/v2/bson"
)

// bsonTagOptions lists the struct tag options of the BSON driver. The driver mistakes a JSON field name in
// this list for the option: it would flatten a field tagged json:"inline" into its parent. This file
// therefore shows the driver an escaped name ("json:inline"), and stores the field under its real name.
var bsonTagOptions = []string{"inline", "omitempty", "minsize", "truncate"}

const escapedKeyPrefix = "json:"

// buildTypeAvoidingReservedNames builds a copy of the struct type in which JSON names such as "inline" get a
// prefix, so that the BSON driver does not mistake them for tag options.
func (s *structEncodingInfo) buildTypeAvoidingReservedNames(fields []reflect.StructField) {
	for i, f := range fields {
		tag := strings.Split(bsonOrJSONTag(f), ",")
		_, isBSON := f.Tag.Lookup("bson")
		inner := derefType(f.Type)
		if !isBSON && slices.Contains(bsonTagOptions, tag[0]) {
			s.keysToEscape = append(s.keysToEscape, tag[0])
			s.hasFieldNamedInline = s.hasFieldNamedInline || tag[0] == "inline" && canInline(f.Type, maxDocumentDepth)
			tag[0] = escapedKeyPrefix + tag[0]
			fields[i].Tag = reflect.StructTag("bson:" + strconv.Quote(strings.Join(tag, ",")))
		}
		// An inlined struct may also have JSON names that look like BSON tag options. Add the prefix to those
		// names here, because the driver never calls this package's codec for an inlined struct.
		if inner.Kind() != reflect.Struct || !slices.Contains(tag, "inline") {
			continue
		}
		if part := structEncodingInfoOf(inner); part.typeCopyAvoidingReservedNames != nil {
			s.keysToEscape = append(s.keysToEscape, part.keysToEscape...)
			s.hasFieldNamedInline = s.hasFieldNamedInline || part.hasFieldNamedInline
			fields[i].Type = part.typeCopyAvoidingReservedNames
			if inner != f.Type {
				fields[i].Type = reflect.PointerTo(part.typeCopyAvoidingReservedNames)
			}
		}
	}
	if len(s.keysToEscape) > 0 {
		s.typeCopyAvoidingReservedNames = reflect.StructOf(fields)
	}
}

func derefType(t reflect.Type) reflect.Type {
	if t.Kind() == reflect.Pointer {
		return t.Elem()
	}
	return t
}

// canInline reports whether the BSON driver can inline a field of type t. levels limits the nesting of
// inlined structs, because a type that inlines itself would overflow the driver's stack.
func canInline(t reflect.Type, levels int) bool {
	st := derefType(t)
	if st.Kind() != reflect.Struct || levels == 0 {
		return t.Kind() == reflect.Map
	}
	for i := range st.NumField() {
		if f := st.Field(i); slices.Contains(strings.Split(bsonOrJSONTag(f), ","), "inline") && !canInline(f.Type, levels-1) {
			return false
		}
	}
	return true
}

// decodeWithEscapedKeys decodes a struct with a field tagged json:"inline" or similar, a name that the driver
// would mistake for a tag option. It also reads documents that the driver wrote with that mistake.
func (c structCodec) decodeWithEscapedKeys(dc bson.DecodeContext, vr bson.ValueReader, v reflect.Value, s structEncodingInfo) error {
	if s.hasFieldNamedInline && (vr.Type() == 0 || vr.Type() == bson.TypeEmbeddedDocument) {
		raw, err := readRawValue(dc, vr)
		if err != nil {
			return err
		}
		vr = bson.NewDocumentReader(bytes.NewReader(raw.Value))
		if _, err := bson.Raw(raw.Value).LookupErr("inline"); err != nil && c.tryDecodeInlineTaggedField(dc, raw.Value, v, s) {
			return nil
		}
	}
	return c.ValueDecoder.DecodeValue(dc, keyEscapingReader{vr, s.keysToEscape}, reinterpretAs(v, s.typeCopyAvoidingReservedNames))
}

// tryDecodeInlineTaggedField decodes a document in which the driver flattened a field tagged json:"inline" into its
// parent. If decoding fails, it returns false and leaves v unchanged.
func (c structCodec) tryDecodeInlineTaggedField(dc bson.DecodeContext, doc []byte, v reflect.Value, s structEncodingInfo) bool {
	trial := reflect.New(v.Type()).Elem()
	trial.Set(v)
	if c.ValueDecoder.DecodeValue(dc, bson.NewDocumentReader(bytes.NewReader(doc)), reinterpretAs(trial, s.typeForDriver(v.Type()))) != nil {
		return false
	}
	v.Set(trial)
	return true
}

// keyUnescapingWriter writes one BSON document and removes escapedKeyPrefix from its keys: "json:inline" is
// stored as "inline".
type keyUnescapingWriter struct {
	bson.ValueWriter
	keysToUnescape []string
}

func (w keyUnescapingWriter) WriteDocument() (bson.DocumentWriter, error) {
	doc, err := w.ValueWriter.WriteDocument()
	return keyUnescapingDocumentWriter{doc, w.keysToUnescape}, err
}

type keyUnescapingDocumentWriter struct {
	bson.DocumentWriter
	keysToUnescape []string
}

func (w keyUnescapingDocumentWriter) WriteDocumentElement(key string) (bson.ValueWriter, error) {
	if name, ok := strings.CutPrefix(key, escapedKeyPrefix); ok && slices.Contains(w.keysToUnescape, name) {
		key = name
	}
	return w.DocumentWriter.WriteDocumentElement(key)
}

// keyEscapingReader reads one BSON document and adds escapedKeyPrefix to the keys in keysToEscape: "inline"
// is read as "json:inline".
type keyEscapingReader struct {
	bson.ValueReader
	keysToEscape []string
}

func (r keyEscapingReader) ReadDocument() (bson.DocumentReader, error) {
	doc, err := r.ValueReader.ReadDocument()
	return keyEscapingDocumentReader{doc, r.keysToEscape}, err
}

type keyEscapingDocumentReader struct {
	bson.DocumentReader
	keysToEscape []string
}

func (r keyEscapingDocumentReader) ReadElement() (string, bson.ValueReader, error) {
	key, value, err := r.DocumentReader.ReadElement()
	if slices.Contains(r.keysToEscape, key) {
		key = escapedKeyPrefix + key
	}
	return key, value, err
}

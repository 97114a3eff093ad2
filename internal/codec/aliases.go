package codec

import (
	"bytes"
	"reflect"
	"slices"
	"strconv"
	"strings"

	"go.mongodb.org/mongo-driver/v2/bson"
)

// bsonTagOptions are the options of a bson tag. The driver also treats the name in a tag as an option, so
// json:"inline" would inline the field, and no tag avoids that. The driver therefore sees such a field under
// an alias, and the key is translated when writing and reading.
var bsonTagOptions = []string{"inline", "omitempty", "minsize", "truncate"}

const fieldAliasPrefix = "json:"

// aliasOptionNames retags each field whose JSON name is also a bson tag option, such as "inline", with an
// alias. It stores the retagged struct type and the affected names in s.
func (s *structShape) aliasOptionNames(fields []reflect.StructField) {
	for i, f := range fields {
		tag := strings.Split(bsonOrJSONTag(f), ",")
		_, isBSON := f.Tag.Lookup("bson")
		inner := derefType(f.Type)
		if !isBSON && slices.Contains(bsonTagOptions, tag[0]) {
			s.aliasedNames = append(s.aliasedNames, tag[0])
			s.hasFieldNamedInline = s.hasFieldNamedInline || tag[0] == "inline" && canInline(f.Type, maxDocumentDepth)
			tag[0] = fieldAliasPrefix + tag[0]
			fields[i].Tag = reflect.StructTag("bson:" + strconv.Quote(strings.Join(tag, ",")))
		}
		// The driver reads the tags of an inlined struct itself, without calling this package.
		if inner.Kind() != reflect.Struct || !slices.Contains(tag, "inline") {
			continue
		}
		if part := structShapeOf(inner); part.aliasedType != nil {
			s.aliasedNames, s.hasFieldNamedInline = append(s.aliasedNames, part.aliasedNames...), s.hasFieldNamedInline || part.hasFieldNamedInline
			if fields[i].Type = part.aliasedType; inner != f.Type {
				fields[i].Type = reflect.PointerTo(part.aliasedType)
			}
		}
	}
	if len(s.aliasedNames) > 0 {
		s.aliasedType = reflect.StructOf(fields)
	}
}

func derefType(t reflect.Type) reflect.Type {
	if t.Kind() == reflect.Pointer {
		return t.Elem()
	}
	return t
}

// canInline reports whether the driver can inline type t within the given number of nesting levels. The
// driver overflows the stack on a type that inlines itself.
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

// decodeAliased decodes a struct whose JSON names include bson tag options. It also accepts documents written
// without this package, in which the driver inlined the field named "inline".
func (c structCodec) decodeAliased(dc bson.DecodeContext, vr bson.ValueReader, v reflect.Value, s structShape) error {
	if s.hasFieldNamedInline && (vr.Type() == 0 || vr.Type() == bson.TypeEmbeddedDocument) {
		raw, err := readRawValue(dc, vr)
		if err != nil {
			return err
		}
		vr = bson.NewDocumentReader(bytes.NewReader(raw.Value))
		if _, err := bson.Raw(raw.Value).LookupErr("inline"); err != nil && c.tryDecodeInlined(dc, raw.Value, v, s) {
			return nil
		}
	}
	return c.ValueDecoder.DecodeValue(dc, aliasReader{vr, s.aliasedNames}, reinterpretAs(v, s.aliasedType))
}

// tryDecodeInlined decodes doc into v, assuming that the driver inlined the field named "inline", and reports
// whether that succeeded. On failure v is unchanged, because the field may simply have been omitted.
func (c structCodec) tryDecodeInlined(dc bson.DecodeContext, doc []byte, v reflect.Value, s structShape) bool {
	trial := reflect.New(v.Type()).Elem()
	trial.Set(v)
	if c.ValueDecoder.DecodeValue(dc, bson.NewDocumentReader(bytes.NewReader(doc)), reinterpretAs(trial, s.typeForDriver(v.Type()))) != nil {
		return false
	}
	v.Set(trial)
	return true
}

// aliasWriter writes one document, translating aliased keys back to their JSON names.
type aliasWriter struct {
	bson.ValueWriter
	aliasedNames []string
}

func (w aliasWriter) WriteDocument() (bson.DocumentWriter, error) {
	doc, err := w.ValueWriter.WriteDocument()
	return aliasDocumentWriter{doc, w.aliasedNames}, err
}

type aliasDocumentWriter struct {
	bson.DocumentWriter
	aliasedNames []string
}

func (w aliasDocumentWriter) WriteDocumentElement(key string) (bson.ValueWriter, error) {
	if name, ok := strings.CutPrefix(key, fieldAliasPrefix); ok && slices.Contains(w.aliasedNames, name) {
		key = name
	}
	return w.DocumentWriter.WriteDocumentElement(key)
}

// aliasReader reads one document, translating JSON names to their aliases.
type aliasReader struct {
	bson.ValueReader
	aliasedNames []string
}

func (r aliasReader) ReadDocument() (bson.DocumentReader, error) {
	doc, err := r.ValueReader.ReadDocument()
	return aliasDocumentReader{doc, r.aliasedNames}, err
}

type aliasDocumentReader struct {
	bson.DocumentReader
	aliasedNames []string
}

func (r aliasDocumentReader) ReadElement() (string, bson.ValueReader, error) {
	key, value, err := r.DocumentReader.ReadElement()
	if slices.Contains(r.aliasedNames, key) {
		key = fieldAliasPrefix + key
	}
	return key, value, err
}

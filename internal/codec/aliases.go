package codec

import (
	"bytes"
	"reflect"
	"slices"
	"strconv"
	"strings"

	"go.mongodb.org/mongo-driver/v2/bson"
)

// optionNames are the options of a bson tag. The driver treats every part of a tag as an option, including
// the name, so json:"inline" would inline the field. No tag avoids that, so such a field is shown to the
// driver under an alias, and its key is translated when writing and reading.
var optionNames = []string{"inline", "omitempty", "minsize", "truncate"}

const aliasPrefix = "json:"

// aliasOptionNames gives an alias to each field whose JSON name is a bson option, and records the result in
// s.
func (s *structShape) aliasOptionNames(fields []reflect.StructField) {
	for i, f := range fields {
		tag := strings.Split(effectiveTag(f), ",")
		_, isBSON := f.Tag.Lookup("bson")
		inner := derefType(f.Type)
		if !isBSON && slices.Contains(optionNames, tag[0]) {
			s.aliases = append(s.aliases, tag[0])
			s.inlined = s.inlined || tag[0] == "inline" && canInline(f.Type, maxDepth)
			tag[0] = aliasPrefix + tag[0]
			fields[i].Tag = reflect.StructTag("bson:" + strconv.Quote(strings.Join(tag, ",")))
		}
		// The driver reads the tags of an inlined struct itself, without calling this package.
		if inner.Kind() != reflect.Struct || !slices.Contains(tag, "inline") {
			continue
		}
		if part := shapeOf(inner); part.aliased != nil {
			s.aliases, s.inlined = append(s.aliases, part.aliases...), s.inlined || part.inlined
			if fields[i].Type = part.aliased; inner != f.Type {
				fields[i].Type = reflect.PointerTo(part.aliased)
			}
		}
	}
	if len(s.aliases) > 0 {
		s.aliased = reflect.StructOf(fields)
	}
}

func derefType(t reflect.Type) reflect.Type {
	if t.Kind() == reflect.Pointer {
		return t.Elem()
	}
	return t
}

// canInline reports whether the driver can inline type t. The driver overflows the stack on a type that
// inlines itself.
func canInline(t reflect.Type, levels int) bool {
	st := derefType(t)
	if st.Kind() != reflect.Struct || levels == 0 {
		return t.Kind() == reflect.Map
	}
	for i := range st.NumField() {
		if f := st.Field(i); slices.Contains(strings.Split(effectiveTag(f), ","), "inline") && !canInline(f.Type, levels-1) {
			return false
		}
	}
	return true
}

// decodeAliased decodes a struct with aliased fields. It also accepts documents in which the plain driver
// inlined the field named "inline".
func (c structCodec) decodeAliased(dc bson.DecodeContext, vr bson.ValueReader, v reflect.Value, s structShape) error {
	if s.inlined && (vr.Type() == 0 || vr.Type() == bson.TypeEmbeddedDocument) {
		raw, err := readValue(dc, vr)
		if err != nil {
			return err
		}
		vr = bson.NewDocumentReader(bytes.NewReader(raw.Value))
		if _, err := bson.Raw(raw.Value).LookupErr("inline"); err != nil && c.tryDecodeInlined(dc, raw.Value, v, s) {
			return nil
		}
	}
	return c.ValueDecoder.DecodeValue(dc, aliasReader{vr, s.aliases}, reinterpretAs(v, s.aliased))
}

// tryDecodeInlined decodes doc as the plain driver wrote it. On failure it leaves v unchanged, because the
// "inline" field may simply have been omitted.
func (c structCodec) tryDecodeInlined(dc bson.DecodeContext, doc []byte, v reflect.Value, s structShape) bool {
	trial := reflect.New(v.Type()).Elem()
	trial.Set(v)
	if c.ValueDecoder.DecodeValue(dc, bson.NewDocumentReader(bytes.NewReader(doc)), reinterpretAs(trial, s.driverType(v.Type()))) != nil {
		return false
	}
	v.Set(trial)
	return true
}

// aliasWriter writes one document, translating aliased keys back to their JSON names.
type aliasWriter struct {
	bson.ValueWriter
	names []string
}

func (w aliasWriter) WriteDocument() (bson.DocumentWriter, error) {
	doc, err := w.ValueWriter.WriteDocument()
	return aliasDocumentWriter{doc, w.names}, err
}

type aliasDocumentWriter struct {
	bson.DocumentWriter
	names []string
}

func (w aliasDocumentWriter) WriteDocumentElement(key string) (bson.ValueWriter, error) {
	if name, ok := strings.CutPrefix(key, aliasPrefix); ok && slices.Contains(w.names, name) {
		key = name
	}
	return w.DocumentWriter.WriteDocumentElement(key)
}

// aliasReader reads one document, translating JSON names to their aliases.
type aliasReader struct {
	bson.ValueReader
	names []string
}

func (r aliasReader) ReadDocument() (bson.DocumentReader, error) {
	doc, err := r.ValueReader.ReadDocument()
	return aliasDocumentReader{doc, r.names}, err
}

type aliasDocumentReader struct {
	bson.DocumentReader
	names []string
}

func (r aliasDocumentReader) ReadElement() (string, bson.ValueReader, error) {
	key, value, err := r.DocumentReader.ReadElement()
	if slices.Contains(r.names, key) {
		key = aliasPrefix + key
	}
	return key, value, err
}

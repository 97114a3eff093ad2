package codec

import (
	"bytes"
	"encoding"
	"encoding/json"
	jsonv2 "encoding/json/v2"
	"reflect"
	"strconv"
	"strings"
	"sync"
)

// structEncodingInfo records which fields of a struct type the driver encodes and which it skips.
type structEncodingInfo struct {
	hasEncodedFields                bool         // the driver encodes at least one field
	skippedFieldIndexes             []int        // indexes of data fields that the driver skips
	ownDataIndexes                  []int        // indexes of the skipped fields that are data, and no library's cache
	embeddedPointerIndexes          []int        // indexes of the skipped fields that are embedded struct pointers
	typeCopyExposingEmbeddedStructs reflect.Type // a copy of the type in which unexported embedded structs are exported; nil if it has none
	hasLockFields                   bool

	typeCopyAvoidingReservedNames reflect.Type // a copy of the type that renames fields tagged json:"inline" or similar; nil if it has none
	keysToEscape                  []string     // the original JSON names of the fields that typeCopyAvoidingReservedNames renames
	hasFieldNamedInline           bool         // a field is tagged json:"inline", which the driver mistakes for the option to flatten it
}

var structEncodingInfoCache sync.Map // keyed by reflect.Type

func structEncodingInfoOf(t reflect.Type) structEncodingInfo {
	s, ok := structEncodingInfoCache.Load(t)
	if !ok {
		s, _ = structEncodingInfoCache.LoadOrStore(t, computeStructEncodingInfo(t))
	}
	return s.(structEncodingInfo)
}

func (s structEncodingInfo) driverEncodesAllFields() bool {
	return len(s.skippedFieldIndexes) == 0 && s.typeCopyExposingEmbeddedStructs == nil && s.typeCopyAvoidingReservedNames == nil
}

func computeStructEncodingInfo(t reflect.Type) (s structEncodingInfo) {
	flat := make([]reflect.StructField, t.NumField())
	differs := false
	for i := range flat {
		f := t.Field(i)
		flat[i] = reflect.StructField{Name: f.Name, Type: f.Type, Tag: f.Tag}
		if f.IsExported() {
			s.hasEncodedFields = s.hasEncodedFields || !isOmittedByTag(f)
			continue
		}
		flat[i].Name = "Unexported_" + strconv.Itoa(i)
		flat[i].Tag = `bson:"-"`
		switch {
		case isSyncType(t) || isSyncType(f.Type):
			s.hasLockFields = true
		case f.Name == "_" || isFuncOrChan(f.Type):
		case f.Anonymous && f.Type.Kind() == reflect.Struct && structEncodingInfoOf(f.Type).hasEncodedFields && !isOmittedByTag(f):
			flat[i].Tag = f.Tag
			if name, _, _ := strings.Cut(bsonOrJSONTag(f), ","); name == "" {
				flat[i].Type = withoutFuncAndChanFields(structEncodingInfoOf(f.Type).typeForDriver(f.Type))
				flat[i].Tag = `bson:",inline"`
			}
			s.hasEncodedFields = true
			differs = true
		default:
			s.skippedFieldIndexes = append(s.skippedFieldIndexes, i)
			if isOwnPackage(f.PkgPath) && isDataField(t, f) && !isOmittedByTag(f) && firstMethodOf(t, marshalers) == nil {
				s.ownDataIndexes = append(s.ownDataIndexes, i)
			}
			if f.Anonymous && f.Type.Kind() == reflect.Pointer && f.Type.Elem().Kind() == reflect.Struct && !isOmittedByTag(f) {
				s.embeddedPointerIndexes = append(s.embeddedPointerIndexes, i)
			}
		}
	}
	if differs {
		s.typeCopyExposingEmbeddedStructs = reflect.StructOf(flat)
	}
	s.buildTypeAvoidingReservedNames(flat)
	return s
}

func isFuncOrChan(t reflect.Type) bool { return t.Kind() == reflect.Func || t.Kind() == reflect.Chan }

// withoutFuncAndChanFields returns a copy of the struct type t that omits func and channel fields from BSON,
// because the driver cannot encode them.
func withoutFuncAndChanFields(t reflect.Type) reflect.Type {
	fields := make([]reflect.StructField, t.NumField())
	for i := range fields {
		f := t.Field(i)
		fields[i] = reflect.StructField{Name: f.Name, Type: f.Type, Tag: f.Tag}
		if !f.IsExported() || isFuncOrChan(f.Type) && reflect.PointerTo(f.Type).NumMethod() == 0 {
			fields[i].Name = "Omitted_" + strconv.Itoa(i)
			fields[i].Tag = `bson:"-"`
		}
	}
	return reflect.StructOf(fields)
}

// typeForDriver returns the type to give the BSON driver in place of t. The driver skips unexported embedded
// structs, so the returned type declares them as exported.
func (s structEncodingInfo) typeForDriver(t reflect.Type) reflect.Type {
	if s.typeCopyExposingEmbeddedStructs != nil {
		return s.typeCopyExposingEmbeddedStructs
	}
	return t
}

// reinterpretAs casts v to type t without copying. The two types may differ only in field names and tags.
func reinterpretAs(v reflect.Value, t reflect.Type) reflect.Value {
	return reflect.NewAt(t, v.Addr().UnsafePointer()).Elem()
}

// bsonOrJSONTag returns the tag that the driver uses: bson if present, otherwise json.
func bsonOrJSONTag(f reflect.StructField) string {
	if tag, ok := f.Tag.Lookup("bson"); ok {
		return tag
	}
	return f.Tag.Get("json")
}

func isOmittedByTag(f reflect.StructField) bool { return bsonOrJSONTag(f) == "-" }

// isSyncType reports whether t is a synchronization primitive, which is not expected to be stored.
func isSyncType(t reflect.Type) bool {
	for t.Kind() == reflect.Pointer {
		t = t.Elem()
	}
	return t.PkgPath() == "sync" && t != reflect.TypeFor[sync.Map]()
}

func anyFieldNonZero(v reflect.Value, fields []int) bool {
	for _, i := range fields {
		if !v.Field(i).IsZero() {
			return true
		}
	}
	return false
}

// skippedFieldsHoldData reports whether the BSON driver would lose data by skipping v's unexported fields.
func (s structEncodingInfo) skippedFieldsHoldData(v reflect.Value) bool {
	for _, i := range s.embeddedPointerIndexes {
		if p := v.Field(i); !p.IsNil() && structEncodingInfoOf(p.Type().Elem()).hasEncodedFields {
			return true
		}
	}
	// The check below copies the struct, which is unsafe if the struct contains a lock.
	if s.hasLockFields || !anyFieldNonZero(v, s.skippedFieldIndexes) {
		return false
	}
	// The fields hold data, and not just a cache, if clearing them changes the output of v's own marshaler.
	v = ensureAddressable(v)
	shown := reflect.New(v.Type()).Elem()
	shown.Set(v)
	for _, i := range s.skippedFieldIndexes {
		f := shown.Field(i)
		reflect.NewAt(f.Type(), f.Addr().UnsafePointer()).Elem().SetZero()
	}
	all, ok := tryMarshalJSON(v)
	rest, same := tryMarshalJSON(shown)
	return ok && same && !bytes.Equal(all, rest)
}

// ensureAddressable returns v, or an addressable copy, so that methods with pointer receivers can be called.
func ensureAddressable(v reflect.Value) reflect.Value {
	if v.CanAddr() {
		return v
	}
	c := reflect.New(v.Type()).Elem()
	c.Set(v)
	return c
}

// tryMarshalJSON returns the JSON of v if v has a JSON or text marshaler that succeeds.
func tryMarshalJSON(v reflect.Value) (text []byte, ok bool) {
	defer func() { _ = recover() }() // the marshaler may panic when v's unexported fields are zeroed
	switch m := v.Addr().Interface().(type) {
	case json.Marshaler, jsonv2.MarshalerTo, encoding.TextMarshaler:
		text, err := json.Marshal(m)
		return text, err == nil
	}
	return nil, false
}

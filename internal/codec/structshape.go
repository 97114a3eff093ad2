package codec

import (
	"bytes"
	"encoding"
	"encoding/json"
	"reflect"
	"strconv"
	"strings"
	"sync"
)

// structShape records which fields of a struct type the driver encodes and which it skips.
type structShape struct {
	hasVisibleFields bool         // the driver encodes at least one field
	hiddenFields     []int        // indexes of data fields that the driver skips
	embeddedPointers []int        // indexes of the hidden fields that are embedded struct pointers
	flat             reflect.Type // the type with its unexported embedded structs exposed to the driver; nil if it has none
	hasLocks         bool

	aliased reflect.Type // like flat, with aliases for JSON names that are bson options; nil if there are none
	aliases []string     // the JSON names that have an alias
	inlined bool         // a field with the JSON name "inline" has a type that the driver can inline
}

var shapeCache sync.Map // reflect.Type -> structShape

func shapeOf(t reflect.Type) structShape {
	s, ok := shapeCache.Load(t)
	if !ok {
		s, _ = shapeCache.LoadOrStore(t, computeShape(t))
	}
	return s.(structShape)
}

// isFullyVisible reports whether the driver encodes the whole struct correctly without help.
func (s structShape) isFullyVisible() bool {
	return len(s.hiddenFields) == 0 && s.flat == nil && s.aliased == nil
}

func computeShape(t reflect.Type) (s structShape) {
	flat, differs := make([]reflect.StructField, t.NumField()), false
	for i := range flat {
		f := t.Field(i)
		flat[i] = reflect.StructField{Name: f.Name, Type: f.Type, Tag: f.Tag}
		if f.IsExported() {
			s.hasVisibleFields = s.hasVisibleFields || !isOmittedByTag(f)
			continue
		}
		flat[i].Name, flat[i].Tag = "Unexported_"+strconv.Itoa(i), `bson:"-"`
		switch {
		case isSyncType(t) || isSyncType(f.Type):
			s.hasLocks = true
		case f.Name == "_" || isFuncOrChan(f.Type):
		case f.Anonymous && f.Type.Kind() == reflect.Struct && shapeOf(f.Type).hasVisibleFields && !isOmittedByTag(f):
			flat[i].Tag = f.Tag
			if name, _, _ := strings.Cut(effectiveTag(f), ","); name == "" {
				flat[i].Type, flat[i].Tag = withDataFieldsOnly(shapeOf(f.Type).driverType(f.Type)), `bson:",inline"`
			}
			s.hasVisibleFields, differs = true, true
		default:
			s.hiddenFields = append(s.hiddenFields, i)
			if f.Anonymous && f.Type.Kind() == reflect.Pointer && f.Type.Elem().Kind() == reflect.Struct && !isOmittedByTag(f) {
				s.embeddedPointers = append(s.embeddedPointers, i)
			}
		}
	}
	if differs {
		s.flat = reflect.StructOf(flat)
	}
	s.aliasOptionNames(flat)
	return s
}

func isFuncOrChan(t reflect.Type) bool { return t.Kind() == reflect.Func || t.Kind() == reflect.Chan }

// withDataFieldsOnly returns an embedded struct type with its funcs and channels omitted, because the driver
// rejects them.
func withDataFieldsOnly(t reflect.Type) reflect.Type {
	fields := make([]reflect.StructField, t.NumField())
	for i := range fields {
		f := t.Field(i)
		fields[i] = reflect.StructField{Name: f.Name, Type: f.Type, Tag: f.Tag}
		if !f.IsExported() || isFuncOrChan(f.Type) && reflect.PointerTo(f.Type).NumMethod() == 0 {
			fields[i].Name, fields[i].Tag = "Omitted_"+strconv.Itoa(i), `bson:"-"`
		}
	}
	return reflect.StructOf(fields)
}

// driverType returns the type to present to the driver in place of t.
func (s structShape) driverType(t reflect.Type) reflect.Type {
	if s.flat != nil {
		return s.flat
	}
	return t
}

// reinterpretAs returns the memory of v as type t, which must have the same fields, apart from names and
// tags.
func reinterpretAs(v reflect.Value, t reflect.Type) reflect.Value {
	return reflect.NewAt(t, v.Addr().UnsafePointer()).Elem()
}

// effectiveTag returns the tag that the driver uses: bson if present, otherwise json.
func effectiveTag(f reflect.StructField) string {
	if tag, ok := f.Tag.Lookup("bson"); ok {
		return tag
	}
	return f.Tag.Get("json")
}

func isOmittedByTag(f reflect.StructField) bool { return effectiveTag(f) == "-" }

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

// losesData reports whether encoding only the visible fields of v would lose data: either an embedded pointer
// is set, or v's own marshaler depends on hidden fields. A hidden cache does not change the marshaler's
// output. A struct with a lock is not copied or marshaled for this test, because the lock may be held.
func (s structShape) losesData(v reflect.Value) bool {
	for _, i := range s.embeddedPointers {
		if p := v.Field(i); !p.IsNil() && shapeOf(p.Type().Elem()).hasVisibleFields {
			return true
		}
	}
	if s.hasLocks || !anyFieldNonZero(v, s.hiddenFields) {
		return false
	}
	v = addressable(v)
	shown := reflect.New(v.Type()).Elem()
	shown.Set(v)
	for _, i := range s.hiddenFields {
		f := shown.Field(i)
		reflect.NewAt(f.Type(), f.Addr().UnsafePointer()).Elem().SetZero()
	}
	all, ok := tryMarshalJSON(v)
	rest, same := tryMarshalJSON(shown)
	return ok && same && !bytes.Equal(all, rest)
}

// addressable returns v, or an addressable copy, so that methods with pointer receivers can be called.
func addressable(v reflect.Value) reflect.Value {
	if v.CanAddr() {
		return v
	}
	c := reflect.New(v.Type()).Elem()
	c.Set(v)
	return c
}

// tryMarshalJSON returns the JSON of v if v has a JSON or text marshaler that succeeds.
func tryMarshalJSON(v reflect.Value) (text []byte, ok bool) {
	defer func() { _ = recover() }() // the marshaler may panic when v's hidden fields are zeroed
	switch m := v.Addr().Interface().(type) {
	case json.Marshaler, encoding.TextMarshaler:
		text, err := json.Marshal(m)
		return text, err == nil
	}
	return nil, false
}

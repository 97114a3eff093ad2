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

// shape is what the driver sees of a struct type, and what not.
type shape struct {
	shows   bool         // the driver sees at least one field
	hidden  []int        // fields with contents that it does not see
	pointer []int        // those of them that are embedded pointers to structs
	flat    reflect.Type // the type as the driver sees all that JSON sees; nil: as it is
	locks   bool

	aliased reflect.Type // flat with aliases for JSON names that are bson options; nil: it has none
	aliases []string     // those names
	inlined bool         // one of them is "inline", on a field that the driver can inline
}

var shapes sync.Map // reflect.Type: shape

func shapeOf(t reflect.Type) shape {
	s, ok := shapes.Load(t)
	if !ok {
		s, _ = shapes.LoadOrStore(t, describe(t))
	}
	return s.(shape)
}

// whole is whether the driver sees all there is.
func (s shape) whole() bool { return len(s.hidden) == 0 && s.flat == nil && s.aliased == nil }

func describe(t reflect.Type) (s shape) {
	flat, differs := make([]reflect.StructField, t.NumField()), false
	for i := range flat {
		f := t.Field(i)
		flat[i] = reflect.StructField{Name: f.Name, Type: f.Type, Tag: f.Tag}
		if f.IsExported() {
			s.shows = s.shows || !leftOut(f)
			continue
		}
		flat[i].Name, flat[i].Tag = "Unexported_"+strconv.Itoa(i), `bson:"-"`
		switch {
		case isSyncType(t) || isSyncType(f.Type):
			s.locks = true
		case f.Name == "_" || holdsNoData(f.Type):
		case f.Anonymous && f.Type.Kind() == reflect.Struct && shapeOf(f.Type).shows && !leftOut(f):
			flat[i].Tag = f.Tag
			if name, _, _ := strings.Cut(tagOf(f), ","); name == "" {
				flat[i].Type, flat[i].Tag = dataOnly(shapeOf(f.Type).seen(f.Type)), `bson:",inline"`
			}
			s.shows, differs = true, true
		default:
			s.hidden = append(s.hidden, i)
			if f.Anonymous && f.Type.Kind() == reflect.Pointer && f.Type.Elem().Kind() == reflect.Struct && !leftOut(f) {
				s.pointer = append(s.pointer, i)
			}
		}
	}
	if differs {
		s.flat = reflect.StructOf(flat)
	}
	s.aliasOptionNames(flat)
	return s
}

func holdsNoData(t reflect.Type) bool { return t.Kind() == reflect.Func || t.Kind() == reflect.Chan }

// dataOnly returns an embedded struct without its funcs and channels, which the driver would refuse.
func dataOnly(t reflect.Type) reflect.Type {
	fields := make([]reflect.StructField, t.NumField())
	for i := range fields {
		f := t.Field(i)
		fields[i] = reflect.StructField{Name: f.Name, Type: f.Type, Tag: f.Tag}
		if !f.IsExported() || holdsNoData(f.Type) && reflect.PointerTo(f.Type).NumMethod() == 0 {
			fields[i].Name, fields[i].Tag = "Omitted_"+strconv.Itoa(i), `bson:"-"`
		}
	}
	return reflect.StructOf(fields)
}

// seen is t as the driver is to see it.
func (s shape) seen(t reflect.Type) reflect.Type {
	if s.flat != nil {
		return s.flat
	}
	return t
}

// view returns the memory of v as type t, which has the same fields under other names and tags.
func view(v reflect.Value, t reflect.Type) reflect.Value {
	return reflect.NewAt(t, v.Addr().UnsafePointer()).Elem()
}

// tagOf is the tag that the driver goes by.
func tagOf(f reflect.StructField) string {
	if tag, ok := f.Tag.Lookup("bson"); ok {
		return tag
	}
	return f.Tag.Get("json")
}

func leftOut(f reflect.StructField) bool { return tagOf(f) == "-" }

// isSyncType is whether t is a lock or the like, which nobody expects to be stored.
func isSyncType(t reflect.Type) bool {
	for t.Kind() == reflect.Pointer {
		t = t.Elem()
	}
	return t.PkgPath() == "sync" && t != reflect.TypeFor[sync.Map]()
}

func anySet(v reflect.Value, fields []int) bool {
	for _, i := range fields {
		if !v.Field(i).IsZero() {
			return true
		}
	}
	return false
}

// losesPart is whether a struct that shows fields has more to store: behind an embedded
// pointer, or in the form that it makes of itself. Where the hidden fields are a cache or
// the like, that form is the same without them. What has a lock is no value, and may be locked.
func (s shape) losesPart(v reflect.Value) bool {
	for _, i := range s.pointer {
		if p := v.Field(i); !p.IsNil() && shapeOf(p.Type().Elem()).shows {
			return true
		}
	}
	if s.locks || !anySet(v, s.hidden) {
		return false
	}
	v = addressable(v)
	shown := reflect.New(v.Type()).Elem()
	shown.Set(v)
	for _, i := range s.hidden {
		f := shown.Field(i)
		reflect.NewAt(f.Type(), f.Addr().UnsafePointer()).Elem().SetZero()
	}
	all, ok := formText(v)
	rest, same := formText(shown)
	return ok && same && !bytes.Equal(all, rest)
}

// addressable gives v, or a copy of it: methods may belong to its pointer.
func addressable(v reflect.Value) reflect.Value {
	if v.CanAddr() {
		return v
	}
	c := reflect.New(v.Type()).Elem()
	c.Set(v)
	return c
}

// formText is the JSON of a v that makes its own.
func formText(v reflect.Value) (text []byte, ok bool) {
	defer func() { _ = recover() }() // without its hidden fields v may be in no state for it
	switch m := v.Addr().Interface().(type) {
	case json.Marshaler, encoding.TextMarshaler:
		text, err := json.Marshal(m)
		return text, err == nil
	}
	return nil, false
}

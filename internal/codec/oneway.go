package codec

import (
	"encoding"
	"encoding/json"
	"reflect"
	"strings"
	"sync"
)

// WritesOneWay reports whether encoding/json may have written something of v that it cannot
// read into a new value of v's type, such as what stands in a field of an interface type. It
// is a quick look, and may be wrong where one field hides another: decode to be sure. Values
// of most types are not looked at, because their type alone tells.
func WritesOneWay(v reflect.Value) bool { return oneWay(v, 0) }

// maxOneWayDepth is how far a value is followed: what JSON leaves out may be circular.
const maxOneWayDepth = 1000

func oneWay(v reflect.Value, depth int) bool {
	t := v.Type()
	if !mayBeOneWay(t) {
		return false
	}
	if depth > maxOneWayDepth {
		return true
	}
	if formOf(t) == written {
		return !readsBack(v)
	}
	switch t.Kind() {
	case reflect.Interface:
		return !v.IsNil()
	case reflect.Pointer:
		return !v.IsNil() && oneWay(v.Elem(), depth+1)
	case reflect.Slice, reflect.Array:
		for i := range v.Len() {
			if oneWay(v.Index(i), depth+1) {
				return true
			}
		}
	case reflect.Map:
		if !v.IsNil() && !readsKey(t.Key()) {
			return true
		}
		for entries := v.MapRange(); entries.Next(); {
			if oneWay(entries.Value(), depth+1) {
				return true
			}
		}
	case reflect.Struct:
		for i := range v.NumField() {
			if f := t.Field(i); isWritten(f) && (isOneWayField(f) && !v.Field(i).IsZero() || oneWay(v.Field(i), depth+1)) {
				return true
			}
		}
	}
	return false
}

var oneWayTypes sync.Map // reflect.Type -> bool

// mayBeOneWay reports whether some value of t is written one way. It is found out once for
// each type.
func mayBeOneWay(t reflect.Type) bool {
	if may, known := oneWayTypes.Load(t); known {
		return may.(bool)
	}
	may := leadsOneWay(t, map[reflect.Type]bool{})
	oneWayTypes.Store(t, may)
	return may
}

func leadsOneWay(t reflect.Type, seen map[reflect.Type]bool) bool {
	if seen[t] {
		return false
	}
	seen[t] = true
	if form := formOf(t); form != plain {
		return form == written
	}
	switch t.Kind() {
	case reflect.Interface:
		return t.NumMethod() > 0
	case reflect.Pointer, reflect.Slice, reflect.Array:
		return leadsOneWay(t.Elem(), seen)
	case reflect.Map:
		return !readsKey(t.Key()) || leadsOneWay(t.Elem(), seen)
	case reflect.Struct:
		for i := range t.NumField() {
			if f := t.Field(i); isWritten(f) && (isOneWayField(f) || leadsOneWay(f.Type, seen)) {
				return true
			}
		}
	}
	return false
}

// form is who makes the JSON of a type.
type form int

const (
	plain   form = iota // encoding/json, both ways
	own                 // the type itself, both ways
	written             // the type itself, but one way only
)

var (
	marshaler       = reflect.TypeFor[json.Marshaler]()
	unmarshaler     = reflect.TypeFor[json.Unmarshaler]()
	textMarshaler   = reflect.TypeFor[encoding.TextMarshaler]()
	textUnmarshaler = reflect.TypeFor[encoding.TextUnmarshaler]()
)

func formOf(t reflect.Type) form {
	p := reflect.PointerTo(t)
	writesText, readsText := p.Implements(textMarshaler), p.Implements(textUnmarshaler)
	switch {
	case p.Implements(unmarshaler):
		return own
	case p.Implements(marshaler):
		return written
	case t.Implements(textMarshaler) && readsText: // a method of *t is not found in a map
		return own
	case writesText || readsText:
		return written
	}
	return plain
}

// readsBack tries a value of a type that is written its own way.
func readsBack(v reflect.Value) bool {
	t := v.Type()
	if v.CanAddr() {
		v = v.Addr() // for its methods, as encoding/json does
	}
	if !v.CanInterface() {
		return false
	}
	text, err := json.Marshal(v.Interface())
	if err != nil {
		return false
	}
	if reflect.PointerTo(t).Implements(textUnmarshaler) {
		return text[0] == '"' || text[0] == 'n'
	}
	return json.Unmarshal(text, reflect.New(t).Interface()) == nil
}

// readsKey reports whether the keys of a map can be read, which is decided by their type.
func readsKey(t reflect.Type) bool {
	switch {
	case t.Kind() == reflect.String || reflect.PointerTo(t).Implements(textUnmarshaler):
		return true
	case t.Implements(textMarshaler):
		return false
	}
	return t.Kind() >= reflect.Int && t.Kind() <= reflect.Uintptr
}

// isWritten reports whether encoding/json looks at a field.
func isWritten(f reflect.StructField) bool {
	return f.Tag.Get("json") != "-" && (f.IsExported() || f.Anonymous && pointed(f.Type).Kind() == reflect.Struct)
}

// isOneWayField reports whether it is the field, and not its type, that cannot be read: a
// pointer to an embedded struct that is unexported cannot be set, and the option "string" is
// not for types that are written their own way.
func isOneWayField(f reflect.StructField) bool {
	if f.Anonymous && !f.IsExported() && f.Type.Kind() == reflect.Pointer {
		return true
	}
	_, options, _ := strings.Cut(f.Tag.Get("json"), ",")
	t := pointed(f.Type)
	isPlain := t.Kind() >= reflect.Bool && t.Kind() <= reflect.Float64 || t.Kind() == reflect.String
	return strings.Contains(options, "string") && isPlain && formOf(t) != plain
}

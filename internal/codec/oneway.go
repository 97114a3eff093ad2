package codec

import (
	"encoding"
	"encoding/json"
	"reflect"
	"strings"
	"sync"
)

// MayFailToDecode reports whether the JSON of v may fail to decode into a new value of v's type, for example
// because a field of a non-empty interface type is set. It can report a false positive if one field hides
// another, so decode to confirm. For most types the answer is known without inspecting the value.
func WritesOneWay(v reflect.Value) bool { return oneWay(v, 0) }

// maxWalkDepth limits recursion, because fields that JSON omits may form cycles.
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

// typeMayFailToDecode reports whether the JSON of any value of type t could fail to decode. The result is
// cached per type.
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

// marshalKind classifies a type by its custom JSON or text marshaling methods.
type form int

const (
	plain   form = iota // no custom marshaling
	own                 // the type can unmarshal its own output
	written             // marshaling and unmarshaling may not match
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
	case t.Implements(textMarshaler) && readsText: // methods of *t are not called on map values
		return own
	case writesText || readsText:
		return written
	}
	return plain
}

// canUnmarshalOwnJSON marshals a value with asymmetric marshaling and reports whether the output can be
// decoded.
func readsBack(v reflect.Value) bool {
	t := v.Type()
	if v.CanAddr() {
		v = v.Addr() // include pointer methods, as encoding/json does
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

// isDecodableMapKey reports whether encoding/json can decode map keys of type t.
func readsKey(t reflect.Type) bool {
	switch {
	case t.Kind() == reflect.String || reflect.PointerTo(t).Implements(textUnmarshaler):
		return true
	case t.Implements(textMarshaler):
		return false
	}
	return t.Kind() >= reflect.Int && t.Kind() <= reflect.Uintptr
}

// isJSONField reports whether encoding/json considers the field.
func isWritten(f reflect.StructField) bool {
	return f.Tag.Get("json") != "-" && (f.IsExported() || f.Anonymous && pointed(f.Type).Kind() == reflect.Struct)
}

// isUndecodableField reports whether a field's declaration, not its type, prevents decoding. An embedded
// pointer to an unexported struct cannot be set, and the "string" option does not work with custom
// marshaling.
func isOneWayField(f reflect.StructField) bool {
	if f.Anonymous && !f.IsExported() && f.Type.Kind() == reflect.Pointer {
		return true
	}
	_, options, _ := strings.Cut(f.Tag.Get("json"), ",")
	t := pointed(f.Type)
	isPlain := t.Kind() >= reflect.Bool && t.Kind() <= reflect.Float64 || t.Kind() == reflect.String
	return strings.Contains(options, "string") && isPlain && formOf(t) != plain
}

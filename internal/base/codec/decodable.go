package codec

import (
	"encoding"
	"encoding/json"
	"reflect"
	"strings"
	"sync"
)

// MayFailToDecode reports whether the JSON of v may fail to decode into a new value of the same type. For
// example, encoding/json can encode a field of type io.Reader, but cannot decode it.
//
// The result can be a false alarm, so the caller should decode to confirm it. The check is cheap, because for
// most values the type alone decides.
func MayFailToDecode(v reflect.Value) bool { return valueMayFailToDecode(v, 0) }

// maxValueWalkDepth keeps valueMayFailToDecode from recursing forever on a value that points to itself. Such
// a value can still be valid, for example if its MarshalJSON method skips the pointer.
const maxValueWalkDepth = 1000

func valueMayFailToDecode(v reflect.Value, depth int) bool {
	t := v.Type()
	if !typeMayFailToDecode(t) {
		return false
	}
	if depth > maxValueWalkDepth {
		return true
	}
	if marshalingSupportOf(t) == asymmetricMarshaling {
		return !canUnmarshalOwnJSON(v)
	}
	switch t.Kind() {
	case reflect.Interface:
		return !v.IsNil()
	case reflect.Pointer:
		return !v.IsNil() && valueMayFailToDecode(v.Elem(), depth+1)
	case reflect.Slice, reflect.Array:
		for i := range v.Len() {
			if valueMayFailToDecode(v.Index(i), depth+1) {
				return true
			}
		}
	case reflect.Map:
		if !v.IsNil() && !isDecodableMapKey(t.Key()) {
			return true
		}
		for entries := v.MapRange(); entries.Next(); {
			if valueMayFailToDecode(entries.Value(), depth+1) {
				return true
			}
		}
	case reflect.Struct:
		for i := range v.NumField() {
			if f := t.Field(i); isJSONField(f) && (isUndecodableField(f) && !v.Field(i).IsZero() || valueMayFailToDecode(v.Field(i), depth+1)) {
				return true
			}
		}
	}
	return false
}

var mayFailToDecodeCache sync.Map // reflect.Type -> bool

// typeMayFailToDecode reports whether some value of type t could have JSON that fails to decode.
func typeMayFailToDecode(t reflect.Type) bool {
	if may, known := mayFailToDecodeCache.Load(t); known {
		return may.(bool)
	}
	may := containsUndecodableType(t, map[reflect.Type]bool{})
	mayFailToDecodeCache.Store(t, may)
	return may
}

func containsUndecodableType(t reflect.Type, seen map[reflect.Type]bool) bool {
	if seen[t] {
		return false
	}
	seen[t] = true
	if kind := marshalingSupportOf(t); kind != defaultMarshaling {
		return kind == asymmetricMarshaling
	}
	switch t.Kind() {
	case reflect.Interface:
		return t.NumMethod() > 0
	case reflect.Pointer, reflect.Slice, reflect.Array:
		return containsUndecodableType(t.Elem(), seen)
	case reflect.Map:
		return !isDecodableMapKey(t.Key()) || containsUndecodableType(t.Elem(), seen)
	case reflect.Struct:
		for i := range t.NumField() {
			if f := t.Field(i); isJSONField(f) && (isUndecodableField(f) || containsUndecodableType(f.Type, seen)) {
				return true
			}
		}
	}
	return false
}

// marshalingSupport classifies a type by its custom JSON or text marshaling methods.
type marshalingSupport int

const (
	defaultMarshaling    marshalingSupport = iota // no custom marshaling
	symmetricMarshaling                           // the type can unmarshal its own output
	asymmetricMarshaling                          // the type may be unable to unmarshal its own output
)

var (
	jsonMarshalerType   = reflect.TypeFor[json.Marshaler]()
	jsonUnmarshalerType = reflect.TypeFor[json.Unmarshaler]()
	textMarshalerType   = reflect.TypeFor[encoding.TextMarshaler]()
	textUnmarshalerType = reflect.TypeFor[encoding.TextUnmarshaler]()
)

func marshalingSupportOf(t reflect.Type) marshalingSupport {
	p := reflect.PointerTo(t)
	writesText := p.Implements(textMarshalerType)
	readsText := p.Implements(textUnmarshalerType)
	switch {
	case HasJSONUnmarshaler(p):
		return symmetricMarshaling
	case HasJSONMarshaler(p):
		return asymmetricMarshaling
	case t.Implements(textMarshalerType) && readsText: // MarshalText must have a value receiver, or encoding/json ignores it for map values
		return symmetricMarshaling
	case writesText || readsText:
		return asymmetricMarshaling
	}
	return defaultMarshaling
}

// canUnmarshalOwnJSON marshals v to JSON and reports whether the output can be decoded into v's type.
func canUnmarshalOwnJSON(v reflect.Value) bool {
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
	if reflect.PointerTo(t).Implements(textUnmarshalerType) {
		return text[0] == '"' || text[0] == 'n'
	}
	return json.Unmarshal(text, reflect.New(t).Interface()) == nil
}

func isDecodableMapKey(t reflect.Type) bool {
	switch {
	case t.Kind() == reflect.String || reflect.PointerTo(t).Implements(textUnmarshalerType):
		return true
	case t.Implements(textMarshalerType):
		return false
	}
	return t.Kind() >= reflect.Int && t.Kind() <= reflect.Uintptr
}

// isJSONField reports whether encoding/json encodes the field, or the fields that it embeds.
func isJSONField(f reflect.StructField) bool {
	return f.Tag.Get("json") != "-" && (f.IsExported() || f.Anonymous && derefType(f.Type).Kind() == reflect.Struct)
}

// isUndecodableField reports whether encoding/json cannot decode a field because of how the field is
// declared. There are two cases:
//
//   - The field is an embedded pointer to an unexported struct, which the decoder cannot set.
//   - The field has the "string" tag option and a type with custom marshaling. Go 1.27 can decode some of these.
func isUndecodableField(f reflect.StructField) bool {
	if f.Anonymous && !f.IsExported() && f.Type.Kind() == reflect.Pointer {
		return true
	}
	_, options, _ := strings.Cut(f.Tag.Get("json"), ",")
	t := derefType(f.Type)
	isPlain := t.Kind() >= reflect.Bool && t.Kind() <= reflect.Float64 || t.Kind() == reflect.String
	return strings.Contains(options, "string") && isPlain && marshalingSupportOf(t) != defaultMarshaling
}

package codec

import (
	"bytes"
	"encoding"
	"encoding/json"
	"reflect"
	"strconv"
	"unicode/utf8"
)

const (
	invalidUTF8Reason             = "contains text that is not UTF-8"
	maxJSONDepth                  = 10_000 // nesting limit of the encoding/json decoder
	minBytesToReachJSONDepthLimit = 2 * maxJSONDepth
)

// jsonEscapesInvalidUTF8 is true if encoding/json writes an invalid UTF-8 byte as the escape \ufffd. The escape
// then reveals lost data, because a real U+FFFD character is written unescaped. It is true only with
// GOEXPERIMENT=nojsonv2.
var jsonEscapesInvalidUTF8 = func() bool {
	text, err := json.Marshal("\xff")
	return err == nil && text[1] == '\\'
}()

// LoneSurrogateReason is returned by JSONTextProblem for an unpaired UTF-16 surrogate, such as \ud800. This
// problem is milder than the others: no data is lost and Go can decode the JSON. Decoders in some other
// languages reject it.
const LoneSurrogateReason = "contains half of a surrogate pair"

// JSONTextProblem returns why text, the JSON encoding of v, has lost data or cannot be decoded, or "" if text
// is fine. The reason is worded to follow a field name in an error message. LoneSurrogateReason is returned
// only if there is no other problem.
func JSONTextProblem(text []byte, v any) (reason string) {
	if !utf8.Valid(text) {
		return invalidUTF8Reason
	}
	if len(text) > minBytesToReachJSONDepthLimit && countOpeningBrackets(text) > maxJSONDepth && !json.Valid(text) {
		return "is nested too deeply to be decoded"
	}
	lone, replaced := scanUnicodeEscapes(text)
	// encoding/json silently replaces invalid UTF-8 with U+FFFD. But v may hold a real U+FFFD, so check v.
	if replaced && containsInvalidUTF8(v) {
		return invalidUTF8Reason
	}
	if lone {
		return LoneSurrogateReason
	}
	return ""
}

// countOpeningBrackets returns an upper bound on the nesting depth of text.
func countOpeningBrackets(text []byte) int {
	return bytes.Count(text, []byte{'{'}) + bytes.Count(text, []byte{'['})
}

// scanUnicodeEscapes looks for two problems in JSON text. hasLoneSurrogate is true for an unpaired surrogate
// such as \ud800, which UTF-8 cannot represent. hasReplacementChar is true for a U+FFFD that encoding/json
// may have written in place of an invalid byte.
func scanUnicodeEscapes(text []byte) (hasLoneSurrogate, hasReplacementChar bool) {
	hasReplacementChar = !jsonEscapesInvalidUTF8 && bytes.Contains(text, []byte("\uFFFD"))
	for {
		next := bytes.IndexByte(text, '\\')
		if next < 0 {
			return hasLoneSurrogate, hasReplacementChar
		}
		text = text[next:]
		if text[1] != 'u' {
			text = text[2:]
			continue
		}
		unit, _ := parseUnicodeEscape(text)
		text = text[6:]
		switch {
		case unit == utf8.RuneError:
			hasReplacementChar = true // a MarshalJSON method may write the escape in any version of Go
		case unit >= 0xDC00 && unit <= 0xDFFF:
			hasLoneSurrogate = true
		case unit >= 0xD800 && unit <= 0xDBFF:
			if low, ok := parseUnicodeEscape(text); ok && low >= 0xDC00 && low <= 0xDFFF {
				text = text[6:]
			} else {
				hasLoneSurrogate = true
			}
		}
	}
}

// parseUnicodeEscape parses an escape such as \u00e9 at the start of text.
func parseUnicodeEscape(text []byte) (unit uint64, ok bool) {
	if len(text) < 6 || text[0] != '\\' || text[1] != 'u' {
		return 0, false
	}
	unit, err := strconv.ParseUint(string(text[2:6]), 16, 16)
	return unit, err == nil
}

// containsInvalidUTF8 reports whether any string that JSON encodes from v is not valid UTF-8.
func containsInvalidUTF8(v any) bool {
	w := utf8Checker{visitedRefs{}}
	return w.hasInvalidUTF8(reflect.ValueOf(v))
}

// utf8Checker searches a value for invalid UTF-8.
type utf8Checker struct{ visitedRefs }

// visitedRefs keeps a search from looping on a cycle.
type visitedRefs map[visitedRef]bool

type visitedRef struct {
	addr uintptr
	len  int
	typ  reflect.Type
}

func (w utf8Checker) hasInvalidUTF8(v reflect.Value) bool {
	if text, ok := marshaledText(v); ok {
		return !utf8.Valid(text)
	}
	if hasLosslessJSONMarshaler(v) {
		return false
	}
	switch v.Kind() {
	case reflect.String:
		return !utf8.ValidString(v.String())
	case reflect.Interface:
		return w.hasInvalidUTF8(v.Elem())
	case reflect.Pointer:
		return w.tryMarkVisited(v, 1) && w.hasInvalidUTF8(v.Elem())
	case reflect.Struct:
		return w.hasInvalidUTF8InFields(v)
	case reflect.Array:
		return w.hasInvalidUTF8InElements(v)
	case reflect.Slice:
		return w.tryMarkVisited(v, v.Len()) && w.hasInvalidUTF8InElements(v)
	case reflect.Map:
		return w.tryMarkVisited(v, v.Len()) && w.hasInvalidUTF8InMap(v)
	}
	return false
}

// tryMarkVisited records the pointer, slice or map v. It returns false if v is nil or was already visited.
func (w visitedRefs) tryMarkVisited(v reflect.Value, length int) bool {
	p := visitedRef{addr: v.Pointer(), len: length, typ: v.Type()}
	if v.IsNil() || w[p] {
		return false
	}
	w[p] = true
	return true
}

func (w utf8Checker) hasInvalidUTF8InElements(list reflect.Value) bool {
	if list.Type().Elem().Kind() == reflect.Uint8 {
		return false // a byte slice becomes base64, or is raw JSON that JSONTextProblem has already checked
	}
	for i := range list.Len() {
		if w.hasInvalidUTF8(list.Index(i)) {
			return true
		}
	}
	return false
}

func (w utf8Checker) hasInvalidUTF8InMap(m reflect.Value) bool {
	for entries := m.MapRange(); entries.Next(); {
		if w.hasInvalidUTF8(entries.Key()) || w.hasInvalidUTF8(entries.Value()) {
			return true
		}
	}
	return false
}

// hasInvalidUTF8InFields reports whether a struct field that JSON encodes contains invalid UTF-8. A custom
// MarshalJSON could write any field, so in that case all fields are checked.
func (w utf8Checker) hasInvalidUTF8InFields(v reflect.Value) bool {
	writesOwn := HasJSONMarshaler(reflect.PointerTo(v.Type()))
	for i := range v.NumField() {
		if (writesOwn || !isHiddenFromJSON(v.Type().Field(i))) && w.hasInvalidUTF8(v.Field(i)) {
			return true
		}
	}
	return false
}

func isHiddenFromJSON(f reflect.StructField) bool {
	return !f.IsExported() && !f.Anonymous || f.Tag.Get("json") == "-"
}

// hasLosslessJSONMarshaler reports whether v has a MarshalJSON method whose output has no invalid UTF-8
// replaced by U+FFFD. The strings in v then need not be valid UTF-8: the method may write them as hex, for
// example.
func hasLosslessJSONMarshaler(v reflect.Value) bool {
	if v.CanAddr() {
		v = v.Addr()
	}
	if !v.IsValid() || !v.CanInterface() || !HasJSONMarshaler(v.Type()) {
		return false
	}
	text, err := json.Marshal(v.Interface())
	_, replaced := scanUnicodeEscapes(text)
	return err == nil && !replaced
}

// marshaledText returns the MarshalText output of v, if encoding/json would use that method.
func marshaledText(v reflect.Value) (text []byte, ok bool) {
	if v.CanAddr() {
		v = v.Addr()
	}
	if !v.IsValid() || !v.CanInterface() || v.Kind() == reflect.Interface || v.Kind() == reflect.Pointer && v.IsNil() ||
		HasJSONMarshaler(v.Type()) {
		return nil, false
	}
	m, ok := v.Interface().(encoding.TextMarshaler)
	if !ok {
		return nil, false
	}
	text, err := m.MarshalText()
	return text, err == nil
}

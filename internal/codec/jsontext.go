package codec

import (
	"bytes"
	"encoding"
	"encoding/json"
	"reflect"
	"strconv"
	"unicode/utf8"
)

// Package jsontext finds what encoding/json lets into a text although it cannot come out
// again as it was. Reasons are worded to follow the name of the field that is refused.

const (
	notUTF8      = "holds text that is not UTF-8"
	maxJSONDepth = 10_000 // levels that encoding/json reads
	leastDeep    = 2 * maxJSONDepth
)

// escapesBroken is whether encoding/json writes an escaped U+FFFD for a byte that is not
// UTF-8, where a real one stands as it is. With GOEXPERIMENT=jsonv2 it writes both alike.
var escapesBroken = func() bool {
	text, err := json.Marshal("\xff")
	return err == nil && text[1] == '\\'
}()

// HalfSurrogate is the only reason for which text still holds v unaltered and Go can read it.
// Decoders in some other languages cannot.
const HalfSurrogate = "holds half of a surrogate pair"

// JSONTextProblem says why text, the JSON that encoding/json has made of v, does not hold v, or
// cannot be read; empty: it is fine. What is fine costs a scan of the bytes: v is only
// looked at where they hold a U+FFFD, which a json.RawMessage may have brought along.
// It returns HalfSurrogate only if there is no other reason.
func JSONTextProblem(text []byte, v any) (reason string) {
	if !utf8.Valid(text) {
		return notUTF8
	}
	if len(text) > leastDeep && openings(text) > maxJSONDepth && !json.Valid(text) {
		return "is nested too deep to be read again"
	}
	lone, replaced := escapes(text)
	if replaced && brokenText(v) {
		return notUTF8
	}
	if lone {
		return HalfSurrogate
	}
	return ""
}

// openings is the most levels that text can have.
func openings(text []byte) int {
	return bytes.Count(text, []byte{'{'}) + bytes.Count(text, []byte{'['})
}

// escapes looks for \ud800 and the like without its other half, which no UTF-8 can hold, and
// for U+FFFD as encoding/json writes it for a broken byte. It goes from one backslash to the next.
func escapes(text []byte) (lone, replaced bool) {
	replaced = !escapesBroken && bytes.Contains(text, []byte("\uFFFD"))
	for {
		next := bytes.IndexByte(text, '\\')
		if next < 0 {
			return lone, replaced
		}
		text = text[next:]
		if text[1] != 'u' {
			text = text[2:]
			continue
		}
		unit, _ := escapedUnit(text)
		text = text[6:]
		switch {
		case unit == utf8.RuneError:
			replaced = replaced || escapesBroken
		case unit >= 0xDC00 && unit <= 0xDFFF:
			lone = true
		case unit >= 0xD800 && unit <= 0xDBFF:
			if low, ok := escapedUnit(text); ok && low >= 0xDC00 && low <= 0xDFFF {
				text = text[6:]
			} else {
				lone = true
			}
		}
	}
}

// escapedUnit reads an escape such as \u00e9 at the beginning of text.
func escapedUnit(text []byte) (unit uint64, ok bool) {
	if len(text) < 6 || text[0] != '\\' || text[1] != 'u' {
		return 0, false
	}
	unit, err := strconv.ParseUint(string(text[2:6]), 16, 16)
	return unit, err == nil
}

// brokenText looks for a string in v that is not UTF-8.
func brokenText(v any) bool {
	w := walk{}
	return w.broken(reflect.ValueOf(v))
}

// walk knows where it has been: what JSON leaves out may be circular.
type walk map[place]bool

type place struct {
	at  uintptr
	len int
	typ reflect.Type
}

func (w walk) broken(v reflect.Value) bool {
	if text, ok := ownText(v); ok {
		return !utf8.Valid(text)
	}
	if writesIntact(v) {
		return false
	}
	switch v.Kind() {
	case reflect.String:
		return !utf8.ValidString(v.String())
	case reflect.Interface:
		return w.broken(v.Elem())
	case reflect.Pointer:
		return w.enters(v, 1) && w.broken(v.Elem())
	case reflect.Struct:
		return w.brokenField(v)
	case reflect.Array:
		return w.brokenItem(v)
	case reflect.Slice:
		return w.enters(v, v.Len()) && w.brokenItem(v)
	case reflect.Map:
		return w.enters(v, v.Len()) && w.brokenEntry(v)
	}
	return false
}

// enters is whether v holds something that was not looked at before.
func (w walk) enters(v reflect.Value, length int) bool {
	p := place{at: v.Pointer(), len: length, typ: v.Type()}
	if v.IsNil() || w[p] {
		return false
	}
	w[p] = true
	return true
}

func (w walk) brokenItem(list reflect.Value) bool {
	if list.Type().Elem().Kind() == reflect.Uint8 {
		return false // base64, or JSON that was looked at as text
	}
	for i := range list.Len() {
		if w.broken(list.Index(i)) {
			return true
		}
	}
	return false
}

func (w walk) brokenEntry(m reflect.Value) bool {
	for entries := m.MapRange(); entries.Next(); {
		if w.broken(entries.Key()) || w.broken(entries.Value()) {
			return true
		}
	}
	return false
}

// brokenField looks at the fields that JSON holds; a type that writes its own may take all.
func (w walk) brokenField(v reflect.Value) bool {
	writesOwn := reflect.PointerTo(v.Type()).Implements(marshaler)
	for i := range v.NumField() {
		f := v.Type().Field(i)
		hidden := !f.IsExported() && !f.Anonymous || f.Tag.Get("json") == "-"
		if (writesOwn || !hidden) && w.broken(v.Field(i)) {
			return true
		}
	}
	return false
}

// writesIntact reports whether v has its own JSON and nothing in it was replaced. Its strings may
// then be binary, such as a key that it writes as hex.
func writesIntact(v reflect.Value) bool {
	if v.CanAddr() {
		v = v.Addr()
	}
	if !v.IsValid() || !v.CanInterface() || !v.Type().Implements(marshaler) {
		return false
	}
	text, err := json.Marshal(v.Interface())
	_, replaced := escapes(text)
	return err == nil && !replaced
}

// ownText is what JSON holds of a v that writes itself as text.
func ownText(v reflect.Value) (text []byte, ok bool) {
	if v.CanAddr() {
		v = v.Addr()
	}
	if !v.IsValid() || !v.CanInterface() || v.Kind() == reflect.Interface || v.Kind() == reflect.Pointer && v.IsNil() || v.Type().Implements(marshaler) {
		return nil, false
	}
	m, ok := v.Interface().(encoding.TextMarshaler)
	if !ok {
		return nil, false
	}
	text, err := m.MarshalText()
	return text, err == nil
}

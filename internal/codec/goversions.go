package codec

import (
	"bytes"
	"cmp"
	"encoding"
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
	"regexp"
	"strings"
	"sync"
)

// Go 1.27 has a new encoding/json, which gives a few tags and methods another meaning. A program that is rebuilt with it would
// silently drop or misread stored data. So the checks in this file reject those types, from Go 1.27 only.

const differsInGo127 = ", which encoding/json treats differently in Go 1.27"

// The first releases of Go 1.27 have two further differences, which later ones have reverted.
var (
	marshalsStringKeys = func() bool {
		text, _ := json.Marshal(map[emptyText]int{"a": 0})
		return string(text) != `{"a":0}`
	}()
	losesQuotedNull = func() bool {
		var v struct {
			S string `json:",string"`
		}
		return json.Unmarshal([]byte(`{"S":"\"null\""}`), &v) != nil || v.S != "null"
	}()
)

type emptyText string

func (emptyText) MarshalText() ([]byte, error) { return nil, nil }

// DecodeJSON is like json.Unmarshal, but fails if an earlier version of Go could decode text to another value.
func DecodeJSON(text []byte, v any) error {
	if err := CheckDecodesAlike(text, v); err != nil {
		return err
	}
	return json.Unmarshal(text, v)
}

// CheckDecodesAlike returns an error if an earlier version of Go could decode text to another value than this version.
func CheckDecodesAlike(text []byte, v any) error {
	if reason := GoVersionProblem(reflect.TypeOf(v), text); reason != "" {
		return errors.New("the value " + reason)
	}
	return nil
}

// GoVersionProblem returns why this version of Go and an earlier one disagree on the JSON of type t, or "". text is the JSON of
// a value, or nil. The reason is worded to follow a field name in an error message.
func GoVersionProblem(t reflect.Type, text []byte) string {
	if !UsesJSONv2 || t == nil {
		return ""
	}
	return versionInfoOf(t).problemWith(text)
}

// versionInfo describes a type together with the types that encoding/json reaches from it.
type versionInfo struct {
	problem        string
	quotedStrings  []string // the JSON names of the string fields with the tag option "string"
	dependsOnValue bool     // the type has an interface, or map keys for which hasTextForStringKey is true
}

func (i versionInfo) problemWith(text []byte) string {
	for _, name := range i.quotedStrings {
		if i.problem == "" && losesQuotedNull && bytes.Contains(text, []byte(`"`+name+`":"\"null\""`)) {
			return fmt.Sprintf(`has the text "null" with the option "string" in %q%s`, name, differsInGo127)
		}
	}
	return i.problem
}

var versionInfoCache sync.Map // keyed by reflect.Type

func versionInfoOf(t reflect.Type) versionInfo {
	cached, ok := versionInfoCache.Load(t)
	if !ok {
		var info versionInfo
		info.add(t, map[reflect.Type]bool{})
		cached, _ = versionInfoCache.LoadOrStore(t, info)
	}
	return cached.(versionInfo)
}

func (i *versionInfo) add(t reflect.Type, seen map[reflect.Type]bool) {
	if seen[t] {
		return
	}
	seen[t] = true
	i.problem = cmp.Or(i.problem, methodProblem(t, marshalJSONTo, marshalJSON), methodProblem(t, unmarshalJSONFrom, unmarshalJSON))
	if HasJSONMarshaler(reflect.PointerTo(t)) {
		return
	}
	i.problem = cmp.Or(i.problem, methodProblem(t, appendText, marshalText))
	if marshalText.isIn(t) {
		return
	}
	switch t.Kind() {
	case reflect.Interface:
		i.dependsOnValue = true
	case reflect.Pointer, reflect.Slice, reflect.Array:
		i.add(t.Elem(), seen)
	case reflect.Map:
		i.problem = cmp.Or(i.problem, methodProblem(derefType(t.Key()), appendText, marshalText)) // a key's MarshalJSON is never called
		i.dependsOnValue = i.dependsOnValue || hasTextForStringKey(t.Key())
		i.add(t.Elem(), seen)
	case reflect.Struct:
		for index := range t.NumField() {
			if f := t.Field(index); isJSONField(f) {
				i.addTag(t, f)
				i.add(f.Type, seen)
			}
		}
	}
}

var (
	// Before Go 1.27, a name with any other character is ignored, and the field is stored under its Go name.
	portableName = regexp.MustCompile(`^[\pL\p{Nd}!#$%&()*+\-./:;<=>?@\[\]^_{|}~ ]*(,|$)`)
	// Before Go 1.27, these options are ignored. That includes "string" with more text before the next comma.
	formatOrMisspelledOption = regexp.MustCompile(`,(format:[\pL_']|string[^,\pL\pN_])`)
	embedOption              = regexp.MustCompile(`,embed\b`)
)

func (i *versionInfo) addTag(st reflect.Type, f reflect.StructField) {
	tag, t := f.Tag.Get("json"), derefType(f.Type)
	isEmbeddedAnyway := f.Anonymous && t.Kind() == reflect.Struct && strings.HasPrefix(tag, ",")
	differs := !portableName.MatchString(tag) || formatOrMisspelledOption.MatchString(tag) ||
		embedOption.MatchString(tag) && !isEmbeddedAnyway
	if t.Kind() == reflect.String && strings.Contains(tag+",", ",string,") && !HasJSONMarshaler(reflect.PointerTo(t)) && !marshalText.isIn(t) {
		i.quotedStrings = append(i.quotedStrings, JSONKey(f))
		differs = differs || unmarshalJSON.isIn(t) || unmarshalText.isIn(t) // Go 1.27 passes the extra quotes to the method
	}
	if !f.IsExported() && tag != "" && tag[0] != ',' { // Go 1.27 omits an unexported embedded struct with a name and such methods
		differs = differs || marshalingSupportOf(t) != defaultMarshaling
	}
	if differs && i.problem == "" {
		i.problem = fmt.Sprintf("has the tag `json:%q` on %s.%s%s", tag, st, f.Name, differsInGo127)
	}
}

// methodProblem reports a method of t that Go 1.27 calls in place of older, unless the two are presumably equivalent because one
// type declares both. A type that declares a JSON method of Go 1.27 itself is meant for that version, and is accepted too.
func methodProblem(t reflect.Type, newer, older method) string {
	if !newer.isIn(t) {
		return ""
	}
	owner := newer.declaringType(t)
	if older.isIn(t) && older.declaringType(t) == owner || owner == t && newer.name != appendText.name {
		return ""
	}
	return fmt.Sprintf("has the method %s of %s without a matching %s in %s%s", newer.name, owner, older.name, t, differsInGo127)
}

// hasTextForStringKey reports whether map keys of type t are written by MarshalText, which Go 1.26 does not call for them.
func hasTextForStringKey(t reflect.Type) bool {
	return marshalsStringKeys && t.Kind() == reflect.String && t.Implements(textMarshalerType)
}

// versionChecker applies GoVersionProblem to a value and to the values in its interfaces, and checks its map keys.
type versionChecker struct {
	visitedRefs
	text []byte
}

func (c versionChecker) findProblem(v reflect.Value) (reason string) {
	if !v.IsValid() {
		return ""
	}
	info := versionInfoOf(v.Type())
	if reason = info.problemWith(c.text); reason != "" || !info.dependsOnValue {
		return reason
	}
	switch kind := v.Kind(); {
	case kind == reflect.Interface, kind == reflect.Pointer && c.tryMarkVisited(v, 1):
		return c.findProblem(v.Elem())
	case kind == reflect.Struct:
		for i := 0; i < v.NumField() && reason == ""; i++ {
			if isJSONField(v.Type().Field(i)) {
				reason = c.findProblem(v.Field(i))
			}
		}
	case kind == reflect.Array, kind == reflect.Slice && c.tryMarkVisited(v, v.Len()):
		for i := 0; i < v.Len() && reason == ""; i++ {
			reason = c.findProblem(v.Index(i))
		}
	case kind == reflect.Map && c.tryMarkVisited(v, v.Len()):
		hasText := hasTextForStringKey(v.Type().Key()) && v.CanInterface()
		for entries := v.MapRange(); reason == "" && entries.Next(); {
			if hasText && isChangedByMarshalText(entries.Key()) {
				return fmt.Sprintf("has a map key that is changed by the method MarshalText of %s%s", v.Type().Key(), differsInGo127)
			}
			reason = c.findProblem(entries.Value())
		}
	}
	return reason
}

// isChangedByMarshalText reports whether the text of a string key decodes neither to the key, nor as the plain key would.
func isChangedByMarshalText(key reflect.Value) bool {
	decode := func(text string) string {
		decoded := reflect.New(key.Type())
		if u, ok := decoded.Interface().(encoding.TextUnmarshaler); ok && u.UnmarshalText([]byte(text)) == nil {
			return decoded.Elem().String()
		}
		return text
	}
	text, _ := key.Interface().(encoding.TextMarshaler).MarshalText() // encoding/json has already reported an error
	decoded := decode(string(text))
	return decoded != key.String() && decoded != decode(key.String())
}

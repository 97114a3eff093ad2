package codec

import (
	"cmp"
	"encoding"
	"encoding/json"
	"fmt"
	"reflect"
	"slices"
	"strings"
)

// EmbeddingProblem returns why t cannot be used as an Execution, or "" if it can. Both Go and JSON let an
// outer field silently hide an embedded field; listings would then miss the execution, or the snapshot would
// lose the rest of the struct.
func EmbeddingProblem(t, headerType reflect.Type) string {
	if t.Kind() != reflect.Pointer || t.Elem().Kind() != reflect.Struct {
		return t.String() + " is not a pointer to a struct"
	}
	st := t.Elem()
	if st == headerType {
		return "is a bare *Header, which would drop the rest of the snapshot"
	}
	paths := headerPaths(st, headerType, nil, map[reflect.Type]bool{})
	switch {
	case len(paths) == 0:
		return st.String() + " does not embed mongostore.Header by value"
	case len(paths) > 1:
		return st.String() + " embeds more than one mongostore.Header"
	}
	if problem := hiddenFieldProblem(st, headerType, paths[0]); problem != "" {
		return problem
	}
	if name := promotedMarshaler(st); name != "" {
		return fmt.Sprintf("%s inherits %s from an embedded type, which would drop the Header and all other fields", st, name)
	}
	return ""
}

// headerPaths returns the field index path of every Header that st embeds by value.
func headerPaths(st, headerType reflect.Type, at []int, seen map[reflect.Type]bool) [][]int {
	if seen[st] {
		return nil
	}
	seen[st] = true
	defer delete(seen, st)
	var found [][]int
	for i := range st.NumField() {
		f := st.Field(i)
		if !f.Anonymous || f.Type.Kind() != reflect.Struct {
			continue
		}
		path := append(append([]int{}, at...), i)
		if f.Type == headerType {
			found = append(found, path)
			continue
		}
		found = append(found, headerPaths(f.Type, headerType, path, seen)...)
	}
	return found
}

// hiddenFieldProblem describes a field of st that hides a Header field in Go or in JSON, or returns "".
func hiddenFieldProblem(st, headerType reflect.Type, header []int) string {
	keys := jsonFields(st)
	for i := range headerType.NumField() {
		hf := headerType.Field(i)
		if !hf.IsExported() {
			continue
		}
		f, ok := st.FieldByName(hf.Name)
		if !ok || !slices.Equal(f.Index, append(append([]int{}, header...), i)) {
			return fmt.Sprintf("%s.%s hides Header.%s", st, hf.Name, hf.Name)
		}
		key := JSONKey(hf)
		for _, k := range keys {
			if k.key == key && k.depth <= len(header) && !slices.Equal(k.index, append(append([]int{}, header...), i)) {
				return fmt.Sprintf("%s.%s hides Header.%s in JSON, both are %q", st, k.name, hf.Name, key)
			}
		}
	}
	return ""
}

type jsonField struct {
	key, name string
	depth     int
	index     []int
}

// jsonFields returns every field that encoding/json would consider, with its embedding depth.
func jsonFields(st reflect.Type) []jsonField {
	var out []jsonField
	for _, f := range reflect.VisibleFields(st) {
		key := JSONKey(f)
		untaggedStruct := f.Anonymous && f.Tag.Get("json") == ""
		if f.Tag.Get("json") == "-" || untaggedStruct || !f.IsExported() {
			continue
		}
		out = append(out, jsonField{key: key, name: f.Name, depth: len(f.Index) - 1, index: f.Index})
	}
	return out
}

// JSONKey returns the key that encoding/json uses for a field.
func JSONKey(f reflect.StructField) string {
	name, _, _ := strings.Cut(f.Tag.Get("json"), ",")
	return cmp.Or(name, f.Name)
}

// promotedMarshaler returns the name of a marshaling method that st inherits from an embedded type, or "".
// Such a method would encode or decode only the embedded value.
func promotedMarshaler(st reflect.Type) string {
	for _, m := range []struct {
		name string
		impl reflect.Type
	}{
		{"MarshalJSON", reflect.TypeFor[json.Marshaler]()},
		{"UnmarshalJSON", reflect.TypeFor[json.Unmarshaler]()},
		{"MarshalText", reflect.TypeFor[encoding.TextMarshaler]()},
		{"UnmarshalText", reflect.TypeFor[encoding.TextUnmarshaler]()},
	} {
		if reflect.PointerTo(st).Implements(m.impl) && !DeclaresMethod(st, m.name) {
			return m.name
		}
	}
	return ""
}

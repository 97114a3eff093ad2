package codec

import (
	"cmp"
	"fmt"
	"reflect"
	"slices"
	"strings"
)

// EmbeddingProblem returns why type t cannot be used as a mongostore.Execution, or "" if it can.
//
// The type must embed Header exactly once. No field may hide a Header field, in Go or in JSON, because
// executions are listed by those fields. The type must not be Header itself or inherit a marshaling method
// from an embedded type, because only part of the struct would then be stored.
func EmbeddingProblem(t, headerType reflect.Type) string {
	if t.Kind() != reflect.Pointer || t.Elem().Kind() != reflect.Struct {
		return t.String() + " is not a pointer to a struct"
	}
	st := t.Elem()
	if st == headerType {
		return "is a bare *Header, which would drop the rest of the snapshot"
	}
	paths := embeddedHeaderIndexPaths(st, headerType, nil, map[reflect.Type]bool{})
	switch {
	case len(paths) == 0:
		return st.String() + " does not embed mongostore.Header by value"
	case len(paths) > 1:
		return st.String() + " embeds more than one mongostore.Header"
	}
	if problem := describeShadowedHeaderField(st, headerType, paths[0]); problem != "" {
		return problem
	}
	if name := inheritedMarshalMethod(st); name != "" {
		return fmt.Sprintf("%s inherits %s from an embedded type, which would drop the Header and all other fields", st, name)
	}
	return ""
}

// embeddedHeaderIndexPaths locates every Header embedded by value in a struct, as paths for FieldByIndex.
func embeddedHeaderIndexPaths(st, headerType reflect.Type, indexPrefix []int, seen map[reflect.Type]bool) [][]int {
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
		path := append(append([]int{}, indexPrefix...), i)
		if f.Type == headerType {
			found = append(found, path)
			continue
		}
		found = append(found, embeddedHeaderIndexPaths(f.Type, headerType, path, seen)...)
	}
	return found
}

// describeShadowedHeaderField describes a struct field whose Go or JSON name hides a field of Header, or returns "".
func describeShadowedHeaderField(st, headerType reflect.Type, header []int) string {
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
			if k.jsonKey == key && k.embeddingDepth <= len(header) && !slices.Equal(k.indexPath, append(append([]int{}, header...), i)) {
				return fmt.Sprintf("%s.%s hides Header.%s in JSON, both are %q", st, k.goName, hf.Name, key)
			}
		}
	}
	return ""
}

type jsonField struct {
	jsonKey, goName string
	embeddingDepth  int
	indexPath       []int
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
		out = append(out, jsonField{jsonKey: key, goName: f.Name, embeddingDepth: len(f.Index) - 1, indexPath: f.Index})
	}
	return out
}

// JSONKey returns the key that encoding/json uses for a field.
func JSONKey(f reflect.StructField) string {
	name, _, _ := strings.Cut(f.Tag.Get("json"), ",")
	return cmp.Or(name, f.Name)
}

// inheritedMarshalMethod returns the name of a marshaling method that the struct gets from an embedded type,
// or "". Such a method would ignore the struct's other fields.
func inheritedMarshalMethod(st reflect.Type) string {
	for _, m := range []*method{marshalJSON, unmarshalJSON, marshalText, unmarshalText, marshalJSONTo, unmarshalJSONFrom} {
		if reflect.PointerTo(st).Implements(m.iface) && !declaresMethod(st, m.find) {
			return m.name
		}
	}
	return ""
}

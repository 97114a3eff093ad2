package codec

import (
	"cmp"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"sync"
)

var (
	// These patterns find the member name in a json tag, as Go 1.26 and Go 1.27 parse it. The name is the first non-empty submatch.
	nameBeforeGo127 = regexp.MustCompile(`^([\pL\p{Nd}!#$%&()*+\-./:;<=>?@\[\]^_{|}~ ]*)(?:,|$)`)
	nameFromGo127   = regexp.MustCompile("^([^,\\\\'\"`]*)(?:,|$)|^([\\pL_][\\pL\\pN_]*)") // finds "it" in the tag "it's"
)

// fieldTag describes how one version of Go interprets a field's json tag.
type fieldTag struct {
	name        string // empty if the field has its Go name
	isFlattened bool   // the field is a struct whose members join the enclosing object
}

func tagOf(f reflect.StructField, isGo127 bool) (tag fieldTag) {
	text := f.Tag.Get("json")
	syntax := nameBeforeGo127
	isEmbedded := f.Anonymous
	if isGo127 {
		syntax = nameFromGo127
		isEmbedded = isEmbedded || strings.Contains(text+",", ",embed,")
	}
	if groups := syntax.FindStringSubmatch(text); groups != nil {
		tag.name = cmp.Or(groups[1:]...)
	}
	tag.isFlattened = isEmbedded && tag.name == "" && derefType(f.Type).Kind() == reflect.Struct
	return tag
}

var otherNamesCache sync.Map // reflect.Type -> []string

// otherNamesOf returns the JSON member names in type t, at any depth, that only Go 1.26 has written. Most types have no such names. t may
// be nil.
func otherNamesOf(t reflect.Type) []string {
	names, ok := otherNamesCache.Load(t)
	if !ok {
		names, _ = otherNamesCache.LoadOrStore(t, appendOtherNames(nil, t, map[reflect.Type]bool{nil: true}))
	}
	return names.([]string)
}

func appendOtherNames(names []string, t reflect.Type, seen map[reflect.Type]bool) []string {
	if seen[t] {
		return names
	}
	seen[t] = true
	// A type with both a custom marshaler and a custom unmarshaler chooses its own JSON, so its tags say nothing about member names. If the
	// type has only one of the methods, encoding/json still uses the tags in the other direction, so the names must be converted.
	if p := reflect.PointerTo(t); HasJSONMarshaler(p) && HasJSONUnmarshaler(p) {
		return names
	}
	switch t.Kind() {
	case reflect.Pointer, reflect.Slice, reflect.Array, reflect.Map:
		return appendOtherNames(names, t.Elem(), seen)
	case reflect.Struct:
		for _, f := range layoutOf(t).otherOnly {
			names = append(names, f.name)
		}
		for _, f := range layoutOf(t).current {
			names = appendOtherNames(names, f.typ, seen)
		}
	}
	return names
}

// structLayout lists the members of a struct's JSON object.
type structLayout struct {
	current   namedFields // the members that Go 1.27 writes
	otherOnly namedFields // the members that Go 1.26 has written, except for names that are also in current
}

var layoutCache sync.Map // reflect.Type -> structLayout

func layoutOf(st reflect.Type) structLayout {
	layout, ok := layoutCache.Load(st)
	if !ok {
		current := namedFieldsOf(st, true)
		otherOnly := slices.DeleteFunc(namedFieldsOf(st, false), func(f namedField) bool { return current.named(f.name).typ != nil })
		layout, _ = layoutCache.LoadOrStore(st, structLayout{current, otherOnly})
	}
	return layout.(structLayout)
}

// namedField is a field that has its own member in the JSON object of a struct.
type namedField struct {
	name  string
	typ   reflect.Type
	path  string // the Go names that lead from the struct to the field, each followed by a dot
	rank  int    // if fields share a name, encoding/json uses the field with the lowest rank; in a tie it omits them all
	index []int  // the same path, for reflect.Value.FieldByIndex
	tagOptions
}

// tagOptions are the properties of a field that matter for decoding.
type tagOptions struct {
	isQuoted            bool
	isCaseSensitive     bool
	isOptional          bool // the field is a pointer or inside an embedded one, or has omitempty or omitzero
	readsUnknownMembers bool // the field is a map or a jsontext.Value with the option embed
}

func tagOptionsOf(f reflect.StructField) tagOptions {
	options := strings.Split(f.Tag.Get("json"), ",")
	has := func(option string) bool { return slices.Contains(options[1:], option) }
	return tagOptions{
		isQuoted:            has("string"),
		isCaseSensitive:     has("case:strict"),
		isOptional:          f.Type.Kind() == reflect.Pointer || has("omitempty") || has("omitzero"),
		readsUnknownMembers: has("embed") && options[0] == "" && derefType(f.Type).Kind() != reflect.Struct,
	}
}

// overlaps reports whether the fields are the same, or one contains the other.
func (f namedField) overlaps(g namedField) bool {
	return f.typ != nil && g.typ != nil && (strings.HasPrefix(f.path, g.path) || strings.HasPrefix(g.path, f.path))
}

// namedFields lists the fields of one struct. Its lookup methods return the zero namedField if no field matches.
type namedFields []namedField

func (fields namedFields) named(name string) namedField {
	return fields.first(func(f namedField) bool { return f.name == name })
}

// readerOf returns the field into which encoding/json decodes the member with the given name. If no field has exactly that name, case is
// ignored.
func (fields namedFields) readerOf(name string) namedField {
	if i := fields.indexOfReader(name); i >= 0 {
		return fields[i]
	}
	return namedField{}
}

func (fields namedFields) indexOfReader(name string) int {
	for i := range fields {
		if fields[i].name == name {
			return i
		}
	}
	return slices.IndexFunc(fields, func(f namedField) bool { return !f.isCaseSensitive && strings.EqualFold(f.name, name) })
}

func (fields namedFields) first(matches func(namedField) bool) namedField {
	if i := slices.IndexFunc(fields, matches); i >= 0 {
		return fields[i]
	}
	return namedField{}
}

func namedFieldsOf(st reflect.Type, isGo127 bool) (fields namedFields) {
	var add func(outer namedField, structs []reflect.Type)
	add = func(outer namedField, structs []reflect.Type) {
		for f := range structs[len(structs)-1].Fields() {
			tag := tagOf(f, isGo127)
			field := namedField{
				name: tag.name, typ: f.Type, path: outer.path + f.Name + ".", rank: 2 * len(structs),
				index: slices.Concat(outer.index, f.Index), tagOptions: tagOptionsOf(f),
			}
			field.isOptional = field.isOptional || outer.isOptional
			switch {
			case !isJSONField(f):
			case tag.name != "":
				fields = append(fields, field)
			case !tag.isFlattened:
				field.name = f.Name
				field.rank++
				fields = append(fields, field)
			case !slices.Contains(structs, derefType(f.Type)):
				add(field, append(structs, derefType(f.Type)))
			}
		}
	}
	add(namedField{}, []reflect.Type{st})
	return slices.DeleteFunc(slices.Clone(fields), func(f namedField) bool {
		return slices.ContainsFunc(fields, func(g namedField) bool { return g.name == f.name && g.path != f.path && g.rank <= f.rank })
	})
}

// isJSONField reports whether encoding/json encodes the field, or the fields that it embeds.
func isJSONField(f reflect.StructField) bool {
	return f.Tag.Get("json") != "-" && (f.IsExported() || f.Anonymous && derefType(f.Type).Kind() == reflect.Struct)
}

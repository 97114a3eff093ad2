package codec

import (
	"fmt"
	"reflect"
	"runtime/debug"
	"slices"
	"strings"
	"sync"
)

// droppedField is a field that does not survive in the JSON of its struct. A value loses data if the field is set.
type droppedField struct {
	index  []int
	step   string // the Go names that lead to the field, such as ".Base.ID"
	reason string
}

// firstSetField returns the first of the fields that holds data in the struct v, or nil.
func firstSetField(v reflect.Value, fields []droppedField) *droppedField {
	for i := range fields {
		value, err := v.FieldByIndexErr(fields[i].index)
		if err == nil && holdsData(value) {
			return &fields[i]
		}
	}
	return nil
}

// fieldsWithoutMember returns the fields of a struct that encoding/json neither writes nor reads.
func fieldsWithoutMember(st reflect.Type) (dropped []droppedField) {
	members := layoutOf(st).current
	var add func(prefix droppedField, structs []reflect.Type)
	add = func(prefix droppedField, structs []reflect.Type) {
		owner := structs[len(structs)-1]
		for f := range owner.Fields() {
			d := droppedField{index: slices.Concat(prefix.index, f.Index), step: prefix.step + "." + f.Name}
			isMember := func(m namedField) bool { return m.path == d.step[1:]+"." }
			switch {
			case !isDataField(owner, f):
			case isProtobufMessage(owner) && f.IsExported() && f.Tag.Get("protobuf_oneof") != "":
				d.reason = "is a oneof, into which JSON cannot be decoded; " + protobufRemedy
			case !isJSONField(f):
				d.reason = unexportedFieldReason(owner, f)
			case tagOf(f, true).isFlattened && !slices.Contains(structs, derefType(f.Type)):
				add(d, append(structs, derefType(f.Type)))
			case !slices.ContainsFunc(members, isMember):
				d.reason = fmt.Sprintf("is set, but JSON would drop it, because another field of %v has its name; give each its own json tag", st)
			}
			if d.reason != "" {
				dropped = append(dropped, d)
			}
		}
	}
	add(droppedField{}, []reflect.Type{st})
	return dropped
}

// fieldsBeside returns the fields that st drops because it inherits the method m from the embedded field source.
func fieldsBeside(source reflect.StructField, st reflect.Type, m *method) (dropped []droppedField) {
	reason := fmt.Sprintf("is set, but would be lost, because %v inherits %s from the embedded %v; give the embedded field a name",
		st, m.name, source.Type)
	for f := range st.Fields() {
		if f.Name != source.Name && isDataField(st, f) {
			dropped = append(dropped, droppedField{index: f.Index, step: "." + f.Name, reason: reason})
		}
	}
	return dropped
}

const protobufRemedy = "store the output of proto.Marshal or protojson.Marshal"

func unexportedFieldReason(st reflect.Type, f reflect.StructField) string {
	remedy := "give the type MarshalJSON and UnmarshalJSON methods, or store another type, such as a string"
	if isProtobufMessage(st) {
		remedy = protobufRemedy
	} else if isOwnPackage(f.PkgPath) {
		remedy = "export the field, or add JSON methods to the type; if the field need not be stored, tag it `json:\"-\"`"
	}
	return fmt.Sprintf("is set, but would be lost, because it is an unexported field of %v; %s", st, remedy)
}

// isDataField reports whether the field f of st has data that the user expects to arrive.
//
// A user cannot tag the fields of a library's type. So its unexported fields count as a cache, unless the type has no other fields, or is a
// protobuf message, whose tags mark its data.
func isDataField(st reflect.Type, f reflect.StructField) bool {
	switch {
	case f.Tag.Get("json") == "-", f.Name == "_", isLockOrSyncType(f.Type):
		return false
	case isJSONField(f):
		return true
	case isFuncOrChan(f.Type):
		return false
	case isProtobufMessage(st):
		return strings.Contains(string(f.Tag), "protobuf")
	}
	return isOwnPackage(f.PkgPath) || len(layoutOf(st).current) == 0
}

func isProtobufMessage(st reflect.Type) bool {
	return st.NumField() > 0 && st.Field(0).Type.Name() == "MessageState" &&
		strings.HasPrefix(st.Field(0).Type.PkgPath(), "google.golang.org/protobuf/")
}

func isLockOrSyncType(t reflect.Type) bool {
	return isSyncType(t) || isLock(derefType(t)) || t == reflect.TypeFor[sync.Locker]()
}

// holdsData reports whether v is not zero, apart from its locks and its fields tagged json:"-". It reads neither, because another goroutine
// may be changing them.
func holdsData(v reflect.Value) bool {
	switch kind := v.Kind(); {
	case kind == reflect.Struct:
		for i := range v.NumField() {
			if f := v.Type().Field(i); f.Tag.Get("json") != "-" && !isLockOrSyncType(f.Type) && holdsData(v.Field(i)) {
				return true
			}
		}
		return false
	case kind == reflect.Array && containsLock(v.Type()):
		for i := range v.Len() {
			if !isLockOrSyncType(v.Type().Elem()) && holdsData(v.Index(i)) {
				return true
			}
		}
		return false
	case kind == reflect.Map, kind == reflect.Slice:
		return v.Len() > 0
	}
	return !v.IsZero()
}

// isOwnPackage reports whether a package belongs to the program's own module, or to another module of its workspace.
func isOwnPackage(path string) bool {
	info, ok := readBuildInfo()
	if !ok || path == "main" {
		return path == "main"
	}
	path = strings.TrimSuffix(path, "_test") + "/"
	owner := new(debug.Module)
	for _, m := range append([]*debug.Module{&info.Main}, info.Deps...) {
		if strings.HasPrefix(path, m.Path+"/") && len(m.Path) > len(owner.Path) {
			owner = m
		}
	}
	return owner == &info.Main || owner.Version == "(devel)"
}

var readBuildInfo = sync.OnceValues(debug.ReadBuildInfo)

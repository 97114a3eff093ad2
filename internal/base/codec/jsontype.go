package codec

import (
	"reflect"
	"slices"
	"strings"
	"sync"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
)

// jsonType is what an inspection must know about a type.
type jsonType struct {
	needsInspection bool // an inspection may find something in a value of the type

	hasUnmarshaler        bool
	hasOnlyMarshaler      bool // the type declares a marshaler, but no unmarshaler
	mayNotDecode          bool
	marshalerNeedsAddress bool
	mayRoundIntegers      bool
	keysNeedAddress       bool         // the keys may have a MarshalText with a pointer receiver
	keysMayLoseData       bool         // the keys are neither strings nor plain numbers
	bsonType              reflect.Type // the driver's type that this type is, or holds in pointers, slices and maps; usually nil

	// These fields are empty if the type declares both methods, which are then responsible for its data, as a custom Codec is. With
	// hasOnlyMarshaler, they matter only if the value is decoded into this type, which ignores the marshaler.
	elem          *jsonType
	writtenFields []writtenField
	droppedFields []droppedField
}

type writtenField struct {
	index []int
	step  string // the field's part of a path, such as ".price"
	typ   *jsonType
}

var jsonTypeCache sync.Map // reflect.Type -> *jsonType

func jsonTypeOf(t reflect.Type) *jsonType {
	cached, ok := jsonTypeCache.Load(t)
	if !ok {
		types := jsonTypes{}
		described := types.describe(t)
		types.markThoseThatNeedInspection()
		cached, _ = jsonTypeCache.LoadOrStore(t, described)
	}
	return cached.(*jsonType)
}

// jsonTypes has one type and all the types in it, which may refer to each other.
type jsonTypes map[reflect.Type]*jsonType

func (types jsonTypes) describe(t reflect.Type) *jsonType {
	if known := types[t]; known != nil {
		return known
	}
	marshaler := firstMethodOf(t, marshalers)
	unmarshaler := firstMethodOf(t, unmarshalers)
	j := &jsonType{
		hasUnmarshaler:        unmarshaler != nil,
		hasOnlyMarshaler:      marshaler != nil && unmarshaler == nil,
		mayNotDecode:          mayNotDecode(t, marshaler, unmarshaler),
		marshalerNeedsAddress: marshaler != nil && !t.Implements(marshaler.iface),
		mayRoundIntegers:      unmarshaler != nil && !unmarshaler.isText && HoldsInterface(t),
		bsonType:              bsonTypeIn(t),
	}
	types[t] = j
	switch kind := t.Kind(); {
	case kind == reflect.Struct:
		types.describeFields(j, t, marshaler, unmarshaler)
	case marshaler != nil && unmarshaler != nil && t != reflect.TypeFor[bson.D](): // bson.D only passes its values on to the encoder
	case kind == reflect.Pointer, kind == reflect.Slice, kind == reflect.Array, kind == reflect.Map:
		j.elem = types.describe(t.Elem())
		if kind == reflect.Map {
			j.describeKeys(t.Key())
		}
	}
	j.needsInspection = t.Kind() == reflect.Interface || j.keysMayLoseData ||
		j.mayNotDecode || j.marshalerNeedsAddress || j.mayRoundIntegers || j.keysNeedAddress || len(j.droppedFields) > 0
	return j
}

func (types jsonTypes) describeFields(j *jsonType, st reflect.Type, marshaler, unmarshaler *method) {
	if st == reflect.TypeFor[time.Location]() {
		_ = time.Local.String() // time.Local looks like a zero value until its first use
	}
	_, inheritsMarshaler := marshaler.inheritedBy(st)
	_, inheritsUnmarshaler := unmarshaler.inheritedBy(st)
	j.hasOnlyMarshaler = marshaler != nil && !inheritsMarshaler && (unmarshaler == nil || inheritsUnmarshaler)
	j.mayNotDecode = j.mayNotDecode || marshaler != nil && inheritsMarshaler != inheritsUnmarshaler

	m := unmarshaler
	if inheritsMarshaler {
		m = marshaler
	}
	switch source, isInherited := m.inheritedBy(st); {
	case isInherited: // the method handles only the embedded field that it comes from
		j.mayNotDecode = j.mayNotDecode || source.Type.Kind() == reflect.Pointer // the decoder calls the method on a nil pointer
		j.droppedFields = fieldsBeside(source, st, m)
		j.writtenFields = []writtenField{{index: source.Index, typ: types.describe(source.Type)}}
	case marshaler == nil || unmarshaler == nil:
		j.mayNotDecode = j.mayNotDecode || slices.ContainsFunc(reflect.VisibleFields(st), isUnexportedEmbeddedPointer)
		j.droppedFields = fieldsWithoutMember(st)
		for _, f := range layoutOf(st).current {
			j.writtenFields = append(j.writtenFields, writtenField{f.index, "." + f.name, types.describe(f.typ)})
		}
	}
}

func (types jsonTypes) markThoseThatNeedInspection() {
	needsInspection := func(f writtenField) bool { return f.typ.needsInspection }
	for hasChanged := true; hasChanged; {
		hasChanged = false
		for _, j := range types {
			if !j.needsInspection && (j.elem != nil && j.elem.needsInspection || slices.ContainsFunc(j.writtenFields, needsInspection)) {
				j.needsInspection = true
				hasChanged = true
			}
		}
	}
	for _, j := range types {
		j.writtenFields = slices.DeleteFunc(j.writtenFields, func(f writtenField) bool { return !needsInspection(f) })
	}
}

// mayNotDecode reports whether a type's methods may not match. A JSON unmarshaler counts as the counterpart of any marshaler. It also
// counts as that of a plain struct, because such methods are common, and decoding would triple the cost of each commit.
func mayNotDecode(t reflect.Type, marshaler, unmarshaler *method) bool {
	switch {
	case unmarshaler == nil:
		return marshaler != nil
	case marshaler == nil:
		return unmarshaler.isText || t.Kind() != reflect.Struct
	}
	return unmarshaler.isText && !marshaler.isText
}

// isUnexportedEmbeddedPointer reports whether the decoder is unable to set a field, although the encoder writes it.
func isUnexportedEmbeddedPointer(f reflect.StructField) bool {
	return isJSONField(f) && !f.IsExported() && f.Type.Kind() == reflect.Pointer
}

// describeKeys considers only the text methods, because encoding/json calls no others for a key. It does not marshal a string with them.
func (j *jsonType) describeKeys(key reflect.Type) {
	marshaler := firstMethodOf(key, textMarshalers)
	hasUnmarshaler := reflect.PointerTo(key).Implements(unmarshalText.iface)
	kind := key.Kind()
	j.keysMayLoseData = kind == reflect.Interface || kind == reflect.Pointer || kind != reflect.String && marshaler != nil
	// An interface may hold a key with a pointer receiver. Its text must not depend on whether another part of the value has one too.
	j.keysNeedAddress = kind == reflect.Interface
	if kind == reflect.Struct {
		// An inherited method may not match its counterpart, or may be called on a nil pointer.
		_, inheritsMarshaler := marshaler.inheritedBy(key)
		_, inheritsUnmarshaler := unmarshalText.inheritedBy(key)
		j.mayNotDecode = j.mayNotDecode || inheritsMarshaler || inheritsUnmarshaler
	}
	switch {
	case kind == reflect.String:
		j.mayNotDecode = j.mayNotDecode || hasUnmarshaler
	case marshaler != nil && hasUnmarshaler:
		j.keysNeedAddress = !key.Implements(marshaler.iface)
	default:
		j.mayNotDecode = j.mayNotDecode || marshaler != nil || hasUnmarshaler || kind < reflect.Int || kind > reflect.Uintptr
	}
}

// bsonTypeIn returns the type of either version of the driver, such as ObjectID, that t is or holds in pointers, slices and maps.
func bsonTypeIn(t reflect.Type) reflect.Type {
	for seen := []reflect.Type{}; !slices.Contains(seen, t); t = t.Elem() {
		seen = append(seen, t)
		isOfDriver := strings.HasPrefix(t.PkgPath(), "go.mongodb.org/mongo-driver/") && strings.Contains(t.PkgPath(), "/bson")
		if isOfDriver && !slices.Contains([]string{"M", "D", "E", "A"}, t.Name()) {
			return t
		}
		if !slices.Contains([]reflect.Kind{reflect.Pointer, reflect.Slice, reflect.Array, reflect.Map}, t.Kind()) {
			break
		}
	}
	return nil
}

package codec

import (
	jsonv2 "encoding/json/v2"
	"fmt"
	"reflect"
	"slices"
	"strconv"
	"strings"
)

// inspection is what a walk through a value has found out about its JSON. The walk ends at the first loss, and skips every part whose type
// alone shows that nothing can be found; see jsonType.needsInspection.
type inspection struct {
	isReadBack bool // the library will decode the value

	loss                *EncodeError
	stepsToLoss         []string // the last step first; prepending each to a string would copy the path once for each level
	needsPointerMethods bool     // a value that is not addressable has a marshaler with a pointer receiver
	mayNotDecode        bool     // only decoding the value can show whether its own type reads its JSON
	mayRoundIntegers    bool     // a type decodes interfaces in its own unmarshaler
}

// place describes where in the whole value a part is.
type place struct {
	depth         int
	isInInterface bool
	// hasOwnReader means that an enclosing type decodes the part in its own unmarshaler.
	hasOwnReader bool
}

// maxInspectionDepth ends the walk through a cyclic value. It exceeds the encoder's limit of 10,000 levels, even if each level has a
// pointer and an interface.
const maxInspectionDepth = 40_000

const tooDeepReason = "is cyclic, or nested too deeply"

func inspect(v any, readAs reflect.Type) *inspection {
	in := &inspection{isReadBack: readAs != nil}
	if readAs != nil && readAs.Kind() == reflect.Interface {
		in.visitUntyped(v, place{})
	} else if v != nil {
		in.visit(reflect.ValueOf(v), jsonTypeOf(reflect.TypeOf(v)), place{})
	}
	return in
}

func (in *inspection) options() jsonv2.Options {
	if in.needsPointerMethods || in.loss != nil { // after a loss, the rest of the value is unknown
		return pointerMethodOptions
	}
	return encodeOptions
}

func (in *inspection) lossWithPath() error {
	slices.Reverse(in.stepsToLoss)
	in.loss.Path = strings.Join(in.stepsToLoss, "")
	return in.loss
}

// The following methods return false once they have found a loss.

func (in *inspection) lose(format string, args ...any) bool {
	in.loss = &EncodeError{Reason: fmt.Sprintf(format, args...)}
	return false
}

func (in *inspection) addStep(step string) bool {
	in.stepsToLoss = append(in.stepsToLoss, step)
	return false
}

func (in *inspection) addIndex(i int) bool { return in.addStep("[" + strconv.Itoa(i) + "]") }

func (in *inspection) visit(v reflect.Value, t *jsonType, at place) bool {
	if !t.needsInspection {
		return true
	}
	at.depth++
	if at.depth > maxInspectionDepth {
		return in.lose(tooDeepReason)
	}
	lacksAddress := t.marshalerNeedsAddress && !v.CanAddr()
	in.needsPointerMethods = in.needsPointerMethods || lacksAddress || t.keysNeedAddress
	in.mayRoundIntegers = in.mayRoundIntegers || t.mayRoundIntegers
	in.mayNotDecode = in.mayNotDecode || t.mayNotDecode
	isDecodedByDefault := in.isReadBack && !at.isInInterface && !at.hasOwnReader
	if t.hasOnlyMarshaler && !isDecodedByDefault {
		return true
	}
	at.hasOwnReader = at.hasOwnReader || t.hasUnmarshaler
	if !in.visitContents(v, t, at) {
		return false
	}
	if t.hasOnlyMarshaler && lacksAddress && !t.hasUnmarshaler && v.CanInterface() && pointerMarshalerLosesData(v) {
		return in.lose("has type %v, whose marshaler changes or omits data; add the matching unmarshaler, or store another type", v.Type())
	}
	return true
}

func (in *inspection) visitContents(v reflect.Value, t *jsonType, at place) bool {
	switch {
	case v.Kind() == reflect.Struct:
		return in.visitFields(v, t, at)
	case v.Kind() == reflect.Interface && !v.IsNil():
		if v.Type().Implements(reflect.TypeFor[error]()) && !at.hasOwnReader { // no receiver could restore it
			return in.lose("has the interface type %v, into which JSON cannot be decoded; use a concrete type, such as a string", v.Type())
		}
		in.mayNotDecode = in.mayNotDecode || v.NumMethod() > 0
		if v.CanInterface() {
			return in.visitUntyped(v.Interface(), at)
		}
		return in.visitHeldValue(v.Elem(), at)
	case t.elem == nil:
		return true
	case v.Kind() == reflect.Pointer:
		return v.IsNil() || in.visit(v.Elem(), t.elem, at)
	case v.Kind() == reflect.Map:
		return in.visitEntries(v, t, at)
	}
	for i := range v.Len() {
		if !in.visit(v.Index(i), t.elem, at) {
			return in.addIndex(i)
		}
	}
	return true
}

func (in *inspection) visitFields(v reflect.Value, t *jsonType, at place) bool {
	dropped := firstSetField(v, t.droppedFields)
	if dropped != nil {
		in.lose("%s", dropped.reason)
		return in.addStep(dropped.step)
	}
	for _, f := range t.writtenFields {
		value, err := v.FieldByIndexErr(f.index)
		if err == nil && !in.visit(value, f.typ, at) {
			return in.addStep(f.step)
		}
	}
	return true
}

func (in *inspection) visitEntries(m reflect.Value, t *jsonType, at place) bool {
	if t.keysMayLoseData && !in.visitKeys(m) {
		return false
	}
	if !t.elem.needsInspection {
		return true
	}
	if m.Type() == reflect.TypeFor[map[string]any]() && m.CanInterface() {
		return in.visitUntyped(m.Interface(), at)
	}
	for entries := m.MapRange(); entries.Next(); {
		if !in.visit(entries.Value(), t.elem, at) {
			return in.addStep("." + fmt.Sprint(entries.Key()))
		}
	}
	return true
}

func (in *inspection) visitKeys(m reflect.Value) bool {
	dropped := jsonKeys.findDroppedField(m)
	if dropped != nil {
		in.lose("%s", dropped.reason)
		return in.addStep(dropped.step)
	}
	text, isRepeated := findRepeatedJSONKey(m, in.options())
	if isRepeated {
		return in.lose(repeatedKeyFormat, text)
	}
	return true
}

// visitUntyped is visitHeldValue with a fast path for the types that JSON decodes into. Reflection would copy each value of a map.
func (in *inspection) visitUntyped(v any, at place) bool {
	at.depth++
	if at.depth > maxInspectionDepth {
		return in.lose(tooDeepReason)
	}
	switch v := v.(type) {
	case nil, string, float64, bool, int, int64:
	case map[string]any:
		for key, value := range v {
			if !in.visitUntyped(value, at) {
				return in.addStep("." + key)
			}
		}
	case []any:
		for i, item := range v {
			if !in.visitUntyped(item, at) {
				return in.addIndex(i)
			}
		}
	default:
		return in.visitHeldValue(reflect.ValueOf(v), at)
	}
	return true
}

// visitHeldValue visits a value in an interface. It is decoded as a string, number, bool, map or slice, and never into its own type.
func (in *inspection) visitHeldValue(v reflect.Value, at place) bool {
	if !v.IsValid() {
		return true
	}
	t := jsonTypeOf(v.Type())
	if t.bsonType != nil && !isNilOrEmpty(v) {
		return in.lose("holds a %v in an interface, so it would be decoded as another type, which matches nothing in MongoDB; "+
			"use a field of that type in place of the interface", t.bsonType)
	}
	at.isInInterface = true
	return in.visit(v, t, at)
}

func isNilOrEmpty(v reflect.Value) bool {
	kind := v.Kind()
	return kind == reflect.Pointer && v.IsNil() || (kind == reflect.Slice || kind == reflect.Map) && v.Len() == 0
}

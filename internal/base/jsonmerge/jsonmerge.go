// Package jsonmerge merges the JSON of a Go value with the stored JSON that it replaces, preserving the data
// that the Go type cannot represent: unknown members, extra digits, unknown enum values.
//
// The Go type is the struct that the program commits. It may have any UnmarshalJSON method, so the package
// treats it as a black box. A merge works with three JSON texts:
//
//   - The stored text is the JSON in the database.
//   - The new text is the encoding of the value that the program commits.
//   - The re-encoded text is the stored text after decoding it into the Go type and encoding it again.
//
// A merge has three steps:
//
//  1. Compare the three texts to find stored data that the new text lacks, although the program did not change
//     it (merge.go, lists.go).
//  2. Discard the data that the Go type does read but writes in another form, such as a renamed field. Such data
//     is recognized because altering it changes the decoded value (probe.go).
//  3. Restore the rest: copy it into the new text, unless that would change the decoded value (verify.go).
//
// In case of doubt, stored data is not copied: a wrong or stale value is worse than a lost one.
package jsonmerge

import "reflect"

// Codec is the JSON encoder and decoder of the store.
type Codec interface {
	Marshal(v any) ([]byte, error)
	Unmarshal(data []byte, v any) error
}

// Type describes the Go type that the program commits.
type Type struct {
	// Struct is the struct type, not a pointer to it.
	Struct reflect.Type
	// Codec encodes and decodes pointers to the struct.
	Codec Codec
	// CustomJSON is true if the struct has UnmarshalJSON or MarshalJSON. Such a method may need the whole
	// JSON object, so members cannot be decoded separately.
	CustomJSON bool
	// ScalarKeys lists the top-level JSON keys whose string or number values the struct decodes without loss.
	ScalarKeys []string
}

// Merge returns the JSON text new, extended with the data in the stored text that typ cannot represent. new
// must be the encoding of a value of typ, and both texts must be valid JSON. The result is deterministic and
// decodes to the same value as new.
//
//   - Objects are merged member by member. Array items are merged only if they can be matched unambiguously.
//   - An unchanged value keeps its stored spelling: 1.0 is not rewritten as 1.
//   - If typ writes an unchanged value in another form, for example encrypted, the new form is used.
//   - If the program removed a value, the unknown members inside it are dropped too. They are kept only if
//     decoding them does not bring the removed value back.
func Merge(storedText, new []byte, typ Type) []byte {
	if !isObject(storedText) || !isObject(new) || typ.differsOnlyInOverwritableValues(storedText, new) {
		return new
	}
	storedObject := parseObject(storedText, nil)
	changed := typ.changedMembers(storedObject, parseObject(new, storedObject))
	if len(changed) == 0 {
		return new
	}
	part := storedText
	if !typ.CustomJSON {
		part = encodeObject(changed)
	}
	fastPathResult, ok := typ.roundTrip(part)
	// If the Go type can reproduce the stored fields that are being overwritten, they hold no unknown data.
	if ok && parseObject(fastPathResult.reencodedText, nil).containsMembers(changed) {
		return new
	}
	return typ.copyUnknownDataIntoNewJSON(storedText, new, fastPathResult)
}

// Load decodes text into a new value of typ and returns a pointer to the value. It returns false if the
// decoder fails or panics. A custom decoder may panic when Merge gives it only an excerpt of the JSON.
func (typ Type) Load(text []byte) (v any, ok bool) {
	defer func() { ok = recover() == nil && ok }()
	v = reflect.New(typ.Struct).Interface()
	return v, typ.Codec.Unmarshal(text, v) == nil
}

func (typ Type) encode(v any) (text []byte, ok bool) {
	defer func() { ok = recover() == nil && ok }()
	text, err := typ.Codec.Marshal(v)
	return text, err == nil
}

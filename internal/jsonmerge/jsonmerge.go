// Package jsonmerge merges the JSON of a Go value with the stored JSON that it replaces, preserving the data
// that the Go type cannot represent: unknown members, extra digits, unknown enum values.
//
// A type may have any UnmarshalJSON, so it is treated as a black box. The merge has three steps:
//
//  1. Compare the stored text, the base (the stored text decoded and encoded again) and the new
//     text. Each stored fragment that the new text lacks, although the program did not change it,
//     is a candidate (merge.go, lists.go).
//  2. Probe each candidate: remove or alter it in the stored text and decode again. If the result differs, the
//     type reads the fragment and writes it in another form, so the candidate is dropped (probe.go).
//  3. Patch the new text with the other candidates, except those that change its decoded value (verify.go).
//
// If a probe is inconclusive, the candidate is dropped: a wrong or stale value is worse than a lost one.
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
	// CustomJSON is true if the type has UnmarshalJSON or MarshalJSON, which need all members at once.
	CustomJSON bool
	// ScalarKeys names the top-level JSON strings and numbers that the Go type holds without loss.
	ScalarKeys []string
}

// Merge returns new, the encoding of a value of typ, with the parts of the stored text that typ cannot
// represent. Both must be valid JSON. The result decodes to the same value as new and is deterministic.
//
//   - Objects are merged by member, and arrays by the items that can be matched safely.
//   - An unchanged value keeps its stored spelling, such as 1.0 for 1.
//   - An unchanged value that typ writes in another form, such as ciphertext, gets that form.
//   - A removed value loses its unknown members, unless they can stay without restoring the value.
func Merge(text, new []byte, typ Type) []byte {
	if !isObject(text) || !isObject(new) || typ.differsOnlyInScalarKeys(text, new) {
		return new
	}
	stored := parseObject(text, nil)
	changed := typ.changedMembers(stored, parseObject(new, stored))
	if len(changed) == 0 {
		return new
	}
	part := text
	if !typ.CustomJSON {
		part = encodeObject(changed)
	}
	first, ok := typ.roundTrip(part)
	if ok && parseObject(first.reencodedText, nil).containsMembers(changed) {
		return new
	}
	return typ.mergeSlowPath(text, new, first)
}

// Load decodes text into a new value of typ and returns a pointer to the value. It returns false if the
// decoder fails or panics, as a custom decoder may on a partial snapshot.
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

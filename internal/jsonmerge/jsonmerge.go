// Package jsonmerge merges the JSON of a Go value with the stored JSON that it replaces, so that
// whatever the Go type cannot represent survives: unknown members, extra digits, unknown enum values.
//
// A type may have any UnmarshalJSON, so it is treated as a black box. The merge has three steps:
//
//  1. Compare the stored text, the base (the stored text decoded and encoded again) and the new
//     text. Each stored fragment that the new text lacks, although the program did not change it,
//     is a candidate (merge.go, lists.go).
//  2. Remove or alter each candidate in the stored text. If the type notices, it has read the
//     fragment and writes it in another form, so the candidate is dropped (unread.go).
//  3. Patch the new text with the other candidates, except those that change how it loads (verify.go).
//
// Where a test is inconclusive, the candidate is dropped: a wrong or stale value is worse than a lost one.
package jsonmerge

import "reflect"

// Codec is the JSON encoder and decoder of the store.
type Codec interface {
	Marshal(v any) ([]byte, error)
	Unmarshal(data []byte, v any) error
}

// Type describes the Go type that the program commits.
type Type struct {
	// Of is the struct type.
	Of reflect.Type
	// Codec encodes and decodes pointers to it.
	Codec Codec
	// Whole is true if the type has its own decoder or encoder, which needs all members at once.
	Whole bool
	// Plain names members that are always strings or numbers which the type holds exactly.
	Plain []string
}

// Merge returns new, the encoding of a value of typ, with the parts of the stored text that typ cannot
// represent. Both must be valid JSON. The result loads as new does, and equal arguments give equal bytes.
//
//   - Objects are merged by member, and arrays by the items that can be matched safely.
//   - An unchanged value keeps its stored spelling, such as 1.0 for 1.
//   - An unchanged value that typ writes in another form, such as ciphertext, gets that form.
//   - A removed value takes its unknown members with it, unless they can stay without bringing it back.
func Merge(text, new []byte, typ Type) []byte {
	if !isObject(text) || !isObject(new) || typ.sameButPlain(text, new) {
		return new
	}
	was := parse(text, nil)
	doubtful := typ.doubtful(was, parse(new, was))
	if len(doubtful) == 0 {
		return new
	}
	part := text
	if !typ.Whole {
		part = encode(doubtful)
	}
	first, ok := typ.read(part)
	if ok && parse(first.encoded, nil).hasAll(doubtful) {
		return new
	}
	return typ.merge(text, new, first)
}

// Load decodes text into a new value and returns a pointer to it. A decoder that panics, as it
// may on a part of a snapshot, counts as failing.
func (typ Type) Load(text []byte) (v any, ok bool) {
	defer func() { ok = recover() == nil && ok }()
	v = reflect.New(typ.Of).Interface()
	return v, typ.Codec.Unmarshal(text, v) == nil
}

func (typ Type) encode(v any) (text []byte, ok bool) {
	defer func() { ok = recover() == nil && ok }()
	text, err := typ.Codec.Marshal(v)
	return text, err == nil
}

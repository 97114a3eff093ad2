package jsonmerge

import (
	"bytes"
	"reflect"
)

// jsonRoundTripResult is a JSON text together with the result of decoding it and encoding it again.
type jsonRoundTripResult struct {
	typ                          Type
	inputText                    []byte
	decodedValue                 any
	reencodedText                []byte // decodedValue, encoded again
	reencodingToDetectRandomness *node  // decodedValue encoded a second time, on demand, to detect output that changes with every encoding
}

func (typ Type) roundTrip(text []byte) (r jsonRoundTripResult, ok bool) {
	r = jsonRoundTripResult{typ: typ, inputText: text}
	if r.decodedValue, ok = typ.Load(text); ok {
		r.reencodedText, ok = typ.encode(r.decodedValue)
	}
	if !ok {
		return jsonRoundTripResult{}, false
	}
	return r, true
}

// roundTripSkippingUndecodable decodes and re-encodes root. If that fails and the type has no custom JSON
// methods, it retries without the top-level members that do not decode.
func (typ Type) roundTripSkippingUndecodable(root *node) (jsonRoundTripResult, bool) {
	if r, ok := typ.roundTrip(root.value); ok || typ.CustomJSON {
		return r, ok
	}
	for _, child := range root.elements() {
		_, ok := typ.Load(encodeObject([]member{child.member}))
		child.omitFromDecoding = !ok
	}
	return typ.roundTrip(renderPatchedJSON(root, nil, false))
}

// isEncodingRandomised reports whether the encoding varies between calls, as ciphertext with a nonce does.
func (r *jsonRoundTripResult) isEncodingRandomised() bool {
	if r.reencodingToDetectRandomness == nil {
		second, ok := r.typ.encode(r.decodedValue)
		if !ok {
			second = r.reencodedText
		}
		r.reencodingToDetectRandomness = newTree(second)
	}
	return !bytes.Equal(bytes.TrimSpace(r.reencodedText), r.reencodingToDetectRandomness.value)
}

// equivalenceFunc reports whether two JSON texts, r.inputText and other, mean the same to the Go type.
type equivalenceFunc func(r *jsonRoundTripResult, other []byte) bool

// hasSameEncoding reports whether two JSON texts, r.inputText and other, re-encode to the same JSON.
func hasSameEncoding(r *jsonRoundTripResult, other []byte) bool {
	return r.meansSameAsInputText(other, true)
}

// decodesToSameValue reports whether two JSON texts, r.inputText and other, decode to the same Go value.
// Comparing Go values also reveals differences in data that the encoder omits or redacts.
func decodesToSameValue(r *jsonRoundTripResult, other []byte) bool {
	return r.meansSameAsInputText(other, false)
}

func (r *jsonRoundTripResult) meansSameAsInputText(other []byte, acceptSameReencodedJSON bool) bool {
	v, ok := r.typ.Load(other)
	if !ok || reflect.DeepEqual(r.decodedValue, v) {
		return ok
	}
	encoded, ok := r.typ.encode(v)
	if !ok {
		return false
	}
	equal := bytes.Equal(encoded, r.reencodedText)
	if acceptSameReencodedJSON && (equal || bytes.Equal(encoded, r.inputText)) {
		return true
	}
	if !equal && (!r.isEncodingRandomised() || !equalIgnoringRandomizedValues(newTree(r.reencodedText), r.reencodingToDetectRandomness, newTree(encoded))) {
		return false
	}
	// Compare the Go values, but ignore fields that differ on every decoding, such as the current time or a copy of the raw JSON. To find
	// those fields, decode the input once more, with different whitespace. This decoding must come last. If the clock has ticked between
	// decoding the input and decoding other, the time then also differs in control, and is ignored.
	control, ok := r.typ.Load(addSpaceAfterOpenBrackets(r.inputText))
	if !ok {
		control = r.decodedValue
	}
	return equalIgnoringNondeterministicFields(r.decodedValue, control, v)
}

// equalIgnoringRandomizedValues reports whether its first and last arguments are equal JSON, ignoring random parts
// such as ciphertext. The first two arguments must encode the same Go value: the parts in which they differ
// count as random.
func equalIgnoringRandomizedValues(first, second, other *node) bool {
	switch {
	case first.equals(second):
		return first.equals(other)
	case !first.isContainer() || len(first.elements()) != len(second.elements()):
		return true
	case len(first.elements()) != len(other.elements()):
		return false
	}
	for i, child := range first.elements() {
		again := second.elements()[i]
		compared := other.elements()[i]
		if !bytes.Equal(child.quotedName, again.quotedName) {
			return true // the map keys are random too (for example encrypted), so the members cannot be paired
		}
		if !bytes.Equal(child.quotedName, compared.quotedName) || !equalIgnoringRandomizedValues(child, again, compared) {
			return false
		}
	}
	return true
}

func addSpaceAfterOpenBrackets(text []byte) (dst []byte) {
	for s := (scanner{text: text}); s.pos < len(text); {
		switch c := text[s.pos]; c {
		case '"':
			dst = append(dst, s.scanValue()...)
			continue
		case '{', '[':
			dst = append(dst, c, ' ')
		default:
			dst = append(dst, c)
		}
		s.pos++
	}
	return dst
}

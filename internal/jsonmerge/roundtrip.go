package jsonmerge

import (
	"bytes"
	"reflect"
)

// roundTrip is a JSON text together with the result of decoding it and encoding it again.
type roundTrip struct {
	typ            Type
	text           []byte
	value          any    // the result of decoding text
	encoded        []byte // the result of encoding value
	secondEncoding *node  // a second encoding of value, computed lazily to detect randomised output
}

func (typ Type) roundTrip(text []byte) (r roundTrip, ok bool) {
	r = roundTrip{typ: typ, text: text}
	if r.value, ok = typ.Load(text); ok {
		r.encoded, ok = typ.encode(r.value)
	}
	if !ok {
		return roundTrip{}, false
	}
	return r, true
}

// roundTripTree round-trips root. On failure it retries without the undecodable top-level members.
func (typ Type) roundTripTree(root *node) (roundTrip, bool) {
	if r, ok := typ.roundTrip(root.value); ok || typ.CustomJSON {
		return r, ok
	}
	for _, child := range root.elements() {
		_, ok := typ.Load(encodeObject([]member{child.member}))
		child.skipped = !ok
	}
	return typ.roundTrip(render(root, nil, false))
}

// isRandomised reports whether the encoding differs from call to call, as ciphertext with a nonce does.
func (r *roundTrip) isRandomised() bool {
	if r.secondEncoding == nil {
		second, ok := r.typ.encode(r.value)
		if !ok {
			second = r.encoded
		}
		r.secondEncoding = newTree(second)
	}
	return !bytes.Equal(bytes.TrimSpace(r.encoded), r.secondEncoding.value)
}

// comparison reports whether the Go type treats other as equivalent to r.text.
type comparison func(r *roundTrip, other []byte) bool

// sameEncoding compares two texts by the JSON that the type writes after decoding them.
func sameEncoding(r *roundTrip, other []byte) bool { return r.isEquivalent(other, true) }

// sameValue compares two texts by their decoded values. It is stricter than sameEncoding if the encoder omits
// or redacts data.
func sameValue(r *roundTrip, other []byte) bool { return r.isEquivalent(other, false) }

func (r *roundTrip) isEquivalent(other []byte, byEncoding bool) bool {
	v, ok := r.typ.Load(other)
	if !ok || reflect.DeepEqual(r.value, v) {
		return ok
	}
	encoded, ok := r.typ.encode(v)
	if !ok {
		return false
	}
	equal := bytes.Equal(encoded, r.encoded)
	if byEncoding && (equal || bytes.Equal(encoded, r.text)) {
		return true
	}
	if !equal && (!r.isRandomised() || !equalWhereStable(newTree(r.encoded), r.secondEncoding, newTree(encoded))) {
		return false
	}
	// Decode the control last, so that it also differs if the decoder reads a clock that has advanced.
	control, ok := r.typ.Load(withExtraSpaces(r.text))
	if !ok {
		control = r.value
	}
	return equalContent(r.value, control, v)
}

// equalWhereStable reports whether other equals first wherever two encodings, first and second, agree.
func equalWhereStable(first, second, other *node) bool {
	switch {
	case first.equals(second):
		return first.equals(other)
	case !first.isContainer() || len(first.elements()) != len(second.elements()):
		return true
	case len(first.elements()) != len(other.elements()):
		return false
	}
	for i, child := range first.elements() {
		again, compared := second.elements()[i], other.elements()[i]
		if !bytes.Equal(child.key, again.key) {
			return true // randomised keys are in random order
		}
		if !bytes.Equal(child.key, compared.key) || !equalWhereStable(child, again, compared) {
			return false
		}
	}
	return true
}

// withExtraSpaces returns text with a space after every opening brace and bracket.
func withExtraSpaces(text []byte) (dst []byte) {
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

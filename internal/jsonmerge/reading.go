package jsonmerge

import (
	"bytes"
	"reflect"
)

// reading is a text as the type sees it.
type reading struct {
	typ     Type
	text    []byte
	value   any    // text, decoded
	encoded []byte // value, encoded
	second  *node  // value, encoded once more; nil until it is needed
}

func (typ Type) read(text []byte) (r reading, ok bool) {
	r = reading{typ: typ, text: text}
	if r.value, ok = typ.Load(text); ok {
		r.encoded, ok = typ.encode(r.value)
	}
	if !ok {
		return reading{}, false
	}
	return r, true
}

// readTree reads root. If it does not load, the members that do not load on their own are skipped.
func (typ Type) readTree(root *node) (reading, bool) {
	if r, ok := typ.read(root.value); ok || typ.Whole {
		return r, ok
	}
	for _, kid := range root.kids() {
		_, ok := typ.Load(encode([]member{kid.member}))
		kid.skipped = !ok
	}
	return typ.read(render(root, nil, false))
}

// randomised reports whether the encoding differs from call to call, as ciphertext with a nonce does.
func (r *reading) randomised() bool {
	if r.second == nil {
		second, ok := r.typ.encode(r.value)
		if !ok {
			second = r.encoded
		}
		r.second = newTree(second)
	}
	return !bytes.Equal(bytes.TrimSpace(r.encoded), r.second.value)
}

// comparison reports whether the type takes another text for the one that it has read.
type comparison func(r *reading, other []byte) bool

// sameEncoding is the comparison by what the type would write.
func sameEncoding(r *reading, other []byte) bool { return r.same(other, true) }

// sameValue is the comparison by what the type holds, which is more if its encoder omits or redacts something.
func sameValue(r *reading, other []byte) bool { return r.same(other, false) }

func (r *reading) same(other []byte, encodingDecides bool) bool {
	v, ok := r.typ.Load(other)
	if !ok || reflect.DeepEqual(r.value, v) {
		return ok
	}
	encoded, ok := r.typ.encode(v)
	if !ok {
		return false
	}
	equal := bytes.Equal(encoded, r.encoded)
	if encodingDecides && (equal || bytes.Equal(encoded, r.text)) {
		return true
	}
	if !equal && (!r.randomised() || !equalWhereStable(newTree(r.encoded), r.second, newTree(encoded))) {
		return false
	}
	// The control is decoded last, so that it differs too if a clock that the decoder reads has advanced.
	control, ok := r.typ.Load(spaced(r.text))
	if !ok {
		control = r.value
	}
	return equalContent(r.value, control, v)
}

// equalWhereStable compares other with two encodings of one value, wherever those agree.
func equalWhereStable(first, second, other *node) bool {
	switch {
	case first.equals(second):
		return first.equals(other)
	case !first.isContainer() || len(first.kids()) != len(second.kids()):
		return true
	case len(first.kids()) != len(other.kids()):
		return false
	}
	for i, kid := range first.kids() {
		again, compared := second.kids()[i], other.kids()[i]
		if !bytes.Equal(kid.key, again.key) {
			return true // randomised keys are in random order
		}
		if !bytes.Equal(kid.key, compared.key) || !equalWhereStable(kid, again, compared) {
			return false
		}
	}
	return true
}

// spaced returns text with a space in every object and array.
func spaced(text []byte) (dst []byte) {
	for s := (scanner{text: text}); s.at < len(text); {
		switch c := text[s.at]; c {
		case '"':
			dst = append(dst, s.value()...)
			continue
		case '{', '[':
			dst = append(dst, c, ' ')
		default:
			dst = append(dst, c)
		}
		s.at++
	}
	return dst
}

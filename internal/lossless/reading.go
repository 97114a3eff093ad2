package lossless

import (
	"bytes"
	"reflect"
	"slices"
	"strings"
)

// reading is a text as the type sees it.
type reading struct {
	typ     Type
	text    []byte
	value   any    // text, decoded
	encoded []byte // value, encoded
	second  []byte // value, encoded once more; nil until it is needed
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
		var ok bool
		if r.second, ok = r.typ.encode(r.value); !ok {
			r.second = r.encoded
		}
	}
	return !bytes.Equal(r.encoded, r.second)
}

// comparison reports whether the type takes another text for the one that it has read.
type comparison func(r *reading, other []byte) bool

// sameEncoding is the comparison by what the type would write.
func sameEncoding(r *reading, other []byte) bool { return r.same(other, true) }

// sameValue is the comparison by what the type holds, which is more if its encoder redacts something.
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
	if !equal && (!r.randomised() || !equalWhereStable(newTree(r.encoded), newTree(r.second), newTree(encoded))) {
		return false
	}
	// Only the Go values differ. That means nothing if a mere space changes them too, as it does
	// in a type that retains its input.
	control, ok := r.typ.Load(spaceAtDifference(r.text, other))
	return ok && !reflect.DeepEqual(r.value, control)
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
		if !equalWhereStable(kid, second.kids()[i], other.kids()[i]) {
			return false
		}
	}
	return true
}

// spaceAtDifference returns text with a space at the last token boundary before it differs from other.
func spaceAtDifference(text, other []byte) []byte {
	common := 0
	for common < min(len(text), len(other)) && text[common] == other[common] {
		common++
	}
	boundary := 0
	for s := (scanner{text: text}); s.at <= common && s.at < len(text); {
		c := text[s.at]
		if strings.IndexByte(",]}", c) >= 0 || s.at > 0 && strings.IndexByte("{[,:", text[s.at-1]) >= 0 {
			boundary = s.at
		}
		if c == '"' {
			s.quoted()
		} else {
			s.at++
		}
	}
	return slices.Concat(text[:boundary], []byte{' '}, text[boundary:])
}

// unnoticed returns patches of root, the tree that r has read, which the type does not notice when
// they are applied together.
func (r *reading) unnoticed(root *node, patches []*patch, same comparison) []*patch {
	if len(patches) > few {
		if same(r, render(root, patches, false)) {
			return patches
		}
		// Bisection decodes the whole text for each noticed patch, which is quadratic if many are.
		patches = slices.DeleteFunc(slices.Clone(patches), func(p *patch) bool { return r.typ.noticesAlone(p, same) })
	}
	return r.bisect(root, nil, patches, same)
}

func (r *reading) bisect(root *node, accepted, patches []*patch, same comparison) []*patch {
	if len(patches) == 0 {
		return accepted
	}
	if all := slices.Concat(accepted, patches); same(r, render(root, all, false)) {
		return all
	}
	if len(patches) == 1 {
		return accepted
	}
	half := len(patches) / 2
	return r.bisect(root, r.bisect(root, accepted, patches[:half], same), patches[half:], same)
}

// noticesAlone tests one patch in a small text. It returns false if that text does not load.
func (typ Type) noticesAlone(p *patch, same comparison) bool {
	r, ok := typ.read(isolate(p.at, p.at.key, p.at.value))
	if !ok {
		return false
	}
	if p.key != nil {
		return !same(&r, isolate(p.at, p.key, p.at.value))
	}
	return !same(&r, isolate(p.at, p.at.key, p.value))
}

package jsonmerge

import (
	"bytes"
	"reflect"
	"slices"
)

// In this file n is the new text.

// harmless returns the patches with which the new text still loads as the committed value.
func (m *merger) harmless(n *node, byKind *[kinds][]*patch) []*patch {
	typ, content := m.stored.typ, slices.Concat(byKind[hidden], byKind[otherForm])
	all := slices.Concat(content, byKind[spelling], byKind[verbatim])
	if len(all) == 0 || m.loadsEqual(n, all) {
		return all
	}
	want, ok := typ.readTree(n)
	if !bytes.Equal(want.encoded, n.value) && typ.encodesAs(render(n, all, true), n.value) {
		return all // the type does not read back what it writes, except with the patches
	}
	if !ok {
		return nil
	}
	verifiable := func(patches []*patch) []*patch {
		return slices.DeleteFunc(patches, func(p *patch) bool { return p.at.withinSkipped() })
	}
	accepted := want.unnoticed(n, nil, verifiable(content), sameValue)
	// A type may hold a spelling that it does not write, such as the scale of a decimal.
	accepted = want.unnoticed(n, accepted, verifiable(byKind[spelling]), sameEncoding)
	// These only restore order and spaces, unless they contain a patch that was rejected.
	return want.unnoticed(n, accepted, verifiable(byKind[verbatim]), sameValue)
}

// loadsEqual is the quick test that the patches leave the Go value as it is. Unless the type needs
// the whole text, it decodes only the patched members.
func (m *merger) loadsEqual(n *node, patches []*patch) bool {
	typ := m.stored.typ
	n.skipAll(!typ.Whole)
	defer n.skipAll(false)
	for _, p := range patches {
		for at := p.at; at != nil; at = at.parent {
			at.skipped = false
		}
	}
	want, ok := typ.Load(render(n, nil, false))
	if !ok {
		return false
	}
	got := m.stored.value
	if patched := render(n, patches, false); !bytes.Equal(patched, m.stored.text) {
		got, ok = typ.Load(patched)
	}
	return ok && reflect.DeepEqual(want, got)
}

// withZeros renders the new text with the patches, and with the zeros in whose absence the decoder
// would use a default.
func (typ Type) withZeros(n *node, patches, zeros []*patch) []byte {
	merged := render(n, patches, true)
	if len(zeros) == 0 {
		return merged
	}
	r, ok := typ.read(merged)
	if !ok || bytes.Equal(r.encoded, n.value) {
		return merged
	}
	// A default shows as a member that n lacks, even if the encoding is randomised elsewhere.
	again := newTree(r.encoded)
	defaults := slices.DeleteFunc(slices.Clone(zeros), func(p *patch) bool { return p.at.in(again) == nil })
	some := render(n, slices.Concat(patches, defaults), true)
	if r, ok = typ.read(some); ok {
		merged = some
	}
	// A zero may also override a default from under another name.
	if all := render(n, slices.Concat(patches, zeros), true); !bytes.Equal(r.encoded, n.value) && typ.encodesAs(all, n.value) {
		return all
	}
	return merged
}

func (typ Type) encodesAs(text, want []byte) bool {
	r, ok := typ.read(text)
	return ok && bytes.Equal(r.encoded, want)
}

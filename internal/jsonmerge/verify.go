package jsonmerge

import (
	"bytes"
	"reflect"
	"slices"
)

// safePatches returns the patches with which the new text, n, still decodes to the committed value.
func (m *merger) safePatches(n *node, byKind *[numKinds][]*patch) []*patch {
	typ, content := m.stored.typ, slices.Concat(byKind[kindUnwritten], byKind[kindOtherForm])
	all := slices.Concat(content, byKind[kindSpelling], byKind[kindVerbatim])
	if len(all) == 0 || m.patchesKeepValue(n, all) {
		return all
	}
	want, ok := typ.roundTripTree(n)
	if !bytes.Equal(want.encoded, n.value) && typ.roundTripsTo(render(n, all, true), n.value) {
		return all // the type's output round-trips only with the patches applied
	}
	if !ok {
		return nil
	}
	verifiable := func(patches []*patch) []*patch {
		return slices.DeleteFunc(patches, func(p *patch) bool { return p.target.isInSkippedMember() })
	}
	accepted := want.acceptNeutral(n, nil, verifiable(content), sameValue)
	// A type may hold a spelling that it does not write, such as the scale of a decimal.
	accepted = want.acceptNeutral(n, accepted, verifiable(byKind[kindSpelling]), sameEncoding)
	// Verbatim patches only restore order and whitespace, unless they contain a rejected patch.
	return want.acceptNeutral(n, accepted, verifiable(byKind[kindVerbatim]), sameValue)
}

// patchesKeepValue is a fast check that the patches do not change the decoded value of n. Unless the type has
// custom JSON methods, it decodes only the patched members.
func (m *merger) patchesKeepValue(n *node, patches []*patch) bool {
	typ := m.stored.typ
	n.setChildrenSkipped(!typ.CustomJSON)
	defer n.setChildrenSkipped(false)
	for _, p := range patches {
		for at := p.target; at != nil; at = at.parent {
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

// renderWithZeros renders the new text, n, with the patches and with those zero values that the decoder would
// otherwise replace by a default.
func (typ Type) renderWithZeros(n *node, patches, zeros []*patch) []byte {
	merged := render(n, patches, true)
	if len(zeros) == 0 {
		return merged
	}
	r, ok := typ.roundTrip(merged)
	if !ok || bytes.Equal(r.encoded, n.value) {
		return merged
	}
	// An applied default appears as a member that n lacks, even if the encoding is randomised elsewhere.
	reencoded := newTree(r.encoded)
	defaults := slices.DeleteFunc(slices.Clone(zeros), func(p *patch) bool { return p.target.counterpartIn(reencoded) == nil })
	withOverrides := render(n, slices.Concat(patches, defaults), true)
	if r, ok = typ.roundTrip(withOverrides); ok {
		merged = withOverrides
	}
	// A zero value may also override the default of a member with another name.
	if all := render(n, slices.Concat(patches, zeros), true); !bytes.Equal(r.encoded, n.value) && typ.roundTripsTo(all, n.value) {
		return all
	}
	return merged
}

func (typ Type) roundTripsTo(text, want []byte) bool {
	r, ok := typ.roundTrip(text)
	return ok && bytes.Equal(r.encoded, want)
}

package jsonmerge

import (
	"bytes"
	"reflect"
	"slices"
)

// selectSafePatches returns the patches with which the new text, n, still decodes to the committed value.
func (m *merger) selectSafePatches(n *node, byKind *[numCandidateKinds][]*patch) []*patch {
	typ, content := m.storedRoundTrip.typ, slices.Concat(byKind[kindUnencodedMember], byKind[kindEncodedDifferently])
	all := slices.Concat(content, byKind[kindStoredSpelling], byKind[kindUnchangedContainer])
	if len(all) == 0 || m.patchesKeepValue(n, all) {
		return all
	}
	want, ok := typ.roundTripSkippingUndecodable(n)
	if !bytes.Equal(want.reencodedText, n.value) && typ.roundTripsTo(render(n, all, true), n.value) {
		return all // the Go type reads its own output back unchanged only with the patches applied
	}
	if !ok {
		return nil
	}
	verifiable := func(patches []*patch) []*patch {
		return slices.DeleteFunc(patches, func(p *patch) bool { return p.target.isInOmittedMember() })
	}
	accepted := want.appendNeutralPatches(n, nil, verifiable(content), decodesToSameValue)
	// Compare by encoding: a Go value may hold a spelling that it does not encode, such as a decimal's scale.
	accepted = want.appendNeutralPatches(n, accepted, verifiable(byKind[kindStoredSpelling]), hasSameEncoding)
	// These patches restore whole objects and arrays as stored. That changes only order and whitespace,
	// unless the stored text includes a fragment that was rejected above.
	return want.appendNeutralPatches(n, accepted, verifiable(byKind[kindUnchangedContainer]), decodesToSameValue)
}

// patchesKeepValue is a fast check that the patches do not change the decoded value of n. Unless the type has
// custom JSON methods, it decodes only the patched members.
func (m *merger) patchesKeepValue(n *node, patches []*patch) bool {
	typ := m.storedRoundTrip.typ
	n.setChildrenOmitted(!typ.CustomJSON)
	defer n.setChildrenOmitted(false)
	for _, p := range patches {
		for at := p.target; at != nil; at = at.parent {
			at.omitFromDecoding = false
		}
	}
	want, ok := typ.Load(render(n, nil, false))
	if !ok {
		return false
	}
	got := m.storedRoundTrip.decodedValue
	if patched := render(n, patches, false); !bytes.Equal(patched, m.storedRoundTrip.inputText) {
		got, ok = typ.Load(patched)
	}
	return ok && reflect.DeepEqual(want, got)
}

// renderWithZeroOverrides renders the new text, n, with the patches and with those stored zero values that
// the decoder would otherwise replace by a default.
func (typ Type) renderWithZeroOverrides(n *node, patches, zeros []*patch) []byte {
	merged := render(n, patches, true)
	if len(zeros) == 0 {
		return merged
	}
	r, ok := typ.roundTrip(merged)
	if !ok || bytes.Equal(r.reencodedText, n.value) {
		return merged
	}
	// If the decoder applied a default, the re-encoded text has a member that n lacks. Look for such members,
	// because comparing whole texts fails if the encoding is randomised.
	reencoded := newTree(r.reencodedText)
	defaults := slices.DeleteFunc(slices.Clone(zeros), func(p *patch) bool { return p.target.counterpartIn(reencoded) == nil })
	withOverrides := render(n, slices.Concat(patches, defaults), true)
	if r, ok = typ.roundTrip(withOverrides); ok {
		merged = withOverrides
	}
	// A zero value may also override the default of a member with another name.
	if all := render(n, slices.Concat(patches, zeros), true); !bytes.Equal(r.reencodedText, n.value) && typ.roundTripsTo(all, n.value) {
		return all
	}
	return merged
}

func (typ Type) roundTripsTo(text, want []byte) bool {
	r, ok := typ.roundTrip(text)
	return ok && bytes.Equal(r.reencodedText, want)
}

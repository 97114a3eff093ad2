package jsonmerge

import (
	"bytes"
	"reflect"
	"slices"
)

// selectSafePatches returns the patches that can be applied to the new JSON without changing the value that
// it decodes to.
func (m *merger) selectSafePatches(newRoot *node, byKind *[numStoredDataKinds][]*patch) []*patch {
	typ, content := m.storedRoundTrip.typ, slices.Concat(byKind[kindMemberMissingFromEncoding], byKind[kindEncodedDifferently])
	all := slices.Concat(content, byKind[kindSpelledDifferently], byKind[kindUnchangedContainer])
	if len(all) == 0 || m.patchesPreserveDecodedValue(newRoot, all) {
		return all
	}
	want, ok := typ.roundTripSkippingUndecodable(newRoot)
	if !bytes.Equal(want.reencodedText, newRoot.value) && typ.roundTripsTo(renderPatchedJSON(newRoot, all, true), newRoot.value) {
		return all // the patched JSON decodes and re-encodes to exactly the new JSON, so the patches are safe
	}
	if !ok {
		return nil
	}
	verifiable := func(patches []*patch) []*patch {
		return slices.DeleteFunc(patches, func(p *patch) bool { return p.target.isOmittedFromDecoding() })
	}
	accepted := want.appendValuePreservingPatches(newRoot, nil, verifiable(content), decodesToSameValue)
	// Edits that only change spelling, such as 1 to 1.0, are safe if the JSON re-encodes the same. Comparing
	// Go values would be too strict, because a decimal type may hold 1 and 1.0 differently in memory.
	accepted = want.appendValuePreservingPatches(newRoot, accepted, verifiable(byKind[kindSpelledDifferently]), hasSameEncoding)
	// Finally, copy unchanged objects and arrays from the stored JSON, to keep their order and whitespace.
	// Test these copies too, because they could include data that was rejected above.
	return want.appendValuePreservingPatches(newRoot, accepted, verifiable(byKind[kindUnchangedContainer]), decodesToSameValue)
}

// patchesPreserveDecodedValue reports whether the new JSON decodes to the same value with and without the patches. For
// speed, it decodes only the patched top-level members, unless the type has custom JSON methods.
func (m *merger) patchesPreserveDecodedValue(newRoot *node, patches []*patch) bool {
	typ := m.storedRoundTrip.typ
	newRoot.setChildrenOmittedFromDecoding(!typ.CustomJSON)
	defer newRoot.setChildrenOmittedFromDecoding(false)
	for _, p := range patches {
		for at := p.target; at != nil; at = at.parent {
			at.omitFromDecoding = false
		}
	}
	want, ok := typ.Load(renderPatchedJSON(newRoot, nil, false))
	if !ok {
		return false
	}
	got := m.storedRoundTrip.decodedValue
	if patched := renderPatchedJSON(newRoot, patches, false); !bytes.Equal(patched, m.storedRoundTrip.inputText) {
		got, ok = typ.Load(patched)
	}
	return ok && reflect.DeepEqual(want, got)
}

// renderWithZerosOverridingDefaults returns the new JSON with the patches applied. It also keeps a stored zero that
// the encoder omits, such as "retries":0, if the decoder would otherwise apply a default.
func (typ Type) renderWithZerosOverridingDefaults(newRoot *node, patches, zeros []*patch) []byte {
	merged := renderPatchedJSON(newRoot, patches, true)
	if len(zeros) == 0 {
		return merged
	}
	r, ok := typ.roundTrip(merged)
	if !ok || bytes.Equal(r.reencodedText, newRoot.value) {
		return merged
	}
	// If an omitted zero member reappears after decoding and encoding, the decoder gave it a default, so keep
	// the stored zero. Comparing whole texts would not work, because ciphertext differs every time.
	reencoded := newTree(r.reencodedText)
	defaults := slices.DeleteFunc(slices.Clone(zeros), func(p *patch) bool { return p.target.findAtSamePathIn(reencoded) == nil })
	withOverrides := renderPatchedJSON(newRoot, slices.Concat(patches, defaults), true)
	if r, ok = typ.roundTrip(withOverrides); ok {
		merged = withOverrides
	}
	// A decoder may also apply a default to one member because another member is missing. So try restoring
	// every zero-valued member of the stored JSON that the encoder omitted.
	if all := renderPatchedJSON(newRoot, slices.Concat(patches, zeros), true); !bytes.Equal(r.reencodedText, newRoot.value) && typ.roundTripsTo(all, newRoot.value) {
		return all
	}
	return merged
}

func (typ Type) roundTripsTo(text, want []byte) bool {
	r, ok := typ.roundTrip(text)
	return ok && bytes.Equal(r.reencodedText, want)
}

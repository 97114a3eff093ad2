package jsonmerge

import (
	"bytes"
	"reflect"
	"slices"
)

// selectSafePatches returns the patches that can be applied to the new JSON without changing the value that
// it decodes to.
func (m *merger) selectSafePatches(newRoot *node, byKind *[numJSONDifferenceKinds][]*patch) []*patch {
	typ := m.storedRoundTrip.typ
	content := slices.Concat(byKind[storedMemberNotWrittenByStruct], byKind[storedValueChangedByReencoding])
	all := slices.Concat(content, byKind[sameMeaningDifferentJSONText], byKind[storedContainerUnchanged])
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
	// Restore a stored spelling, such as 1.0 for 1, if both spellings give the same JSON when decoded and
	// encoded again. Comparing the decoded values is too strict: a decimal type may hold 1 and 1.0
	// differently.
	accepted = want.appendValuePreservingPatches(newRoot, accepted, verifiable(byKind[sameMeaningDifferentJSONText]), hasSameEncoding)
	// Copy unchanged objects and arrays from the stored JSON, to keep their order and whitespace. Skip any
	// copy that changes the decoded value, as it may bring back stored data that earlier steps left out.
	return want.appendValuePreservingPatches(newRoot, accepted, verifiable(byKind[storedContainerUnchanged]), decodesToSameValue)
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

// renderKeepingNeededStoredZeros applies the patches to newRoot and returns the JSON. It also restores
// stored zeros that the encoder left out, such as "retries":0, if a missing member would decode to a default.
func (typ Type) renderKeepingNeededStoredZeros(newRoot *node, patches, storedZeroPatches []*patch) []byte {
	merged := renderPatchedJSON(newRoot, patches, true)
	if len(storedZeroPatches) == 0 {
		return merged
	}
	r, ok := typ.roundTrip(merged)
	if !ok || bytes.Equal(r.reencodedText, newRoot.value) {
		return merged
	}
	// The merged JSON lacks the zero-valued members. If decoding and encoding it adds such a member, the
	// decoder set a default, so restore the zero. Check only for presence, because encrypted values differ
	// every time.
	reencoded := newTree(r.reencodedText)
	defaults := slices.DeleteFunc(slices.Clone(storedZeroPatches), func(p *patch) bool { return p.target.findAtSamePathIn(reencoded) == nil })
	withOverrides := renderPatchedJSON(newRoot, slices.Concat(patches, defaults), true)
	if r, ok = typ.roundTrip(withOverrides); ok {
		merged = withOverrides
	}
	// A decoder may set a default for member A because member B is missing, which the check above cannot
	// detect. So if decoding and encoding still changes the JSON, try restoring all the stored zeros.
	if all := renderPatchedJSON(newRoot, slices.Concat(patches, storedZeroPatches), true); !bytes.Equal(r.reencodedText, newRoot.value) && typ.roundTripsTo(all, newRoot.value) {
		return all
	}
	return merged
}

func (typ Type) roundTripsTo(text, want []byte) bool {
	r, ok := typ.roundTrip(text)
	return ok && bytes.Equal(r.reencodedText, want)
}

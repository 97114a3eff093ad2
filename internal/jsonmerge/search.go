package jsonmerge

import "slices"

// decodeBudget is the number of bytes that a search may still decode. The limit keeps the cost of a merge
// linear even if the Go type cannot decode parts of the text on their own.
type decodeBudget int

const (
	decodeBudgetPerInputByte = 128     // enough to find a few value-changing patches by bisection
	minDecodeBudgetBytes     = 1 << 20 // enough to test every patch of a small text
)

func newDecodeBudget(text []byte) *decodeBudget {
	b := decodeBudget(minDecodeBudgetBytes + decodeBudgetPerInputByte*len(text))
	return &b
}

// chargeForProbe deducts the cost of testing one altered text, which takes two decodings.
func (b *decodeBudget) chargeForProbe(text []byte) { *b -= decodeBudget(2 * len(text)) }

func (b *decodeBudget) isExhausted() bool { return *b <= 0 }

// appendNeutralPatches appends to accepted the patches that, applied together to root (r.inputText, parsed),
// leave the decoded result the same. Patches still untested when the decodeBudget runs out are rejected.
func (r *roundTrip) appendNeutralPatches(root *node, accepted, patches []*patch, same equivalenceFunc) []*patch {
	if len(patches) > smallCollectionSize {
		if all := slices.Concat(accepted, patches); same(r, render(root, all, false)) {
			return all
		}
		// Bisection decodes the whole text per rejected patch, so first test each patch in a minimal text.
		retries := newDecodeBudget(r.inputText)
		patches = slices.DeleteFunc(slices.Clone(patches), func(p *patch) bool { return r.typ.hasEffectInIsolation(p, same, retries) })
		// Test deeply nested patches last, so that a long list cannot use up the budget of its neighbours.
		slices.SortStableFunc(patches, func(a, b *patch) int { return a.target.depth() - b.target.depth() })
	}
	return r.acceptPatchesByBisection(root, accepted, patches, same, newDecodeBudget(r.inputText))
}

func (r *roundTrip) acceptPatchesByBisection(root *node, accepted, patches []*patch, same equivalenceFunc, b *decodeBudget) []*patch {
	if len(patches) == 0 || b.isExhausted() {
		return accepted
	}
	b.chargeForProbe(r.inputText)
	if all := slices.Concat(accepted, patches); same(r, render(root, all, false)) {
		return all
	}
	if len(patches) == 1 {
		return accepted
	}
	half := len(patches) / 2
	return r.acceptPatchesByBisection(root, r.acceptPatchesByBisection(root, accepted, patches[:half], same, b), patches[half:], same, b)
}

// hasEffectInIsolation reports whether p changes the decoded result of a minimal text that contains the
// patched node. It returns false if no such text decodes.
func (typ Type) hasEffectInIsolation(p *patch, same equivalenceFunc, retries *decodeBudget) bool {
	r, fullLevels, ok := typ.roundTripIsolated(p.target, retries)
	if !ok {
		return false
	}
	if p.newKey != nil {
		return !same(&r, buildIsolatedText(p.target, p.newKey, p.target.value, fullLevels))
	}
	return !same(&r, buildIsolatedText(p.target, p.target.quotedName, p.newValue, fullLevels))
}

// roundTripIsolated decodes and re-encodes a minimal text containing n. A decoder may require other members,
// so each retry includes all members of one more ancestor. fullLevels counts those ancestors.
func (typ Type) roundTripIsolated(n *node, retries *decodeBudget) (r roundTrip, fullLevels int, ok bool) {
	r, ok = typ.roundTrip(buildIsolatedText(n, n.quotedName, n.value, 0))
	for p := n.parent; !ok && p != nil && !retries.isExhausted(); p = p.parent {
		if fullLevels++; p.startsWith('{') {
			text := buildIsolatedText(n, n.quotedName, n.value, fullLevels)
			retries.chargeForProbe(text)
			r, ok = typ.roundTrip(text)
		}
	}
	return r, fullLevels, ok
}

// maxSiblingBytes is the size of the largest sibling member that buildIsolatedText keeps. A short sibling may
// be a type tag or a schema version that the decoder needs.
const maxSiblingBytes = 64

// buildIsolatedText returns a minimal text with key and value at the path of n, so that testing every item of
// a long list takes linear time in total. Enclosing arrays lose their other items. Enclosing objects keep
// only a few short members, except for the nearest fullLevels ancestors, which keep all.
func buildIsolatedText(n *node, key, value []byte, fullLevels int) []byte {
	for p := n.parent; p != nil; n, p, key, fullLevels = p, p.parent, p.quotedName, fullLevels-1 {
		if value == nil && !p.isContainer() {
			value = p.value
			continue
		}
		opening, closing := p.brackets()
		text, siblings := []byte{opening}, p.elements()
		if fullLevels <= 0 || !p.startsWith('{') {
			siblings = siblings[:min(smallCollectionSize, len(siblings))]
		}
		for _, sibling := range siblings {
			if p.startsWith('{') && sibling != n && !sibling.omitFromDecoding && (fullLevels > 0 || len(sibling.value) <= maxSiblingBytes) {
				text = appendElement(text, sibling.quotedName, sibling.value)
			}
		}
		value = append(appendElement(text, key, value), closing)
	}
	return value
}

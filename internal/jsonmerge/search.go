package jsonmerge

import "slices"

// decodeBudget is the number of JSON bytes that may still be decoded while testing patches. Some Go types
// must decode the whole text for every patch, which would take quadratic time without this limit.
type decodeBudget int

const (
	decodeBudgetPerInputByte = 128     // enough for a binary search to find a few patches that change the decoded value
	minDecodeBudgetBytes     = 1 << 20 // enough to test every patch of a small text
)

func newDecodeBudget(text []byte) *decodeBudget {
	b := decodeBudget(minDecodeBudgetBytes + decodeBudgetPerInputByte*len(text))
	return &b
}

// chargeForProbe deducts the cost of testing one patched JSON text. A test decodes the text twice.
func (b *decodeBudget) chargeForProbe(text []byte) { *b -= decodeBudget(2 * len(text)) }

func (b *decodeBudget) isExhausted() bool { return *b <= 0 }

// appendValuePreservingPatches extends the accepted list with the patches that, applied together, leave the
// decoded Go value unchanged. The root node must be the parsed r.inputText. If the decoding budget runs out,
// the untested patches are rejected.
func (r *roundTrip) appendValuePreservingPatches(root *node, accepted, patches []*patch, same equivalenceFunc) []*patch {
	if len(patches) > smallCollectionSize {
		if all := slices.Concat(accepted, patches); same(r, render(root, all, false)) {
			return all
		}
		// Finding a patch that changes the decoded value is costly with the binary search below, which
		// decodes the whole text. So first test each patch on a small excerpt, and drop those that fail.
		retries := newDecodeBudget(r.inputText)
		patches = slices.DeleteFunc(slices.Clone(patches), func(p *patch) bool { return r.typ.hasEffectInIsolation(p, same, retries) })
		// Test deeply nested patches last. Otherwise the items of one long list could use up the decoding
		// budget before the members next to the list are tested.
		slices.SortStableFunc(patches, func(a, b *patch) int { return a.target.depth() - b.target.depth() })
	}
	return r.acceptPatchesByBisection(root, accepted, patches, same, newDecodeBudget(r.inputText))
}

func (r *roundTrip) acceptPatchesByBisection(root *node, accepted, patches []*patch, same equivalenceFunc, budget *decodeBudget) []*patch {
	if len(patches) == 0 || budget.isExhausted() {
		return accepted
	}
	budget.chargeForProbe(r.inputText)
	if all := slices.Concat(accepted, patches); same(r, render(root, all, false)) {
		return all
	}
	if len(patches) == 1 {
		return accepted
	}
	half := len(patches) / 2
	return r.acceptPatchesByBisection(root, r.acceptPatchesByBisection(root, accepted, patches[:half], same, budget), patches[half:], same, budget)
}

// hasEffectInIsolation reports whether the patch p changes the decoded value. For speed, it tests p on a
// minimal JSON text that has little more than the patched node. It returns false if no such text can be
// decoded.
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

// roundTripIsolated decodes and re-encodes a small excerpt of the JSON text around a node. If decoding fails,
// it widens the excerpt to all members of the parent, then of the grandparent, and so on. It also returns the
// number of levels by which it widened the excerpt.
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

// buildIsolatedText returns a small excerpt of the JSON text around a node, with the node's key and value
// replaced. Excerpts avoid decoding a whole list to test each item. Enclosing arrays lose their other items.
// Enclosing objects keep only a few short members, except in the nearest fullLevels levels, where they keep
// all.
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

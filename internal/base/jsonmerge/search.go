package jsonmerge

import "slices"

// decodeByteBudget limits how many JSON bytes a merge may decode to test whether its patches are safe. Each test
// may decode the whole text, so without a limit a merge could take quadratic time.
type decodeByteBudget int

const (
	maxDecodedBytesPerInputByte = 128     // enough to find a few unsafe patches among many by binary search
	minDecodeBudgetBytes        = 1 << 20 // enough to test every patch of a small text
)

func newDecodeBudget(text []byte) *decodeByteBudget {
	b := decodeByteBudget(minDecodeBudgetBytes + maxDecodedBytesPerInputByte*len(text))
	return &b
}

// deductDecodingCost deducts the cost of testing one patched JSON text, which is decoded twice.
func (b *decodeByteBudget) deductDecodingCost(text []byte) { *b -= decodeByteBudget(2 * len(text)) }

func (b *decodeByteBudget) isExhausted() bool { return *b <= 0 }

// appendValuePreservingPatches returns accepted, extended with those patches that can be applied together without changing the Go value
// that the JSON decodes to. root must be the parsed r.inputText. To bound the cost, some patches may be rejected untested.
func (r *jsonRoundTripResult) appendValuePreservingPatches(root *node, accepted, patches []*patch, same equivalenceFunc) []*patch {
	if len(patches) > maxItemsForLinearScan {
		if all := slices.Concat(accepted, patches); same(r, renderPatchedJSON(root, all, false)) {
			return all
		}
		// At least one patch changes the decoded value. The binary search below decodes the whole text at each
		// step, so first reject the patches that fail a cheap test on a small excerpt.
		retries := newDecodeBudget(r.inputText)
		patches = slices.DeleteFunc(slices.Clone(patches), func(p *patch) bool { return r.typ.doesPatchChangeDecodedValue(p, same, retries) })
		// Only a limited number of patches can be tested, so test the least deeply nested first. Otherwise the
		// items of one long list could crowd out all other members.
		slices.SortStableFunc(patches, func(a, b *patch) int { return a.target.depth() - b.target.depth() })
	}
	return r.bisectForValuePreservingPatches(root, accepted, patches, same, newDecodeBudget(r.inputText))
}

func (r *jsonRoundTripResult) bisectForValuePreservingPatches(root *node, accepted, patches []*patch, same equivalenceFunc, budget *decodeByteBudget) []*patch {
	if len(patches) == 0 || budget.isExhausted() {
		return accepted
	}
	budget.deductDecodingCost(r.inputText)
	if all := slices.Concat(accepted, patches); same(r, renderPatchedJSON(root, all, false)) {
		return all
	}
	if len(patches) == 1 {
		return accepted
	}
	half := len(patches) / 2
	return r.bisectForValuePreservingPatches(root, r.bisectForValuePreservingPatches(root, accepted, patches[:half], same, budget), patches[half:], same, budget)
}

// doesPatchChangeDecodedValue reports whether one patch changes the decoded Go value. For speed, it decodes only
// a small excerpt around the patch. It returns false if no excerpt can be decoded.
func (typ Type) doesPatchChangeDecodedValue(p *patch, same equivalenceFunc, retries *decodeByteBudget) bool {
	r, unpruned, ok := typ.reencodeJSONPrunedToNode(p.target, retries)
	if !ok {
		return false
	}
	if p.newKey != nil {
		return !same(&r, buildJSONPrunedToNode(p.target, p.newKey, p.target.value, unpruned))
	}
	return !same(&r, buildJSONPrunedToNode(p.target, p.target.quotedName, p.newValue, unpruned))
}

// reencodeJSONPrunedToNode decodes and re-encodes a small excerpt of the JSON text around a node. If decoding fails, it
// retries with all members of the node's parent, then of the grandparent too, and so on. unprunedAncestorCount is how
// many levels it went up.
func (typ Type) reencodeJSONPrunedToNode(n *node, retries *decodeByteBudget) (r jsonRoundTripResult, unprunedAncestorCount int, ok bool) {
	r, ok = typ.roundTrip(buildJSONPrunedToNode(n, n.quotedName, n.value, 0))
	for p := n.parent; !ok && p != nil && !retries.isExhausted(); p = p.parent {
		unprunedAncestorCount++
		if p.startsWith('{') {
			text := buildJSONPrunedToNode(n, n.quotedName, n.value, unprunedAncestorCount)
			retries.deductDecodingCost(text)
			r, ok = typ.roundTrip(text)
		}
	}
	return r, unprunedAncestorCount, ok
}

// maxExcerptSiblingBytes is the largest size of a neighbouring member that is kept in an excerpt of a JSON text.
// Short members are kept because the decoder may need them, such as a type tag or a schema version.
const maxExcerptSiblingBytes = 64

// buildJSONPrunedToNode returns a trimmed copy of the JSON document around n, which is cheap to decode. In the copy, n
// has the given key and value. Enclosing arrays lose their other items. An enclosing object keeps only a few short
// members, unless the object is at most unprunedAncestorCount levels above n.
func buildJSONPrunedToNode(n *node, key, value []byte, unprunedAncestorCount int) []byte {
	for p := n.parent; p != nil; p = p.parent {
		if value == nil && !p.isContainer() {
			value = p.value
		} else {
			opening, closing := p.brackets()
			text := []byte{opening}
			siblings := p.elements()
			if unprunedAncestorCount <= 0 || !p.startsWith('{') {
				siblings = siblings[:min(maxItemsForLinearScan, len(siblings))]
			}
			for _, sibling := range siblings {
				isKept := unprunedAncestorCount > 0 || len(sibling.value) <= maxExcerptSiblingBytes
				if p.startsWith('{') && sibling != n && !sibling.omitFromDecoding && isKept {
					text = appendElement(text, sibling.quotedName, sibling.value)
				}
			}
			value = append(appendElement(text, key, value), closing)
		}
		n = p
		key = p.quotedName
		unprunedAncestorCount--
	}
	return value
}

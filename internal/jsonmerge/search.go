package jsonmerge

import "slices"

// decodeBudget limits how many JSON bytes a merge may decode to test whether its edits are safe. Each test
// may decode the whole text, so without a limit a merge could take quadratic time.
type decodeBudget int

const (
	decodeBudgetPerInputByte = 128     // enough to find a few unsafe JSON edits among many by binary search
	minDecodeBudgetBytes     = 1 << 20 // enough to test every patch of a small text
)

func newDecodeBudget(text []byte) *decodeBudget {
	b := decodeBudget(minDecodeBudgetBytes + decodeBudgetPerInputByte*len(text))
	return &b
}

// deductDecodingCost deducts the cost of testing one edited JSON text, which is decoded twice.
func (b *decodeBudget) deductDecodingCost(text []byte) { *b -= decodeBudget(2 * len(text)) }

func (b *decodeBudget) isExhausted() bool { return *b <= 0 }

// appendValuePreservingPatches appends to accepted the JSON edits that together leave the decoded Go value
// unchanged. root must be the parsed r.inputText. To bound the cost, some edits may be rejected untested.
func (r *roundTrip) appendValuePreservingPatches(root *node, accepted, patches []*patch, same equivalenceFunc) []*patch {
	if len(patches) > maxItemsForLinearScan {
		if all := slices.Concat(accepted, patches); same(r, renderPatchedJSON(root, all, false)) {
			return all
		}
		// At least one edit changes the decoded value. The binary search below decodes the whole text at each
		// step, so first reject the edits that fail a cheap test on a small excerpt.
		retries := newDecodeBudget(r.inputText)
		patches = slices.DeleteFunc(slices.Clone(patches), func(p *patch) bool { return r.typ.patchChangesDecodedExcerpt(p, same, retries) })
		// Only a limited number of edits can be tested, so test the least deeply nested first. Otherwise the
		// items of one long list could crowd out all other members.
		slices.SortStableFunc(patches, func(a, b *patch) int { return a.target.depth() - b.target.depth() })
	}
	return r.acceptPatchesByBisection(root, accepted, patches, same, newDecodeBudget(r.inputText))
}

func (r *roundTrip) acceptPatchesByBisection(root *node, accepted, patches []*patch, same equivalenceFunc, budget *decodeBudget) []*patch {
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
	return r.acceptPatchesByBisection(root, r.acceptPatchesByBisection(root, accepted, patches[:half], same, budget), patches[half:], same, budget)
}

// patchChangesDecodedExcerpt reports whether one JSON edit changes the decoded Go value. For speed, it decodes only
// a small excerpt around the edit. It returns false if no excerpt can be decoded.
func (typ Type) patchChangesDecodedExcerpt(p *patch, same equivalenceFunc, retries *decodeBudget) bool {
	r, fullLevels, ok := typ.roundTripExcerpt(p.target, retries)
	if !ok {
		return false
	}
	if p.newKey != nil {
		return !same(&r, buildExcerptAroundNode(p.target, p.newKey, p.target.value, fullLevels))
	}
	return !same(&r, buildExcerptAroundNode(p.target, p.target.quotedName, p.newValue, fullLevels))
}

// roundTripExcerpt decodes and re-encodes a small excerpt of the JSON text around a node. If decoding fails,
// it retries with all members of the node's parent, then of the grandparent too, and so on. fullLevels is how
// many levels it went up.
func (typ Type) roundTripExcerpt(n *node, retries *decodeBudget) (r roundTrip, fullLevels int, ok bool) {
	r, ok = typ.roundTrip(buildExcerptAroundNode(n, n.quotedName, n.value, 0))
	for p := n.parent; !ok && p != nil && !retries.isExhausted(); p = p.parent {
		if fullLevels++; p.startsWith('{') {
			text := buildExcerptAroundNode(n, n.quotedName, n.value, fullLevels)
			retries.deductDecodingCost(text)
			r, ok = typ.roundTrip(text)
		}
	}
	return r, fullLevels, ok
}

// maxExcerptSiblingBytes is the largest size of a neighbouring member that is kept in an excerpt of a JSON text.
// Short members are kept because the decoder may need them, such as a type tag or a schema version.
const maxExcerptSiblingBytes = 64

// buildExcerptAroundNode returns a trimmed copy of the JSON document around n, which is cheap to decode. In
// the copy, n has the given key and value. Enclosing arrays lose their other items. An enclosing object keeps
// only a few short members, unless the object is at most fullLevels levels above n.
func buildExcerptAroundNode(n *node, key, value []byte, fullLevels int) []byte {
	for p := n.parent; p != nil; n, p, key, fullLevels = p, p.parent, p.quotedName, fullLevels-1 {
		if value == nil && !p.isContainer() {
			value = p.value
			continue
		}
		opening, closing := p.brackets()
		text, siblings := []byte{opening}, p.elements()
		if fullLevels <= 0 || !p.startsWith('{') {
			siblings = siblings[:min(maxItemsForLinearScan, len(siblings))]
		}
		for _, sibling := range siblings {
			if p.startsWith('{') && sibling != n && !sibling.omitFromDecoding && (fullLevels > 0 || len(sibling.value) <= maxExcerptSiblingBytes) {
				text = appendElement(text, sibling.quotedName, sibling.value)
			}
		}
		value = append(appendElement(text, key, value), closing)
	}
	return value
}

package jsonmerge

import "slices"

// byteBudget is the number of bytes that a search may still decode. It keeps the cost linear for a type whose
// parts cannot be probed in isolation.
type byteBudget int

const (
	budgetPerInputByte = 128     // enough to find a few value-changing patches by bisection
	minBudgetBytes     = 1 << 20 // small texts are searched exhaustively
)

func newBudget(text []byte) *byteBudget {
	b := byteBudget(minBudgetBytes + budgetPerInputByte*len(text))
	return &b
}

// spend deducts the cost of one probe, which decodes text twice.
func (b *byteBudget) spend(text []byte) { *b -= byteBudget(2 * len(text)) }

func (b *byteBudget) exhausted() bool { return *b <= 0 }

// acceptNeutral appends to accepted the patches that, applied together to root (the tree of r.text), do not
// change the decoded result. Patches that are still untested when the budget runs out are rejected.
func (r *roundTrip) acceptNeutral(root *node, accepted, patches []*patch, same comparison) []*patch {
	if len(patches) > smallCount {
		if all := slices.Concat(accepted, patches); same(r, render(root, all, false)) {
			return all
		}
		// Bisection decodes the whole text for each rejected patch, so first reject patches cheaply in
		// isolation.
		retries := newBudget(r.text)
		patches = slices.DeleteFunc(slices.Clone(patches), func(p *patch) bool { return r.typ.hasEffectInIsolation(p, same, retries) })
		// Shallow patches go first, so that a long list that exhausts the budget does not lose the members
		// around it.
		slices.SortStableFunc(patches, func(a, b *patch) int { return a.target.depth() - b.target.depth() })
	}
	return r.acceptByBisection(root, accepted, patches, same, newBudget(r.text))
}

func (r *roundTrip) acceptByBisection(root *node, accepted, patches []*patch, same comparison, b *byteBudget) []*patch {
	if len(patches) == 0 || b.exhausted() {
		return accepted
	}
	b.spend(r.text)
	if all := slices.Concat(accepted, patches); same(r, render(root, all, false)) {
		return all
	}
	if len(patches) == 1 {
		return accepted
	}
	half := len(patches) / 2
	return r.acceptByBisection(root, r.acceptByBisection(root, accepted, patches[:half], same, b), patches[half:], same, b)
}

// hasEffectInIsolation reports whether p changes the decoded result of a minimal text. It returns false if no
// such text decodes.
func (typ Type) hasEffectInIsolation(p *patch, same comparison, retries *byteBudget) bool {
	r, fullLevels, ok := typ.roundTripIsolated(p.target, retries)
	if !ok {
		return false
	}
	if p.key != nil {
		return !same(&r, isolate(p.target, p.key, p.target.value, fullLevels))
	}
	return !same(&r, isolate(p.target, p.target.key, p.value, fullLevels))
}

// roundTripIsolated round-trips n in a minimal text. A decoder may require other members, so it retries with
// more and more complete ancestors of n, and returns how many were needed.
func (typ Type) roundTripIsolated(n *node, retries *byteBudget) (r roundTrip, fullLevels int, ok bool) {
	r, ok = typ.roundTrip(isolate(n, n.key, n.value, 0))
	for p := n.parent; !ok && p != nil && !retries.exhausted(); p = p.parent {
		if fullLevels++; p.startsWith('{') {
			text := isolate(n, n.key, n.value, fullLevels)
			retries.spend(text)
			r, ok = typ.roundTrip(text)
		}
	}
	return r, fullLevels, ok
}

// maxSiblingBytes is the size up to which isolate keeps a sibling member, which may be a type tag or a schema
// version.
const maxSiblingBytes = 64

// isolate returns a minimal text with key and value at the path of n, so that probing every item of a long
// list takes linear time in total. Enclosing arrays lose their other items. Enclosing objects keep only a few
// short members, except for the nearest fullLevels ancestors, which keep all.
func isolate(n *node, key, value []byte, fullLevels int) []byte {
	for p := n.parent; p != nil; n, p, key, fullLevels = p, p.parent, p.key, fullLevels-1 {
		if value == nil && !p.isContainer() {
			value = p.value
			continue
		}
		opening, closing := p.brackets()
		text, siblings := []byte{opening}, p.elements()
		if fullLevels <= 0 || !p.startsWith('{') {
			siblings = siblings[:min(smallCount, len(siblings))]
		}
		for _, sibling := range siblings {
			if p.startsWith('{') && sibling != n && !sibling.skipped && (fullLevels > 0 || len(sibling.value) <= maxSiblingBytes) {
				text = appendElement(text, sibling.key, sibling.value)
			}
		}
		value = append(appendElement(text, key, value), closing)
	}
	return value
}

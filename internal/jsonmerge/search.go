package jsonmerge

import "slices"

// budget is the number of bytes that a search may still decode. It keeps the cost linear for a type
// whose parts cannot be tested alone.
type budget int

const (
	budgetPerByte = 128     // enough to find a few noticed patches by bisection
	minBudget     = 1 << 20 // small texts are searched to the end
)

func newBudget(text []byte) *budget {
	b := budget(minBudget + budgetPerByte*len(text))
	return &b
}

// spend charges for one test of text, which decodes it twice.
func (b *budget) spend(text []byte) { *b -= budget(2 * len(text)) }

func (b *budget) exhausted() bool { return *b <= 0 }

// unnoticed adds to accepted those patches of root, the tree that r has read, which the type does not notice
// when they are applied together. Patches that the budget leaves untested count as noticed.
func (r *reading) unnoticed(root *node, accepted, patches []*patch, same comparison) []*patch {
	if len(patches) > few {
		if all := slices.Concat(accepted, patches); same(r, render(root, all, false)) {
			return all
		}
		// Bisection decodes the whole text for each noticed patch, which is too much if many are.
		retries := newBudget(r.text)
		patches = slices.DeleteFunc(slices.Clone(patches), func(p *patch) bool { return r.typ.noticesAlone(p, same, retries) })
		// If the budget runs out, one long list should not cost the members around it.
		slices.SortStableFunc(patches, func(a, b *patch) int { return a.at.depth() - b.at.depth() })
	}
	return r.bisect(root, accepted, patches, same, newBudget(r.text))
}

func (r *reading) bisect(root *node, accepted, patches []*patch, same comparison, b *budget) []*patch {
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
	return r.bisect(root, r.bisect(root, accepted, patches[:half], same, b), patches[half:], same, b)
}

// noticesAlone tests one patch in a small text. It returns false if no such text loads.
func (typ Type) noticesAlone(p *patch, same comparison, retries *budget) bool {
	r, whole, ok := typ.readAlone(p.at, retries)
	if !ok {
		return false
	}
	if p.key != nil {
		return !same(&r, isolate(p.at, p.key, p.at.value, whole))
	}
	return !same(&r, isolate(p.at, p.at.key, p.value, whole))
}

// readAlone reads n in isolation. A decoder may require other members, so it retries with more and more
// whole objects around n, and returns how many it took.
func (typ Type) readAlone(n *node, retries *budget) (r reading, whole int, ok bool) {
	r, ok = typ.read(isolate(n, n.key, n.value, 0))
	for p := n.parent; !ok && p != nil && !retries.exhausted(); p = p.parent {
		if whole++; p.is('{') {
			text := isolate(n, n.key, n.value, whole)
			retries.spend(text)
			r, ok = typ.read(text)
		}
	}
	return r, whole, ok
}

// maxSibling is the length in bytes up to which a sibling may be a type tag or a schema version.
const maxSibling = 64

// isolate returns a small text that has key and value in the place of n, so that testing each item of a long
// list takes linear time in total. Arrays around n lose their other items. Objects keep only a few short
// members, unless they are among the nearest whole ancestors.
func isolate(n *node, key, value []byte, whole int) []byte {
	for p := n.parent; p != nil; n, p, key, whole = p, p.parent, p.key, whole-1 {
		if value == nil && !p.isContainer() {
			value = p.value
			continue
		}
		opening, closing := p.brackets()
		text, siblings := []byte{opening}, p.kids()
		if whole <= 0 || !p.is('{') {
			siblings = siblings[:min(few, len(siblings))]
		}
		for _, sibling := range siblings {
			if p.is('{') && sibling != n && !sibling.skipped && (whole > 0 || len(sibling.value) <= maxSibling) {
				text = appendElement(text, sibling.key, sibling.value)
			}
		}
		value = append(appendElement(text, key, value), closing)
	}
	return value
}

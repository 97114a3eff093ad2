package jsonmerge

import (
	"bytes"
	"unicode/utf8"
)

// In this package, t is a node of the stored JSON text. b is the same node in the base, which is the stored
// text decoded and encoded again, and n is the same node in the new text.

// restoreCandidate is a fragment of the stored text that may be restored in the new text.
type restoreCandidate struct {
	restorePatch *patch
	storedNode   *node
	kind         candidateKind
}

type candidateKind int

const (
	kindStoredSpelling     candidateKind = iota // the same JSON value or name, written differently
	kindUnencodedMember                         // a stored member that the Go type does not encode
	kindEncodedDifferently                      // an unchanged value that the Go type encodes as different JSON
	kindUnchangedContainer                      // an unchanged object or array, with its stored order and whitespace
	kindOmittedZero                             // a stored zero that the Go type decodes but omits; it may override a decoder's default
	kindAlreadyRepresented                      // a fragment to drop, because the new text has its data in another form
	numCandidateKinds
)

// merger collects the stored fragments that one call of Merge may restore.
type merger struct {
	storedRoundTrip roundTrip
	candidates      []*restoreCandidate
	retryBudget     *decodeBudget // limits the bytes decoded again when a part of the stored text fails to decode alone
}

// mergeSlowPath does the full merge. It reuses first, the fast path's decoding, if that covers the same text.
func (typ Type) mergeSlowPath(text, new []byte, first roundTrip) []byte {
	t, n := newTree(text), newTree(new)
	stored, ok := typ.roundTripChangedMembers(t, n, first)
	if !ok {
		return new
	}
	m := merger{storedRoundTrip: stored, retryBudget: newDecodeBudget(stored.inputText)}
	m.diffObject(t, newTree(stored.reencodedText), n)
	m.markRepresentedCandidates(t)

	var byKind [numCandidateKinds][]*patch
	for _, c := range m.candidates {
		if c.kind != kindUnchangedContainer || !c.storedNode.mustRewrite {
			byKind[c.kind] = append(byKind[c.kind], c.restorePatch)
		}
	}
	return typ.renderWithZeroOverrides(n, m.selectSafePatches(n, &byKind), byKind[kindOmittedZero])
}

// roundTripChangedMembers decodes and re-encodes the stored text t, if possible without the top-level members
// that are the same in the new text n. It returns false if the Go type cannot decode or encode the text.
func (typ Type) roundTripChangedMembers(t, n *node, first roundTrip) (roundTrip, bool) {
	for _, child := range t.elements() {
		same := n.findMember(child.name)
		child.omitFromDecoding = !typ.CustomJSON && same != nil && (child.equals(same) || typ.isLosslessScalar(child.name, child.member, same.member))
	}
	changed := render(t, nil, false)
	if bytes.Equal(changed, first.inputText) {
		return first, true
	}
	if r, ok := typ.roundTrip(changed); ok {
		return r, true
	}
	t.setChildrenOmitted(false)
	return typ.roundTripSkippingUndecodable(t)
}

func (m *merger) addCandidate(k candidateKind, t *node, p *patch) {
	if !utf8.Valid(p.target.quotedName) || !utf8.Valid(p.newKey) || !utf8.Valid(p.newValue) {
		t.markMustRewrite()
		return
	}
	m.candidates = append(m.candidates, &restoreCandidate{restorePatch: p, storedNode: t, kind: k})
}

// diffValue collects the fragments of the stored value t to restore in the new value n. b may be nil.
func (m *merger) diffValue(t, b, n *node) {
	if t.equals(n) {
		return
	}
	unchanged := b.equals(n)
	restore := &patch{target: n, newValue: t.value}
	switch {
	case t.startsWith('{') && n.startsWith('{'), t.startsWith('{') && n.isNull() && !unchanged:
		m.diffObject(t, b, n)
	case t.startsWith('[') && n.startsWith('[') && b.startsWith('['):
		if !m.diffList(t, b, n) {
			m.addCandidate(kindEncodedDifferently, t, restore)
			return
		}
	case !unchanged:
		return
	case t.isNull() || sameScalar(t, n):
		m.addCandidate(kindStoredSpelling, t, restore)
		return
	default:
		m.addCandidate(kindEncodedDifferently, t, restore)
		return
	}
	if unchanged {
		m.addCandidate(kindUnchangedContainer, t, restore)
	}
}

// diffObject collects the fragments to restore among the members of the stored object t. If the new text
// omits the object, n is null or a placeholder node.
func (m *merger) diffObject(t, b, n *node) {
	names, count := make([][]byte, len(t.elements())), map[string]int{}
	for i, child := range t.elements() {
		if names[i] = findEncodedName(child, b, n); names[i] != nil {
			count[string(names[i])]++
		}
	}
	for i, child := range t.elements() {
		switch name := names[i]; {
		case name == nil && !child.omitFromDecoding:
			m.addCandidate(kindUnencodedMember, child, &patch{target: n.addPlaceholder(child.quotedName), newValue: child.value})
		case name != nil && count[string(name)] == 1:
			m.diffMember(child, b.findMember(name), n.findMember(name), n)
		default: // the type cannot decode the member, or decodes several members into one field
			t.markMustRewrite()
		}
	}
	for _, child := range n.elements() {
		if count[string(child.name)] == 0 && !isZeroJSON(child) {
			t.markMustRewrite()
		}
	}
}

// diffMember collects the fragments to restore within t, a stored member that the Go type knows. n is nil if
// the new object, parent, lacks the member.
func (m *merger) diffMember(t, b, n, parent *node) {
	if n != nil && !bytes.Equal(t.quotedName, n.quotedName) {
		m.addCandidate(kindStoredSpelling, t, &patch{target: n, newKey: t.quotedName})
	}
	switch {
	case t.omitFromDecoding:
	case n != nil:
		m.diffValue(t, b, n)
	case t.startsWith('{') && !t.equals(b): // a struct with omitzero may have become zero
		m.diffObject(t, b, parent.addPlaceholder(t.quotedName))
	}
}

// findEncodedName returns the name under which the Go type encodes the stored member t, or nil.
func findEncodedName(t, b, n *node) []byte {
	for _, find := range []func([]byte) *node{n.findMember, b.findMember, n.findMemberIgnoringCase, b.findMemberIgnoringCase} {
		if found := find(t.name); found != nil {
			return found.name
		}
	}
	return nil
}

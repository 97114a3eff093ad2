package jsonmerge

import (
	"bytes"
	"unicode/utf8"
)

// Below, t is a node of the stored text; b and n are its counterparts in the base and the new text.

// candidate is a fragment of the stored text that may be restored in the new text.
type candidate struct {
	patch  *patch // restores the fragment in the new text
	stored *node
	kind   candidateKind
}

type candidateKind int

const (
	kindSpelling    candidateKind = iota // the same JSON value or name, written differently
	kindUnwritten                        // a member that the type does not write
	kindOtherForm                        // an unchanged value that the type writes as another value
	kindVerbatim                         // an unchanged object or array, with its stored order and whitespace
	kindZero                             // a zero value that the type reads but omits, which may override a default set by the decoder
	kindRepresented                      // a fragment that is dropped because the new text has it in another form
	numKinds
)

// merger collects the candidates of one merge.
type merger struct {
	stored      roundTrip
	candidates  []*candidate
	retryBudget *byteBudget // limits the retries of decoding parts of the stored text in isolation
}

// merge is the slow path of Merge. It reuses first, the fast path's round trip, if the text is the same.
func (typ Type) merge(text, new []byte, first roundTrip) []byte {
	t, n := newTree(text), newTree(new)
	stored, ok := typ.roundTripChanged(t, n, first)
	if !ok {
		return new
	}
	m := merger{stored: stored, retryBudget: newBudget(stored.text)}
	m.diffObject(t, newTree(stored.encoded), n)
	m.markRepresented(t)

	var byKind [numKinds][]*patch
	for _, c := range m.candidates {
		if c.kind != kindVerbatim || !c.stored.rewritten {
			byKind[c.kind] = append(byKind[c.kind], c.patch)
		}
	}
	return typ.renderWithZeros(n, m.safePatches(n, &byKind), byKind[kindZero])
}

// roundTripChanged round-trips the stored text, if possible without its unchanged members.
func (typ Type) roundTripChanged(t, n *node, first roundTrip) (roundTrip, bool) {
	for _, child := range t.elements() {
		same := n.find(child.name)
		child.skipped = !typ.CustomJSON && same != nil && (child.equals(same) || typ.isExactScalar(child.name, child.member, same.member))
	}
	changed := render(t, nil, false)
	if bytes.Equal(changed, first.text) {
		return first, true
	}
	if r, ok := typ.roundTrip(changed); ok {
		return r, true
	}
	t.setChildrenSkipped(false)
	return typ.roundTripTree(t)
}

func (m *merger) addCandidate(k candidateKind, t *node, p *patch) {
	if !utf8.Valid(p.target.key) || !utf8.Valid(p.key) || !utf8.Valid(p.value) {
		t.markRewritten()
		return
	}
	m.candidates = append(m.candidates, &candidate{patch: p, stored: t, kind: k})
}

// diffValue collects the candidates within the stored value t. The base value b may be nil.
func (m *merger) diffValue(t, b, n *node) {
	if t.equals(n) {
		return
	}
	unchanged := b.equals(n)
	restore := &patch{target: n, value: t.value}
	switch {
	case t.startsWith('{') && n.startsWith('{'), t.startsWith('{') && n.isNull() && !unchanged:
		m.diffObject(t, b, n)
	case t.startsWith('[') && n.startsWith('[') && b.startsWith('['):
		if !m.diffList(t, b, n) {
			m.addCandidate(kindOtherForm, t, restore)
			return
		}
	case !unchanged:
		return
	case t.isNull() || sameScalar(t, n):
		m.addCandidate(kindSpelling, t, restore)
		return
	default:
		m.addCandidate(kindOtherForm, t, restore)
		return
	}
	if unchanged {
		m.addCandidate(kindVerbatim, t, restore)
	}
}

// diffObject collects the candidates among the members of t. If the program omitted the object, n is null or
// a placeholder.
func (m *merger) diffObject(t, b, n *node) {
	names, count := make([][]byte, len(t.elements())), map[string]int{}
	for i, child := range t.elements() {
		if names[i] = encodedName(child, b, n); names[i] != nil {
			count[string(names[i])]++
		}
	}
	for i, child := range t.elements() {
		switch name := names[i]; {
		case name == nil && !child.skipped:
			m.addCandidate(kindUnwritten, child, &patch{target: n.addPlaceholder(child.key), value: child.value})
		case name != nil && count[string(name)] == 1:
			m.diffMember(child, b.find(name), n.find(name), n)
		default: // the type cannot decode the member, or decodes several members into one field
			t.markRewritten()
		}
	}
	for _, child := range n.elements() {
		if count[string(child.name)] == 0 && !isZeroJSON(child) {
			t.markRewritten()
		}
	}
}

// diffMember collects the candidates within a member that the type knows. If the new object, parent, lacks
// the member, n is nil.
func (m *merger) diffMember(t, b, n, parent *node) {
	if n != nil && !bytes.Equal(t.key, n.key) {
		m.addCandidate(kindSpelling, t, &patch{target: n, key: t.key})
	}
	switch {
	case t.skipped:
	case n != nil:
		m.diffValue(t, b, n)
	case t.startsWith('{') && !t.equals(b): // a struct with omitzero may have become zero
		m.diffObject(t, b, parent.addPlaceholder(t.key))
	}
}

// encodedName returns the name under which the type writes the stored member t, or nil.
func encodedName(t, b, n *node) []byte {
	for _, find := range []func([]byte) *node{n.find, b.find, n.findFolded, b.findFolded} {
		if found := find(t.name); found != nil {
			return found.name
		}
	}
	return nil
}

package jsonmerge

import (
	"bytes"
	"unicode/utf8"
)

// In this file t is a value of the stored text, b its counterpart in the base, and n in the new text.

// candidate is a stored fragment that the new text may get back.
type candidate struct {
	patch  *patch // of the new text
	stored *node
	kind   kind
}

type kind int

const (
	spelling    kind = iota // the same JSON value or name, written differently
	hidden                  // a member that the type does not write
	otherForm               // an unchanged value that the type writes as another value
	verbatim                // an unchanged object or array, with its order and spaces
	zero                    // a zero value that the type reads and omits, which may override a default of its decoder
	represented             // not to be kept: the new text has it in another form
	kinds
)

// merger collects the candidates of one merge.
type merger struct {
	stored     reading
	candidates []*candidate
	retries    *budget // for reading parts of the stored text alone
}

// merge is the slow path of Merge. It reuses first if that is a reading of the text that it needs.
func (typ Type) merge(text, new []byte, first reading) []byte {
	t, n := newTree(text), newTree(new)
	stored, ok := typ.readChanged(t, n, first)
	if !ok {
		return new
	}
	m := merger{stored: stored, retries: newBudget(stored.text)}
	m.object(t, newTree(stored.encoded), n)
	m.markRepresented(t)

	var byKind [kinds][]*patch
	for _, c := range m.candidates {
		if c.kind != verbatim || !c.stored.rewritten {
			byKind[c.kind] = append(byKind[c.kind], c.patch)
		}
	}
	return typ.withZeros(n, m.harmless(n, &byKind), byKind[zero])
}

// readChanged reads the stored text, if possible without the members that the new text has too.
func (typ Type) readChanged(t, n *node, first reading) (reading, bool) {
	for _, kid := range t.kids() {
		same := n.find(kid.name)
		kid.skipped = !typ.Whole && same != nil && (kid.equals(same) || typ.plain(kid.name, kid.member, same.member))
	}
	changed := render(t, nil, false)
	if bytes.Equal(changed, first.text) {
		return first, true
	}
	if r, ok := typ.read(changed); ok {
		return r, true
	}
	t.skipAll(false)
	return typ.readTree(t)
}

func (m *merger) add(k kind, t *node, p *patch) {
	if !utf8.Valid(p.at.key) || !utf8.Valid(p.key) || !utf8.Valid(p.value) {
		t.markRewritten()
		return
	}
	m.candidates = append(m.candidates, &candidate{patch: p, stored: t, kind: k})
}

// value compares one value; b is nil if the base has none.
func (m *merger) value(t, b, n *node) {
	if t.equals(n) {
		return
	}
	unchanged := b.equals(n)
	restore := &patch{at: n, value: t.value}
	switch {
	case t.is('{') && n.is('{'), t.is('{') && n.isNull() && !unchanged:
		m.object(t, b, n)
	case t.is('[') && n.is('[') && b.is('['):
		if !m.list(t, b, n) {
			m.add(otherForm, t, restore)
			return
		}
	case !unchanged:
		return
	case t.isNull() || sameScalar(t, n):
		m.add(spelling, t, restore)
		return
	default:
		m.add(otherForm, t, restore)
		return
	}
	if unchanged {
		m.add(verbatim, t, restore)
	}
}

// object compares the members of t. If the program left the object out, n is null or a placeholder.
func (m *merger) object(t, b, n *node) {
	names, count := make([][]byte, len(t.kids())), map[string]int{}
	for i, kid := range t.kids() {
		if names[i] = nameOf(kid, b, n); names[i] != nil {
			count[string(names[i])]++
		}
	}
	for i, kid := range t.kids() {
		switch name := names[i]; {
		case name == nil && !kid.skipped:
			m.add(hidden, kid, &patch{at: n.placeholder(kid.key), value: kid.value})
		case name != nil && count[string(name)] == 1:
			m.member(kid, b.find(name), n.find(name), n)
		default: // the type cannot read it, or reads several members as one
			t.markRewritten()
		}
	}
	for _, kid := range n.kids() {
		if count[string(kid.name)] == 0 && !isEmpty(kid) {
			t.markRewritten()
		}
	}
}

// member compares a member that the type knows; n is nil if the new object, parent, lacks it.
func (m *merger) member(t, b, n, parent *node) {
	if n != nil && !bytes.Equal(t.key, n.key) {
		m.add(spelling, t, &patch{at: n, key: t.key})
	}
	switch {
	case t.skipped:
	case n != nil:
		m.value(t, b, n)
	case t.is('{') && !t.equals(b): // a struct with omitzero may have become zero
		m.object(t, b, parent.placeholder(t.key))
	}
}

// nameOf returns the name under which the type writes a stored member, or nil.
func nameOf(t, b, n *node) []byte {
	for _, find := range []func([]byte) *node{n.find, b.find, n.findFolded, b.findFolded} {
		if found := find(t.name); found != nil {
			return found.name
		}
	}
	return nil
}

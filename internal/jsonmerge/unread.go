package jsonmerge

import (
	"bytes"
	"encoding/json"
	"slices"
	"strings"
	"unicode"
	"unicode/utf8"
)

// markRepresented marks the candidates that the Go value represents, such as plain text that the type
// now encrypts, or a member that it reads under a former name. The tree t is the stored text.
func (m *merger) markRepresented(t *node) {
	for _, c := range slices.Concat(m.readMembers(t), m.readValues(t)) {
		c.stored.markRewritten()
		if c.kind == hidden && isEmpty(c.stored) {
			c.kind = zero
		} else {
			c.kind = represented
		}
	}
}

func (m *merger) ofKind(k kind) []*candidate {
	return slices.DeleteFunc(slices.Clone(m.candidates), func(c *candidate) bool { return c.kind != k })
}

// readMembers returns the hidden members whose removal the type notices. They go even if the type reads
// only a part of them: the rest is not worth a stale copy of that part.
func (m *merger) readMembers(t *node) []*candidate {
	members := m.ofKind(hidden)
	removals := make([]*patch, len(members))
	for i, c := range members {
		removals[i] = &patch{at: c.stored}
	}
	unread := map[*node]bool{}
	for _, p := range m.stored.unnoticed(t, nil, removals, sameValue) {
		unread[p.at] = true
	}
	return slices.DeleteFunc(members, func(c *candidate) bool { return unread[c.stored] })
}

// readValues returns the values in another form of which the type loses nothing.
func (m *merger) readValues(t *node) []*candidate {
	suspects := m.ofKind(otherForm)
	for round := range maxNeighbours {
		suspects = m.fullyRead(t, suspects, round)
	}
	// Each is tested alone: a schema version and a value in its unit go unnoticed when both are replaced.
	return slices.DeleteFunc(suspects, func(c *candidate) bool {
		written := c.patch.at
		return narrows(c.stored, written) && !m.stored.typ.noticesAlone(&patch{at: c.stored, value: written.value}, sameValue, m.retries)
	})
}

// fullyRead replaces each scalar of the suspects by its neighbour of that index, and returns the
// suspects in which the type notices every replacement.
func (m *merger) fullyRead(t *node, suspects []*candidate, neighbour int) []*candidate {
	var patches []*patch
	owners := map[*patch]*candidate{}
	for _, c := range suspects {
		for _, scalar := range appendScalars(nil, c.stored) {
			if others := neighbours(scalar.value); neighbour < len(others) && (scalar == c.stored || !isEmpty(scalar)) {
				p := &patch{at: scalar, value: others[neighbour]}
				patches, owners[p] = append(patches, p), c
			}
		}
	}
	partlyRead := map[*candidate]bool{}
	for _, p := range m.stored.unnoticed(t, nil, patches, sameValue) {
		partlyRead[owners[p]] = true
	}
	return slices.DeleteFunc(suspects, func(c *candidate) bool { return partlyRead[c] })
}

func appendScalars(dst []*node, n *node) []*node {
	if !n.isContainer() {
		return append(dst, n)
	}
	for _, kid := range n.kids() {
		dst = appendScalars(dst, kid)
	}
	return dst
}

const maxNeighbours = 2

// neighbours returns values that differ from a scalar in its last place, where a type that rounds,
// truncates or maps unknown values to a default does not look.
func neighbours(scalar []byte) [][]byte {
	switch scalar[0] {
	case 'n':
		return nil
	case 't':
		return [][]byte{[]byte("false")}
	case 'f':
		return [][]byte{[]byte("true")}
	case '"':
		if inner := scalar[1 : len(scalar)-1]; bytes.Contains(inner, []byte{'.'}) && isNumber(inner) {
			return numberNeighbours(scalar)
		}
		return stringNeighbours(string(unescaped(scalar)))
	}
	return numberNeighbours(scalar)
}

func isNumber(text []byte) bool {
	return (text[0] == '-' || text[0] >= '0' && text[0] <= '9') && json.Valid(text)
}

// numberNeighbours moves the last significant digit up and down: one of the two rounds as the number does.
func numberNeighbours(number []byte) (others [][]byte) {
	digits := bytes.TrimSuffix(number, []byte{'"'})
	if exponent := bytes.IndexAny(digits, "eE"); exponent >= 0 {
		digits = digits[:exponent]
	}
	if bytes.Contains(digits, []byte{'.'}) {
		digits = bytes.TrimSuffix(bytes.TrimRight(digits, "0"), []byte{'.'})
	}
	last := len(digits) - 1
	for _, digit := range []byte{number[last] + 1, number[last] - 1} {
		if digit >= '0' && digit <= '9' {
			others = append(others, slices.Concat(number[:last], []byte{digit}, number[last+1:]))
		}
	}
	return others
}

// stringNeighbours changes the last digit, and the last letter. Both move far enough to change more than
// the padding bits of base64.
func stringNeighbours(s string) (others [][]byte) {
	add := func(other string) {
		text, _ := json.Marshal(other) // a string always encodes
		others = append(others, text)
	}
	if at := strings.LastIndexAny(s, "0123456789"); at >= 0 {
		add(s[:at] + string('0'+rune(s[at]-'0'+5)%10) + s[at+1:])
	}
	if at := strings.LastIndexFunc(s, unicode.IsLetter); at >= 0 {
		letter, size := utf8.DecodeRuneInString(s[at:])
		add(s[:at] + string(otherLetter(letter)) + s[at+size:])
	}
	if len(others) == 0 {
		add(s + "x")
	}
	return others
}

// otherLetter returns the next letter, and in ASCII also changes the case.
func otherLetter(r rune) rune {
	switch {
	case r >= 'a' && r <= 'z':
		return 'A' + (r-'a'+1)%26
	case r >= 'A' && r <= 'Z':
		return 'a' + (r-'A'+1)%26
	}
	return r + 1
}

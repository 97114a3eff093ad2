package jsonmerge

import (
	"bytes"
	"encoding/json"
	"slices"
	"strings"
	"unicode"
	"unicode/utf8"
)

// markRepresented marks the candidates that the Go value represents, such as plaintext that the type now
// encrypts, or a member that the type reads under a former name. The tree t is the stored text.
func (m *merger) markRepresented(t *node) {
	for _, c := range slices.Concat(m.findReadMembers(t), m.findLosslessValues(t)) {
		c.stored.markRewritten()
		if c.kind == kindUnwritten && isZeroJSON(c.stored) {
			c.kind = kindZero
		} else {
			c.kind = kindRepresented
		}
	}
}

func (m *merger) candidatesOfKind(k candidateKind) []*candidate {
	return slices.DeleteFunc(slices.Clone(m.candidates), func(c *candidate) bool { return c.kind != k })
}

// findReadMembers returns the unwritten members whose removal changes the decoded value. A member is dropped
// even if the type reads only part of it, because keeping it would leave a stale copy of that part.
func (m *merger) findReadMembers(t *node) []*candidate {
	members := m.candidatesOfKind(kindUnwritten)
	removals := make([]*patch, len(members))
	for i, c := range members {
		removals[i] = &patch{target: c.stored}
	}
	unread := map[*node]bool{}
	for _, p := range m.stored.acceptNeutral(t, nil, removals, sameValue) {
		unread[p.target] = true
	}
	return slices.DeleteFunc(members, func(c *candidate) bool { return unread[c.stored] })
}

// findLosslessValues returns the values that the type writes in another form without losing information.
func (m *merger) findLosslessValues(t *node) []*candidate {
	suspects := m.candidatesOfKind(kindOtherForm)
	for round := range maxNeighbours {
		suspects = m.filterFullyRead(t, suspects, round)
	}
	// Probe each value alone: replacing both a schema version and a value whose unit depends on it would
	// cancel out.
	return slices.DeleteFunc(suspects, func(c *candidate) bool {
		written := c.patch.target
		return isNarrowing(c.stored, written) && !m.stored.typ.hasEffectInIsolation(&patch{target: c.stored, value: written.value}, sameValue, m.retryBudget)
	})
}

// filterFullyRead replaces each scalar of the suspects by its neighbour with the given index, and returns the
// suspects for which every replacement changes the decoded value.
func (m *merger) filterFullyRead(t *node, suspects []*candidate, neighbour int) []*candidate {
	var patches []*patch
	owners := map[*patch]*candidate{}
	for _, c := range suspects {
		for _, scalar := range appendScalars(nil, c.stored) {
			if others := neighbours(scalar.value); neighbour < len(others) && (scalar == c.stored || !isZeroJSON(scalar)) {
				p := &patch{target: scalar, value: others[neighbour]}
				patches, owners[p] = append(patches, p), c
			}
		}
	}
	partlyRead := map[*candidate]bool{}
	for _, p := range m.stored.acceptNeutral(t, nil, patches, sameValue) {
		partlyRead[owners[p]] = true
	}
	return slices.DeleteFunc(suspects, func(c *candidate) bool { return partlyRead[c] })
}

func appendScalars(dst []*node, n *node) []*node {
	if !n.isContainer() {
		return append(dst, n)
	}
	for _, child := range n.elements() {
		dst = appendScalars(dst, child)
	}
	return dst
}

const maxNeighbours = 2

// neighbours returns values that differ from scalar only in its last position. A type that rounds, truncates
// or maps unknown values to a default decodes such a neighbour to the same value as scalar.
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
		return stringNeighbours(string(unquote(scalar)))
	}
	return numberNeighbours(scalar)
}

func isNumber(text []byte) bool {
	return (text[0] == '-' || text[0] >= '0' && text[0] <= '9') && json.Valid(text)
}

// numberNeighbours moves the last significant digit up and down. One result rounds like the original.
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

// stringNeighbours returns s with its last digit changed and s with its last letter changed. Each change is
// large enough to affect more than the padding bits of base64.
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
		add(s[:at] + string(nextLetter(letter)) + s[at+size:])
	}
	if len(others) == 0 {
		add(s + "x")
	}
	return others
}

// nextLetter returns the next letter, and in ASCII also changes the case.
func nextLetter(r rune) rune {
	switch {
	case r >= 'a' && r <= 'z':
		return 'A' + (r-'a'+1)%26
	case r >= 'A' && r <= 'Z':
		return 'a' + (r-'A'+1)%26
	}
	return r + 1
}

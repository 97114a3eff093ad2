package jsonmerge

import (
	"bytes"
	"encoding/json"
	"slices"
	"strings"
	"unicode"
	"unicode/utf8"
)

// markRepresentedCandidates marks the fragments of the stored text t whose data the Go value already holds,
// such as plaintext that the type now encrypts, or a member that the type decodes under a former name.
func (m *merger) markRepresentedCandidates(t *node) {
	for _, c := range slices.Concat(m.findDecodedMembers(t), m.findLosslessValues(t)) {
		c.storedNode.markMustRewrite()
		if c.kind == kindUnencodedMember && isZeroJSON(c.storedNode) {
			c.kind = kindOmittedZero
		} else {
			c.kind = kindAlreadyRepresented
		}
	}
}

func (m *merger) candidatesOfKind(k candidateKind) []*restoreCandidate {
	return slices.DeleteFunc(slices.Clone(m.candidates), func(c *restoreCandidate) bool { return c.kind != k })
}

// findDecodedMembers returns the stored members that the Go type decodes but does not encode. A member counts
// even if the type reads only part of it, because keeping it would leave a stale copy of that part.
func (m *merger) findDecodedMembers(t *node) []*restoreCandidate {
	members := m.candidatesOfKind(kindUnencodedMember)
	removals := make([]*patch, len(members))
	for i, c := range members {
		removals[i] = &patch{target: c.storedNode}
	}
	unread := map[*node]bool{}
	for _, p := range m.storedRoundTrip.appendNeutralPatches(t, nil, removals, decodesToSameValue) {
		unread[p.target] = true
	}
	return slices.DeleteFunc(members, func(c *restoreCandidate) bool { return unread[c.storedNode] })
}

// findLosslessValues returns the values that the type writes in another form without losing information.
func (m *merger) findLosslessValues(t *node) []*restoreCandidate {
	candidates := m.candidatesOfKind(kindEncodedDifferently)
	for neighbourIndex := range maxNeighboursPerScalar {
		candidates = m.filterFullyDecoded(t, candidates, neighbourIndex)
	}
	// Test each value alone: changes to a schema version and to a value that depends on it may cancel out.
	return slices.DeleteFunc(candidates, func(c *restoreCandidate) bool {
		written := c.restorePatch.target
		return looksLikeLossyCopy(c.storedNode, written) &&
			!m.storedRoundTrip.typ.hasEffectInIsolation(&patch{target: c.storedNode, newValue: written.value}, decodesToSameValue, m.retryBudget)
	})
}

// filterFullyDecoded returns the candidates in which altering any one scalar changes the decoded value, which
// shows that the decoder loses nothing. neighbourIndex selects which of a scalar's nearby values is tried.
func (m *merger) filterFullyDecoded(t *node, candidates []*restoreCandidate, neighbourIndex int) []*restoreCandidate {
	var patches []*patch
	owners := map[*patch]*restoreCandidate{}
	for _, c := range candidates {
		for _, scalar := range appendScalars(nil, c.storedNode) {
			if others := neighbourValues(scalar.value); neighbourIndex < len(others) && (scalar == c.storedNode || !isZeroJSON(scalar)) {
				p := &patch{target: scalar, newValue: others[neighbourIndex]}
				patches, owners[p] = append(patches, p), c
			}
		}
	}
	partlyRead := map[*restoreCandidate]bool{}
	for _, p := range m.storedRoundTrip.appendNeutralPatches(t, nil, patches, decodesToSameValue) {
		partlyRead[owners[p]] = true
	}
	return slices.DeleteFunc(candidates, func(c *restoreCandidate) bool { return partlyRead[c] })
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

const maxNeighboursPerScalar = 2

// neighbourValues returns JSON values that differ from scalar only in its last digit or letter. A type that
// rounds, truncates or maps unknown values to a default decodes such a neighbour to the same value as scalar.
func neighbourValues(scalar []byte) [][]byte {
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

// numberNeighbours moves the last significant digit up and down by one. One result rounds as number does.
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
		add(s[:at] + string(nextLetterSwappingCase(letter)) + s[at+size:])
	}
	if len(others) == 0 {
		add(s + "x")
	}
	return others
}

// nextLetterSwappingCase returns the letter after r, in the opposite case if r is ASCII.
func nextLetterSwappingCase(r rune) rune {
	switch {
	case r >= 'a' && r <= 'z':
		return 'A' + (r-'a'+1)%26
	case r >= 'A' && r <= 'Z':
		return 'a' + (r-'A'+1)%26
	}
	return r + 1
}

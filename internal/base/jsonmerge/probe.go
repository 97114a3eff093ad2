package jsonmerge

import (
	"bytes"
	"encoding/json"
	"slices"
	"strings"
	"unicode"
	"unicode/utf8"
)

// discardDataThatStructConverts excludes stored JSON data from the merge if the Go struct reads the data and
// writes it in another form. Examples are a plaintext value that the struct now encrypts, and a renamed
// member that the struct still reads under its old name.
func (m *merger) discardDataThatStructConverts(storedRoot *node) {
	for _, c := range slices.Concat(m.findMembersStructOnlyDecodes(storedRoot), m.findValuesReencodedWithoutLoss(storedRoot)) {
		c.storedNode.markCannotCopyVerbatim()
		if c.kind == storedMemberNotWrittenByStruct && isZeroJSON(c.storedNode) {
			c.kind = storedZeroOmittedByStruct
		} else {
			c.kind = storedDataConvertedByStruct
		}
	}
}

func (m *merger) storedJSONWithDifference(k storedVsNewJSONDifference) []*storedJSONToKeep {
	return slices.DeleteFunc(slices.Clone(m.storedJSONToKeep), func(c *storedJSONToKeep) bool { return c.kind != k })
}

// findMembersStructOnlyDecodes returns the stored JSON members that the Go struct reads, even in part, but
// does not write, such as a field's old name. Keeping such a member would leave a stale copy of the data.
func (m *merger) findMembersStructOnlyDecodes(storedRoot *node) []*storedJSONToKeep {
	members := m.storedJSONWithDifference(storedMemberNotWrittenByStruct)
	removals := make([]*patch, len(members))
	for i, c := range members {
		removals[i] = &patch{target: c.storedNode}
	}
	unread := map[*node]bool{}
	for _, p := range m.storedRoundTrip.appendValuePreservingPatches(storedRoot, nil, removals, decodesToSameValue) {
		unread[p.target] = true
	}
	return slices.DeleteFunc(members, func(c *storedJSONToKeep) bool { return unread[c.storedNode] })
}

// findValuesReencodedWithoutLoss returns the stored JSON values that change when decoded and encoded again,
// but lose no information. An example is plaintext that the Go type now encrypts.
func (m *merger) findValuesReencodedWithoutLoss(storedRoot *node) []*storedJSONToKeep {
	candidates := m.storedJSONWithDifference(storedValueChangedByReencoding)
	for alterationIndex := range maxRoundingTestsPerScalar {
		candidates = m.selectValuesDecoderDoesNotRound(storedRoot, candidates, alterationIndex)
	}
	// Exclude values that the decoder rounds, such as a stored 1.23 that decodes to the same Go value as the written 1.2. Such a value does
	// lose information, so the merge must keep it. Test each value separately, because several changes could cancel each other out.
	return slices.DeleteFunc(candidates, func(c *storedJSONToKeep) bool {
		written := c.patchForNewJSON.target
		return looksLikeLossyCopy(c.storedNode, written) &&
			!m.storedRoundTrip.typ.doesPatchChangeDecodedValue(&patch{target: c.storedNode, newValue: written.value}, decodesToSameValue, m.decodeRetryBudget)
	})
}

// selectValuesDecoderDoesNotRound returns the stored JSON values that the Go type decodes without losing detail. It
// changes a digit or letter of each value and decodes again: if the result is the same, that detail is lost.
// testVariantIndex selects which of several possible changes is tried.
func (m *merger) selectValuesDecoderDoesNotRound(storedRoot *node, candidates []*storedJSONToKeep, testVariantIndex int) []*storedJSONToKeep {
	var patches []*patch
	owners := map[*patch]*storedJSONToKeep{}
	for _, c := range candidates {
		for _, scalar := range appendScalars(nil, c.storedNode) {
			if others := scalarVariantsToDetectRounding(scalar.value); testVariantIndex < len(others) && (scalar == c.storedNode || !isZeroJSON(scalar)) {
				p := &patch{target: scalar, newValue: others[testVariantIndex]}
				patches = append(patches, p)
				owners[p] = c
			}
		}
	}
	partlyRead := map[*storedJSONToKeep]bool{}
	for _, p := range m.storedRoundTrip.appendValuePreservingPatches(storedRoot, nil, patches, decodesToSameValue) {
		partlyRead[owners[p]] = true
	}
	return slices.DeleteFunc(candidates, func(c *storedJSONToKeep) bool { return partlyRead[c] })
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

const maxRoundingTestsPerScalar = 2

// scalarVariantsToDetectRounding returns copies of a JSON scalar with the last digit or letter changed. If a copy
// decodes to the same Go value as the original, the decoder loses data, for example by rounding.
func scalarVariantsToDetectRounding(scalar []byte) [][]byte {
	switch scalar[0] {
	case 'n':
		return nil
	case 't':
		return [][]byte{[]byte("false")}
	case 'f':
		return [][]byte{[]byte("true")}
	case '"':
		if inner := scalar[1 : len(scalar)-1]; bytes.Contains(inner, []byte{'.'}) && isNumber(inner) {
			return numbersWithLastDigitOffByOne(scalar)
		}
		return stringsWithOneCharChanged(string(unquote(scalar)))
	}
	return numbersWithLastDigitOffByOne(scalar)
}

func isNumber(text []byte) bool {
	return (text[0] == '-' || text[0] >= '0' && text[0] <= '9') && json.Valid(text)
}

// numbersWithLastDigitOffByOne raises and lowers the last significant digit of a number: 1.26 and 1.24 for 1.25.
// They test whether a decoder rounds. Both are needed, because one may fall across a rounding boundary.
func numbersWithLastDigitOffByOne(number []byte) (others [][]byte) {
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

// stringsWithOneCharChanged returns up to two JSON copies of s, with the last digit or the last letter replaced.
// The new character is very different, because base64 decoding ignores the low bits of the last character.
func stringsWithOneCharChanged(s string) (others [][]byte) {
	add := func(other string) {
		text, _ := json.Marshal(other) // a string always encodes
		others = append(others, text)
	}
	if at := strings.LastIndexAny(s, "0123456789"); at >= 0 {
		add(s[:at] + string('0'+rune(s[at]-'0'+5)%10) + s[at+1:])
	}
	if at := strings.LastIndexFunc(s, unicode.IsLetter); at >= 0 {
		letter, size := utf8.DecodeRuneInString(s[at:])
		add(s[:at] + string(nextAlphabetLetterInOppositeCase(letter)) + s[at+size:])
	}
	if len(others) == 0 {
		add(s + "x")
	}
	return others
}

// nextAlphabetLetterInOppositeCase returns the letter after r, in the opposite case if r is ASCII.
func nextAlphabetLetterInOppositeCase(r rune) rune {
	switch {
	case r >= 'a' && r <= 'z':
		return 'A' + (r-'a'+1)%26
	case r >= 'A' && r <= 'Z':
		return 'a' + (r-'A'+1)%26
	}
	return r + 1
}

package jsonmerge

import (
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode"
)

// canonicalScalar normalizes a JSON string, time or number for comparison. For example, 1.0 and 1 have the
// same result.
func canonicalScalar(scalar *node) string {
	if at, ok := parseTime(scalar); ok {
		return at.UTC().Format(time.RFC3339Nano)
	}
	if scalar.startsWith('"') {
		return `"` + string(unquote(scalar.value))
	}
	f, err := strconv.ParseFloat(string(scalar.value), 64)
	if err != nil {
		return string(scalar.value)
	}
	if f == 0 {
		return "0" // also for -0
	}
	return strconv.FormatFloat(f, 'g', -1, 64)
}

func sameScalar(a, b *node) bool {
	return !a.isContainer() && !b.isContainer() && canonicalScalar(a) == canonicalScalar(b)
}

// parseTime parses a JSON string as an RFC 3339 time. It rejects most other strings cheaply first, because a
// failed parse allocates.
func parseTime(n *node) (at time.Time, ok bool) {
	ok = n.startsWith('"') && len(n.value) > len(time.DateTime) && n.value[len(`"2006`)] == '-' && at.UnmarshalJSON(n.value) == nil
	return at, ok
}

// looksLikeLossyCopy reports whether the written JSON value could be a rounded or shortened copy of the
// stored value. Any two numbers or times qualify, as does a string that only had words removed, anywhere.
func looksLikeLossyCopy(stored, written *node) bool {
	if !stored.startsWith('"') || !written.startsWith('"') {
		return isNumber(stored.value) && isNumber(written.value)
	}
	if _, isTime := parseTime(stored); isTime {
		_, alsoTime := parseTime(written)
		return alsoTime
	}
	storedWords := splitWords(stored)
	writtenWords := splitWords(written)
	return hasAnyStringMoreOftenThan(storedWords, writtenWords) && !hasAnyStringMoreOftenThan(writtenWords, storedWords)
}

func splitWords(n *node) []string {
	return strings.FieldsFunc(string(unquote(n.value)), func(r rune) bool { return !unicode.IsLetter(r) && !unicode.IsDigit(r) })
}

func isZeroJSON(n *node) bool {
	switch {
	case n.startsWith('{'):
		return !slices.ContainsFunc(n.elements(), func(child *node) bool { return !isZeroJSON(child) })
	case n.startsWith('['):
		return len(n.elements()) == 0
	case n.startsWith('"'):
		return len(n.value) == len(`""`)
	case n.startsWith('t'):
		return false
	case n.isNull(), n.startsWith('f'):
		return true
	}
	f, err := strconv.ParseFloat(string(n.value), 64)
	return err == nil && f == 0
}

// Kept describes the stored JSON data that Merge preserved because the Go type cannot represent it.
type Kept struct{ preservedMemberNameCounts, preservedValueCounts map[string]int }

// KeptIn returns the stored data that Merge preserved. merged is Merge's result, and new was its input.
func KeptIn(merged, new []byte) Kept {
	k := Kept{preservedMemberNameCounts: map[string]int{}, preservedValueCounts: map[string]int{}}
	k.adjustPreservedCounts(newTree(merged), 1)
	k.adjustPreservedCounts(newTree(new), -1)
	return k
}

func (k Kept) adjustPreservedCounts(n *node, delta int) {
	if n.isNull() || string(n.value) == `""` {
		return
	}
	if n.quotedName != nil {
		k.preservedMemberNameCounts[foldCaseAndDropPunctuation(string(n.name))] += delta
	}
	switch {
	case n.startsWith('"'):
		k.preservedValueCounts[string(unquote(n.value))] += delta
	case !n.isContainer():
		k.preservedValueCounts[string(n.value)] += delta
	}
	for _, child := range n.elements() {
		k.adjustPreservedCounts(child, delta)
	}
}

// HasName reports whether Merge preserved a stored member with the given name, ignoring case and punctuation.
// Members that are null or "" do not count.
func (k Kept) HasName(name string) bool {
	return k.preservedMemberNameCounts[foldCaseAndDropPunctuation(name)] > 0
}

// HasValue reports whether Merge preserved a stored string, number or boolean with the given text. Pass
// strings without quotes.
func (k Kept) HasValue(value string) bool { return k.preservedValueCounts[value] > 0 }

func foldCaseAndDropPunctuation(name string) string {
	return strings.Map(func(r rune) rune {
		if unicode.IsPunct(r) {
			return -1
		}
		return r
	}, foldCase(name))
}

package jsonmerge

import (
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode"
)

// canonicalScalar returns the same string for all spellings of one string, time or float64.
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

// parseTime parses an RFC 3339 time. The shape is checked first, because a parse error allocates.
func parseTime(n *node) (at time.Time, ok bool) {
	ok = n.startsWith('"') && len(n.value) > len(time.DateTime) && n.value[len(`"2006`)] == '-' && at.UnmarshalJSON(n.value) == nil
	return at, ok
}

// isNarrowing reports whether written looks like a lossy copy of stored rather than a new form of it: both
// are numbers, both are times, or written has a subset of the stored words.
func isNarrowing(stored, written *node) bool {
	if !stored.startsWith('"') || !written.startsWith('"') {
		return isNumber(stored.value) && isNumber(written.value)
	}
	if _, isTime := parseTime(stored); isTime {
		_, alsoTime := parseTime(written)
		return alsoTime
	}
	storedWords, writtenWords := splitWords(stored), splitWords(written)
	return hasExtra(storedWords, writtenWords) && !hasExtra(writtenWords, storedWords)
}

func splitWords(n *node) []string {
	return strings.FieldsFunc(string(unquote(n.value)), func(r rune) bool { return !unicode.IsLetter(r) && !unicode.IsDigit(r) })
}

// isZeroJSON reports whether n is the JSON of a Go zero value.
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

// Kept describes the stored members and values that Merge added to the new text.
type Kept struct{ names, values map[string]int }

// KeptIn returns the difference between merged, a result of Merge, and new, the argument of that call.
func KeptIn(merged, new []byte) Kept {
	k := Kept{names: map[string]int{}, values: map[string]int{}}
	k.addCounts(newTree(merged), 1)
	k.addCounts(newTree(new), -1)
	return k
}

func (k Kept) addCounts(n *node, delta int) {
	if n.isNull() || string(n.value) == `""` {
		return
	}
	if n.key != nil {
		k.names[normalizeName(string(n.name))] += delta
	}
	switch {
	case n.startsWith('"'):
		k.values[string(unquote(n.value))] += delta
	case !n.isContainer():
		k.values[string(n.value)] += delta
	}
	for _, child := range n.elements() {
		k.addCounts(child, delta)
	}
}

// HasName reports whether a kept member has the given name, ignoring case and punctuation.
// Members that are null or "" do not count.
func (k Kept) HasName(name string) bool { return k.names[normalizeName(name)] > 0 }

// HasValue reports whether a kept string, number or boolean equals value when written without quotes.
func (k Kept) HasValue(value string) bool { return k.values[value] > 0 }

func normalizeName(name string) string {
	return strings.Map(func(r rune) rune {
		if unicode.IsPunct(r) {
			return -1
		}
		return r
	}, foldCase(name))
}

package jsonmerge

import (
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode"
)

// canonical returns one spelling for all that denote the same string, instant or float64.
func canonical(scalar *node) string {
	if at, ok := instant(scalar); ok {
		return at.UTC().Format(time.RFC3339Nano)
	}
	if scalar.is('"') {
		return `"` + string(unescaped(scalar.value))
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
	return !a.isContainer() && !b.isContainer() && canonical(a) == canonical(b)
}

// instant parses an RFC 3339 time. The shape is checked first, because a parse error allocates.
func instant(n *node) (at time.Time, ok bool) {
	ok = n.is('"') && len(n.value) > len(time.DateTime) && n.value[len(`"2006`)] == '-' && at.UnmarshalJSON(n.value) == nil
	return at, ok
}

// narrows reports whether written looks like a part of stored rather than a new form of it: another
// number, another time, or some of its words.
func narrows(stored, written *node) bool {
	if !stored.is('"') || !written.is('"') {
		return isNumber(stored.value) && isNumber(written.value)
	}
	if _, isTime := instant(stored); isTime {
		_, alsoTime := instant(written)
		return alsoTime
	}
	was, is := words(stored), words(written)
	return hasMore(was, is) && !hasMore(is, was)
}

func words(n *node) []string {
	return strings.FieldsFunc(string(unescaped(n.value)), func(r rune) bool { return !unicode.IsLetter(r) && !unicode.IsDigit(r) })
}

// isEmpty reports whether n is the JSON of a Go zero value.
func isEmpty(n *node) bool {
	switch {
	case n.is('{'):
		return !slices.ContainsFunc(n.kids(), func(kid *node) bool { return !isEmpty(kid) })
	case n.is('['):
		return len(n.kids()) == 0
	case n.is('"'):
		return len(n.value) == len(`""`)
	case n.is('t'):
		return false
	case n.isNull(), n.is('f'):
		return true
	}
	f, err := strconv.ParseFloat(string(n.value), 64)
	return err == nil && f == 0
}

// Kept describes what Merge has added to a new text.
type Kept struct{ names, values map[string]int }

// KeptIn compares the result of Merge with its argument new.
func KeptIn(merged, new []byte) Kept {
	k := Kept{names: map[string]int{}, values: map[string]int{}}
	k.count(newTree(merged), 1)
	k.count(newTree(new), -1)
	return k
}

func (k Kept) count(n *node, delta int) {
	if n.isNull() || string(n.value) == `""` {
		return
	}
	if n.key != nil {
		k.names[bareName(string(n.name))] += delta
	}
	switch {
	case n.is('"'):
		k.values[string(unescaped(n.value))] += delta
	case !n.isContainer():
		k.values[string(n.value)] += delta
	}
	for _, kid := range n.kids() {
		k.count(kid, delta)
	}
}

// HasName reports whether a kept member has that name, ignoring case and punctuation.
// Members that are null or "" do not count.
func (k Kept) HasName(name string) bool { return k.names[bareName(name)] > 0 }

// HasValue reports whether a kept string, number or boolean reads as value.
func (k Kept) HasValue(value string) bool { return k.values[value] > 0 }

func bareName(name string) string {
	return strings.Map(func(r rune) rune {
		if unicode.IsPunct(r) {
			return -1
		}
		return r
	}, fold(name))
}

package monitor

import (
	"slices"
	"strings"

	"github.com/execstore/mongostore/internal/admin"
)

// readingsOf returns the variants of a form field's text that the operator may have meant. Pasted text often has stray spaces, quotes or
// invisible characters, but a stored name may really contain those. A caller therefore takes the first variant that matches stored data.
// The first variant undoes escapeFilterValue, which the monitor's own links and forms apply. The second is the text as typed, and later
// ones remove more and more characters.
func readingsOf(typed string) []string {
	trimmed := admin.TrimInvisible(typed)
	bare := admin.Unquote(trimmed)
	var readings []string
	for _, reading := range []string{
		unescapeFilterValue(typed), typed, trimmed, bare, admin.TrimInvisible(bare),
		removeRunes(bare, admin.IsInvisible), removeRunes(bare, admin.IsSpaceOrInvisible), // a terminal may have wrapped the copied text
	} {
		if !slices.Contains(readings, reading) {
			readings = append(readings, reading)
		}
	}
	return readings
}

func removeRunes(s string, unwanted func(rune) bool) string {
	return strings.Join(strings.FieldsFunc(s, unwanted), "")
}

// tidy removes the spaces and quotes around typed text.
func tidy(s string) string { return admin.Unquote(admin.TrimInvisible(s)) }

// firstMatching returns the first candidate that matches, and true. If none matches, it returns candidates[0] and false. It stops at the
// first error.
func firstMatching[T any](candidates []T, matches func(T) (bool, error)) (T, bool, error) {
	for _, c := range candidates {
		if ok, err := matches(c); ok || err != nil {
			return c, ok, err
		}
	}
	return candidates[0], false, nil
}

// findIgnoringCase returns the name that typed would match if case were ignored, or "".
func findIgnoringCase(names []string, typed string) string {
	for _, reading := range readingsOf(typed) {
		if i := slices.IndexFunc(names, func(name string) bool { return strings.EqualFold(name, reading) }); i >= 0 {
			return names[i]
		}
	}
	return ""
}

// filterHint explains why a filter matches nothing. If there is a Suggestion, URL applies it.
type filterHint struct{ Text, Suggestion, URL string }

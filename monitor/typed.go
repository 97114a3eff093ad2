package monitor

import (
	"slices"
	"strconv"
	"strings"
	"unicode"
)

// readingsOf returns the values that the text of a form field may stand for, most literal first. The first is
// the value that the monitor's own links and forms encode. A caller takes the first reading that matches stored
// data, because a stored name may itself contain spaces or quotes.
func readingsOf(typed string) []string {
	trimmed := strings.TrimFunc(typed, isSpaceOrInvisible)
	bare := unquote(trimmed)
	var readings []string
	for _, reading := range []string{
		unescapeFilterValue(typed), typed, trimmed, bare, strings.TrimFunc(bare, isSpaceOrInvisible),
		removeRunes(bare, isInvisible), removeRunes(bare, isSpaceOrInvisible), // a terminal may have wrapped the line
	} {
		if !slices.Contains(readings, reading) {
			readings = append(readings, reading)
		}
	}
	return readings
}

// isInvisible reports whether r is a control or format character, such as a line break or a zero-width space.
func isInvisible(r rune) bool { return unicode.In(r, unicode.Cc, unicode.Cf) }

func isSpaceOrInvisible(r rune) bool { return unicode.IsSpace(r) || isInvisible(r) }

func removeRunes(s string, unwanted func(rune) bool) string {
	return strings.Join(strings.FieldsFunc(s, unwanted), "")
}

// tidy removes the spaces and quotes around typed text.
func tidy(s string) string { return unquote(strings.TrimFunc(s, isSpaceOrInvisible)) }

// unquote removes the quotes that a shell command, a log line or a chat program puts around a name.
func unquote(s string) string {
	if strings.HasPrefix(s, `"`) {
		if text, err := strconv.Unquote(s); err == nil {
			return text
		}
	}
	for _, q := range [][2]string{{"'", "'"}, {`"`, `"`}, {"`", "`"}, {"“", "”"}, {"‘", "’"}} {
		inner, opens := strings.CutPrefix(s, q[0])
		if inner, closes := strings.CutSuffix(inner, q[1]); opens && closes {
			return strings.ReplaceAll(inner, `'\''`, "'")
		}
	}
	return s
}

// firstMatching returns the first candidate for which matches is true, and whether there is one. Otherwise it
// returns the first candidate.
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

// maxNamesForHints limits the statuses, definitions or handlers that are read for a hint. Each costs a query.
const maxNamesForHints = 100

package monitor

import (
	"slices"
	"strings"

	"github.com/execstore/mongostore/internal/admin"
)

// readingsOf returns the variants of a search box's text that the operator may have meant. Pasted text often has stray spaces, quotes or
// invisible characters, but a stored ID may really contain those. A caller therefore takes the first variant that matches stored data.
// The first variant undoes escapeFilterValue, which the monitor's own links and forms apply. The second is the text as typed, and later
// ones remove more and more characters. None is empty, because every ID starts with the empty text.
func readingsOf(typed string) []string {
	trimmed := admin.TrimInvisible(typed)
	bare := admin.Unquote(trimmed)
	var readings []string
	for _, reading := range []string{
		unescapeFilterValue(typed), typed, trimmed, bare, admin.TrimInvisible(bare),
		removeRunes(bare, admin.IsInvisible), removeRunes(bare, admin.IsSpaceOrInvisible), // a terminal may have wrapped the copied text
	} {
		if reading != "" && !slices.Contains(readings, reading) {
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

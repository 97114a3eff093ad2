package monitor

import (
	"encoding/hex"
	"fmt"
	"regexp"
)

// percentEscaper percent-encodes a few characters. It encodes "%" only where that would look like one of its own escapes, so that other
// text stands for itself, such as a URL that an operator has pasted from an error.
type percentEscaper struct{ plain, escaped *regexp.Regexp }

// newPercentEscaper takes two regular expressions: for the characters to encode, and for their hexadecimal codes.
func newPercentEscaper(characters, codes string) percentEscaper {
	escaped := `%(25)*(` + codes + `)`
	return percentEscaper{regexp.MustCompile(characters + `|` + escaped), regexp.MustCompile(escaped)}
}

func (e percentEscaper) escape(s string) string {
	return e.plain.ReplaceAllStringFunc(s, func(match string) string { return fmt.Sprintf("%%%02X%s", match[0], match[1:]) })
}

func (e percentEscaper) unescape(s string) string {
	return e.escaped.ReplaceAllStringFunc(s, func(match string) string {
		first, _ := hex.DecodeString(match[1:3]) // the pattern matches only hexadecimal digits here
		return string(first) + match[3:]
	})
}

var (
	filterValueEscaper = newPercentEscaper(`[\r\n]`, `0D|0A`)
	listItemEscaper    = newPercentEscaper(`[\r\n,=]`, `0D|0A|2C|3D`)
)

// escapeFilterValue makes a value survive an HTML form, in which browsers alter line breaks.
func escapeFilterValue(s string) string   { return filterValueEscaper.escape(s) }
func unescapeFilterValue(s string) string { return filterValueEscaper.unescape(s) }

// escapeListItem is escapeFilterValue for a status, or a label's name or value. It also encodes their separators, "," and "=".
func escapeListItem(s string) string   { return listItemEscaper.escape(s) }
func unescapeListItem(s string) string { return listItemEscaper.unescape(s) }

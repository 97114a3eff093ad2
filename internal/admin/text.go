package admin

import (
	"strconv"
	"strings"
	"unicode"
)

// IsInvisible reports whether r is a control or format character, such as a line break or a zero-width space.
func IsInvisible(r rune) bool { return unicode.In(r, unicode.Cc, unicode.Cf) }

// IsSpaceOrInvisible reports whether r is white space, or IsInvisible.
func IsSpaceOrInvisible(r rune) bool { return unicode.IsSpace(r) || IsInvisible(r) }

// TrimInvisible removes the white space and the invisible characters that surround pasted text.
func TrimInvisible(text string) string { return strings.TrimFunc(text, IsSpaceOrInvisible) }

// Unquote removes the pair of quotes that a shell command, a log line or a chat program puts around a name.
func Unquote(s string) string {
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

// TypographicQuotes are the quotes that a word processor puts in the place of ' and ".
const TypographicQuotes = "‘’‚“”„«»"

// StripPasted removes all invisible characters and quotes around text, even quotes that do not form a pair.
func StripPasted(text string) string {
	return TrimInvisible(strings.Trim(Unquote(TrimInvisible(text)), TypographicQuotes+`'"`))
}

// Pluralize returns n with the words that agree with it, as in "1 run is".
func Pluralize[N int | int64](n N, singular, plural string) string {
	if n == 1 {
		return "1 " + singular
	}
	return strconv.FormatInt(int64(n), 10) + " " + plural
}

package main

import (
	"fmt"
	"regexp"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"
)

// What users have stored may hold anything: line feeds, and what moves a terminal's cursor. On its way to
// a screen all of it goes through line or word.

// line is text on one line. What cannot be printed is written as in a Go string.
func line(text string) string {
	var b strings.Builder
	for _, r := range text {
		if strconv.IsPrint(r) {
			b.WriteRune(r)
		} else {
			b.WriteString(escaped(r))
		}
	}
	return b.String()
}

// escaped is a rune as it stands in a Go string, and in one of a shell between $' and '.
func escaped(r rune) string {
	quoted := strconv.QuoteRune(r)
	return quoted[1 : len(quoted)-1]
}

var plainWord = regexp.MustCompile(`^[\w./:@%+=,-]+$`)

// longestWord is how many bytes of an id are shown.
const longestWord = 1000

// word is an id as a shell takes it, so that it can be pasted behind a command.
func word(id string) string {
	switch {
	case len(id) > longestWord:
		return word(strings.ToValidUTF8(id[:longestWord], "")) + fmt.Sprintf("... (%d bytes)", len(id))
	case plainWord.MatchString(id):
		return id
	case line(id) == id && utf8.ValidString(id):
		return "'" + strings.ReplaceAll(id, "'", `'\''`) + "'"
	}
	escapes := strings.NewReplacer(`\`, `\\`, `'`, `\'`)
	var b strings.Builder
	for _, r := range id {
		switch {
		case strconv.IsPrint(r):
			b.WriteString(escapes.Replace(string(r)))
		case r < utf8.RuneSelf:
			b.WriteString(escaped(r))
		default: // bash expands \u only in a UTF-8 locale
			for _, c := range []byte(string(r)) {
				fmt.Fprintf(&b, `\x%02x`, c)
			}
		}
	}
	return "$'" + b.String() + "'"
}

// cut is the beginning of a text, if it has more characters than fit.
func cut(text string, fit int) string {
	if utf8.RuneCountInString(text) <= fit {
		return text
	}
	return string([]rune(text)[:max(fit-3, 0)]) + "..."
}

// fit is users' text for the rest of a line, behind what has some columns. A pipe gets all of it.
func (a *app) fit(text string, behind int) string {
	if a.width == 0 {
		return line(text)
	}
	const widest = 4 // bytes of a character: more than this cannot be shown, and may be 16 MiB
	return cut(line(text[:min(len(text), widest*a.width)]), a.width-behind)
}

// wrapped breaks text between words, so that no line is wider than 80 columns. All lines but the first
// begin with the indent.
func wrapped(text, indent string) string {
	const width = 80
	var b strings.Builder
	column := len(indent)
	for i, w := range strings.Fields(text) {
		long := utf8.RuneCountInString(w)
		switch {
		case i == 0:
		case column+1+long > width:
			b.WriteString("\n" + indent)
			column = len(indent)
		default:
			b.WriteByte(' ')
			column++
		}
		b.WriteString(w)
		column += long
	}
	return b.String()
}

// age is a time span in its largest unit, such as 3m.
func age(d time.Duration) string {
	const day = 24 * time.Hour
	for _, unit := range []struct {
		of   time.Duration
		name string
	}{{day, "d"}, {time.Hour, "h"}, {time.Minute, "m"}} {
		if d >= unit.of {
			return strconv.Itoa(int(d/unit.of)) + unit.name
		}
	}
	return strconv.Itoa(int(max(d, 0)/time.Second)) + "s"
}

// ago is how long a time is past, or - where it is not known.
func (a *app) ago(t time.Time) string {
	if t.IsZero() {
		return "-"
	}
	return age(a.now().Sub(t))
}

// number is a count with its unit, in the singular for one.
func number[N int | int64](n N, one, many string) string {
	if n == 1 {
		return "1 " + one
	}
	return strconv.FormatInt(int64(n), 10) + " " + many
}

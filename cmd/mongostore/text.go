package main

import (
	"regexp"
	"strconv"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"

	"github.com/execstore/mongostore/internal/admin"
)

// Stored text may contain newlines and terminal control sequences, so it must pass through escapeLine or
// shellQuoteID before it is printed.

// escapeLine returns text as a single line, with unprintable characters escaped as in a Go string.
func escapeLine(text string) string {
	var b strings.Builder
	for _, r := range text {
		if strconv.IsPrint(r) {
			b.WriteRune(r)
		} else {
			b.WriteString(escapeRune(r))
		}
	}
	return b.String()
}

func escapeRune(r rune) string {
	quoted := strconv.QuoteRune(r)
	return quoted[1 : len(quoted)-1]
}

// trimBlank removes white space, byte order marks and zero-width spaces around text. Unlike admin.TrimInvisible, it keeps other invisible
// characters, because a valid ID can end with one, as some emoji do. It therefore suits text that is used without first checking whether
// the untrimmed form is stored.
func trimBlank(text string) string {
	return strings.TrimFunc(text, func(r rune) bool { return unicode.IsSpace(r) || r == '\ufeff' || r == '\u200b' })
}

// truncate shortens text to at most maxRunes characters, ending in "..." if it was cut.
func truncate(text string, maxRunes int) string {
	if utf8.RuneCountInString(text) <= maxRunes {
		return text
	}
	return string([]rune(text)[:max(maxRunes-3, 0)]) + "..."
}

// fitToTerminalWidth escapes text for printing on one line. On a terminal, it also truncates the text to the
// terminal's width minus indent columns.
func (a *app) fitToTerminalWidth(text string, indent int) string {
	if a.terminalColumns == 0 {
		return escapeLine(text)
	}
	const maxRuneBytes = 4 // text may be 16 MiB long, so escape only the bytes that could fit on the line
	return truncate(escapeLine(text[:min(len(text), maxRuneBytes*a.terminalColumns)]), a.terminalColumns-indent)
}

// wordPattern matches a word, a command in backquotes or a quoted ID. These stay on one line, to be pasted into a shell.
var wordPattern = regexp.MustCompile(`(?:'(?:[^']|'\\'')*'\B|"\$\(printf '[^']*'\)"|` + "`[^`]*`" + `|\S)\S*`)

// wrapText wraps text between words at 80 columns, and indents all lines but the first.
func wrapText(text, indent string) string {
	const width = 80
	var b strings.Builder
	column := len(indent)
	for i, w := range wordPattern.FindAllString(text, -1) {
		length := utf8.RuneCountInString(w)
		switch {
		case i == 0:
		case column+1+length > width:
			b.WriteString("\n" + indent)
			column = len(indent)
		default:
			b.WriteByte(' ')
			column++
		}
		b.WriteString(w)
		column += length
	}
	return b.String()
}

// wrapLines escapes and wraps each line of text, and indents all lines but the first.
func wrapLines(text, indent string) string {
	var lines []string
	for line := range strings.SplitSeq(text, "\n") {
		lines = append(lines, wrapText(escapeLine(line), indent))
	}
	return strings.Join(lines, "\n"+indent)
}

// formatAge formats the time since t, or returns "-" if t is zero.
func (a *app) formatAge(t time.Time) string {
	if t.IsZero() {
		return "-"
	}
	return formatDuration(a.now().Sub(t))
}

func pluralize[N int | int64](n N, one, many string) string { return admin.Pluralize(n, one, many) }

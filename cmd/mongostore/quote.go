package main

import (
	"fmt"
	"regexp"
	"strconv"
	"strings"
	"unicode/utf8"
)

const maxShownIDBytes = 1000

// shellQuoteID quotes an ID as one word of bash, zsh, fish and dash, so that the user can paste it into a command.
func shellQuoteID(id string) string {
	if len(id) > maxShownIDBytes {
		id = strings.ToValidUTF8(id[:maxShownIDBytes], "") + fmt.Sprintf("... (%d bytes)", len(id))
	}
	return shellQuote(id)
}

var (
	shellSafePattern = regexp.MustCompile(`^[\w./:@%+=,-]+$`)
	// zsh expands =ls at the start of a word, and with magic_equal_subst also after = and :. fish expands %self.
	expandedPattern = regexp.MustCompile(`^[=%]|[=:]=`)
	// fish reads \\ and \' as escapes inside single quotes. A backquote would end the backquotes around a suggested command.
	unsafeInQuotesPattern = regexp.MustCompile(`\\([\\']|$)|` + "`")
)

// shellQuote is shellQuoteID without a limit on the length.
func shellQuote(id string) string {
	switch {
	case shellSafePattern.MatchString(id) && !expandedPattern.MatchString(id):
		return id
	case escapeLine(id) == id && !unsafeInQuotesPattern.MatchString(id):
		return "'" + strings.ReplaceAll(id, "'", `'\''`) + "'"
	}
	return `"$(printf '` + printfFormat(protectWord(id)) + `')"` // the four shells have no other escapes in common
}

// printfFormat returns a format for which printf prints text. The format has no character that ends a quote.
func printfFormat(text string) string {
	var b strings.Builder
	for i := 0; i < len(text); {
		r, size := utf8.DecodeRuneInString(text[i:])
		switch {
		case r == '\t' || r == '\n' || r == '\r':
			b.WriteString(escapeRune(r))
		case strconv.IsPrint(r) && r != utf8.RuneError && !strings.ContainsRune("'\"`\\%$!()", r) && (i > 0 || r != '-'):
			b.WriteRune(r)
		default:
			for _, c := range []byte(text[i : i+size]) {
				fmt.Fprintf(&b, `\%03o`, c)
			}
		}
		i += size
	}
	return b.String()
}

// A shell drops NUL and final newlines from the output of printf, so the result would be another ID. These
// substitutes take their place. They are invalid in UTF-8, so no ID contains them.
const (
	protectedNUL          = "\xc0\x80"
	protectedFinalNewline = "\n\xff"
)

func protectWord(word string) string {
	if rest, found := strings.CutSuffix(word, "\n"); found {
		word = rest + protectedFinalNewline
	}
	return strings.ReplaceAll(word, "\x00", protectedNUL)
}

// restoreWord reverses protectWord.
func restoreWord(word string) string {
	if rest, found := strings.CutSuffix(word, protectedFinalNewline); found {
		word = rest + "\n"
	}
	return strings.ReplaceAll(word, protectedNUL, "\x00")
}

func restoreWords(words []string) (restored []string) {
	for _, word := range words {
		restored = append(restored, restoreWord(word))
	}
	return restored
}

// Package shellword quotes the arguments of the commands that the command and the monitor suggest.
package shellword

import (
	"fmt"
	"regexp"
	"strconv"
	"strings"
	"unicode"
	"unicode/utf8"
)

var (
	shellSafePattern = regexp.MustCompile(`^[\w./:@%+=,-]+$`)
	// zsh expands =ls at the start of a word, and with magic_equal_subst also after = and :. fish expands %self.
	expandedPattern = regexp.MustCompile(`^[=%]|[=:]=`)
	// fish reads \\ and \' as escapes inside single quotes. A backquote would end the backquotes around a suggested command.
	unsafeInQuotesPattern = regexp.MustCompile(`\\([\\']|$)|` + "`")
)

// Quote returns text as one word of bash, zsh, fish and dash.
func Quote(text string) string {
	switch {
	case shellSafePattern.MatchString(text) && !expandedPattern.MatchString(text):
		return text
	case isPrintable(text) && !unsafeInQuotesPattern.MatchString(text):
		return "'" + strings.ReplaceAll(text, "'", `'\''`) + "'"
	}
	return `"$(printf '` + printfFormat(protectWord(text)) + `')"` // the four shells have no other escapes in common
}

// NeedsSeparator reports whether "--" must precede an argument, because the command would take it for a flag.
func NeedsSeparator(arg string) bool {
	first, _ := utf8.DecodeRuneInString(arg)
	return unicode.Is(unicode.Dash, first)
}

func isPrintable(text string) bool {
	return utf8.ValidString(text) && !strings.ContainsFunc(text, func(r rune) bool { return !strconv.IsPrint(r) })
}

// printfFormat returns a format for which printf prints text. The format has no character that ends a quote.
func printfFormat(text string) string {
	var b strings.Builder
	for i := 0; i < len(text); {
		r, size := utf8.DecodeRuneInString(text[i:])
		switch {
		case r == '\t' || r == '\n' || r == '\r':
			b.WriteString(strings.Trim(strconv.QuoteRune(r), "'"))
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

// Restore returns the text that was passed to Quote, given the word as a shell has expanded it.
func Restore(word string) string {
	if rest, found := strings.CutSuffix(word, protectedFinalNewline); found {
		word = rest + "\n"
	}
	return strings.ReplaceAll(word, protectedNUL, "\x00")
}

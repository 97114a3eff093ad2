// Package shellword quotes arguments for the shell command lines that the mongostore command and the monitor suggest to operators.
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
	// expandedPattern matches words that need quotes although all their characters are safe. zsh expands =ls to a path at the start of a word,
	// and with the option magic_equal_subst also after = and :. fish expands %self to its process ID.
	expandedPattern = regexp.MustCompile(`^[=%]|[=:]=`)
	// unsafeInQuotesPattern matches text that single quotes do not protect. fish reads \\ and \' as escapes inside them. A backquote would
	// look like the end of the suggested command, which messages enclose in backquotes.
	unsafeInQuotesPattern = regexp.MustCompile(`\\([\\']|$)|` + "`")
)

// Quote returns text quoted so that bash, zsh, fish (from 3.4) and dash all read it as one word. If text contains NUL or ends in a
// newline, the program that receives the word must pass it to Restore.
func Quote(text string) string {
	switch {
	case shellSafePattern.MatchString(text) && !expandedPattern.MatchString(text):
		return text
	case isPrintable(text) && !unsafeInQuotesPattern.MatchString(text):
		return "'" + strings.ReplaceAll(text, "'", `'\''`) + "'"
	}
	return `"$(printf '` + printfFormat(protectWord(text)) + `')"` // the four shells have no other escapes in common
}

// NeedsSeparator reports whether "--" must precede an argument, because the mongostore command would otherwise take it for a flag.
func NeedsSeparator(arg string) bool {
	first, _ := utf8.DecodeRuneInString(arg)
	return unicode.Is(unicode.Dash, first)
}

func isPrintable(text string) bool {
	return utf8.ValidString(text) && !strings.ContainsFunc(text, func(r rune) bool { return !strconv.IsPrint(r) })
}

// printfFormat returns a format string that makes the shell's printf print text. Quotes and other special characters become octal escapes,
// so the format is safe inside single quotes.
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

// A shell drops NUL bytes and trailing newlines from the output of $(printf ...), so a pasted command for the ID "a\n" would act on the ID
// "a". Quote writes these substitutes instead, and Restore converts them back. They are invalid UTF-8, so no ID contains them.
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

package main

import (
	"cmp"
	"encoding/json"
	"flag"
	"maps"
	"slices"
	"strings"
	"unicode"

	"github.com/execstore/mongostore/internal/admin"
)

// A typo in the name of an existing item fails with "not found", but a typo in a new name succeeds. For example, starting "order-7\r" would
// create a second run for order 7. A subcommand therefore checks each name that it would create. It does not check a name that is already
// stored, because the application may use any name, and scripts must be able to address it.

func addVerbatimFlag(flags *flag.FlagSet) {
	flags.Bool("verbatim", false, "accept a new name that looks like a mistake, such as one in quotes or with a carriage return")
}

// checkNewName returns a usage error if name looks like a mistake, unless -verbatim is set.
func (a *app) checkNewName(argument, name string) error {
	return a.rejectMistake(argument, describeNameMistake(name))
}

// checkNewSignalKey is like checkNewName, but accepts straight double quotes around the key, which are part of an HTTP ETag.
func (a *app) checkNewSignalKey(key string) error {
	if len(key) > 2 && strings.HasPrefix(key, `"`) && strings.HasSuffix(key, `"`) {
		return a.rejectMistake("-key", describeHiddenCharacters(key))
	}
	return a.checkNewName("-key", key)
}

// checkNewLabels returns a usage error if a label looks like a mistake. The map stored has the run's existing labels, which are accepted.
// Keys are checked like names. Values are checked only for hidden characters, because "true" and "-" are ordinary values.
func (a *app) checkNewLabels(labels, stored map[string]string) (err error) {
	for _, key := range slices.Sorted(maps.Keys(labels)) {
		if _, isStored := stored[key]; !isStored {
			err = cmp.Or(err, a.checkNewName("a key of -label", key))
		}
		if labels[key] != stored[key] {
			err = cmp.Or(err, a.rejectMistake("a value of -label", describeHiddenCharacters(labels[key])))
		}
	}
	return err
}

// rejectMistake returns a usage error that describes mistake, unless mistake is empty or -verbatim is set. The error does not repeat the
// value, which may be a connection string with a password.
func (a *app) rejectMistake(argument, mistake string) error {
	if mistake == "" || a.line.isSet("verbatim") {
		return nil
	}
	advice := "correct it, or to use it as it is, add -verbatim"
	if a.line.hasSeparator {
		advice += " before --"
	}
	return usageErrorf("%s %s; %s", argument, mistake, advice)
}

// describeNameMistake returns why name looks like a mistake, or "" if it does not. The result has no subject: the caller adds the name of
// the argument, as in "ID looks like JSON".
func describeNameMistake(name string) string {
	const quotes = `"'` + admin.TypographicQuotes
	runes := []rune(name)
	hidden := describeHiddenCharacters(name)
	switch {
	case looksLikeJSON(name): // checked first, or indented JSON would be reported for its line breaks
		return "looks like JSON, so an argument may be missing"
	case hidden != "":
		return hidden
	case len(runes) > 1 && strings.ContainsRune(quotes, runes[0]) && strings.ContainsRune(quotes, runes[len(runes)-1]):
		return "is enclosed in quotes, which would become part of the name"
	case name == "-":
		return "is only a dash, which does not read standard input here"
	}
	return ""
}

// looksLikeJSON reports whether name is probably a JSON argument in the wrong position. It also recognizes malformed JSON, such as {"a":1
// or {a:1}, from which a shell has removed the quotes. It is false for common IDs: numbers, GUIDs in braces, and {user1}:cart.
func looksLikeJSON(name string) bool {
	if strings.HasPrefix(name, "{") || strings.HasPrefix(name, "[") {
		return json.Valid([]byte(name)) || strings.Contains(name, ":") && (strings.Contains(name, `"`) || !continuesAfterBrackets(name))
	}
	return name == "null" || name == "true" || name == "false"
}

// continuesAfterBrackets reports whether any text follows the bracket or brace that closes the one at the start of name.
func continuesAfterBrackets(name string) bool {
	depth := 0
	for i, r := range name {
		switch r {
		case '{', '[':
			depth++
		case '}', ']':
			depth--
		}
		if depth == 0 {
			return i < len(name)-1
		}
	}
	return false
}

// describeHiddenCharacters describes a control character in text, or a space or invisible character at either end. It returns "" if there
// is none.
func describeHiddenCharacters(text string) string {
	const cancelTag = "\U000e007f" // invisible, but valid at the end: it ends emoji such as the flag of Scotland
	switch trimmed := admin.TrimInvisible(text); {
	case strings.Contains(text, "\r"):
		return "contains a carriage return, perhaps from a file saved on Windows"
	case strings.ContainsFunc(text, unicode.IsControl):
		return "contains a control character, such as a tab or a line break"
	case !strings.HasPrefix(text, trimmed), trimmed != text && !strings.HasSuffix(text, cancelTag):
		return "starts or ends with a space or an invisible character, such as a byte order mark"
	}
	return ""
}

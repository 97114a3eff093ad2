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

// A mistyped name of something that exists is not found, but a mistyped new name succeeds: "order-7\r" starts a second run of order-7.
// A subcommand therefore checks each name that it would create. It does not check a name that is already stored, because the
// application may use any name, and scripts must be able to address it.

func addVerbatimFlag(flags *flag.FlagSet) {
	flags.Bool("verbatim", false, "accept a new name that looks like a mistake, such as one in quotes or with a carriage return")
}

// checkNewName returns a usage error if name looks like a mistake, unless -verbatim is set.
func (a *app) checkNewName(argument, name string) error {
	return a.rejectMistake(argument, describeNameMistake(name))
}

// checkNewLabels checks the keys and values that stored lacks. A value such as true or - is ordinary, so it need not look like a name.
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

// rejectMistake does not quote the value, which may be a connection string.
func (a *app) rejectMistake(argument, mistake string) error {
	if mistake == "" || a.line.isSet("verbatim") {
		return nil
	}
	a.line.suspicion = "" // it would usually repeat the cause
	advice := "correct it, or to use it as it is, add -verbatim"
	if a.line.hasSeparator {
		advice += " before --"
	}
	return usageErrorf("%s %s; %s", argument, mistake, advice)
}

// describeNameMistake returns why name looks like a mistake, or "" if it does not. The reason has no subject.
func describeNameMistake(name string) string {
	const quotes = `"'` + admin.TypographicQuotes
	switch runes, hidden := []rune(name), describeHiddenCharacters(name); {
	case looksLikeJSON(name): // comes first, because the line breaks of indented JSON are not the cause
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

// looksLikeJSON includes objects whose quotes a shell has removed. It excludes numbers and GUIDs in braces, which are common IDs.
func looksLikeJSON(name string) bool {
	if strings.HasPrefix(name, "{") || strings.HasPrefix(name, "[") {
		return strings.Contains(name, ":") || json.Valid([]byte(name))
	}
	return name == "null" || name == "true" || name == "false"
}

// describeHiddenCharacters is describeNameMistake for only those characters that the user cannot see.
func describeHiddenCharacters(text string) string {
	const cancelTag = "\U000e007f" // invisible, but the end of an emoji such as the flag of Scotland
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

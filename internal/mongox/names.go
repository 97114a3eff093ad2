package mongox

import (
	"fmt"
	"strings"
	"unicode/utf8"
)

// DatabaseNameProblem returns why MongoDB rejects a database name, worded to follow a field name, or "" if
// the name is valid. An empty name is accepted: the caller substitutes a default.
func DatabaseNameProblem(name string) (reason string) {
	const most = 63
	switch {
	case len(name) > most:
		return fmt.Sprintf("has %d bytes, MongoDB allows %d", len(name), most)
	case strings.ContainsAny(name, "/\\. \"$\x00"): // a Windows server also rejects *<>:|?, and reports that itself
		return "holds a character that MongoDB refuses (one of /\\. \"$ or NUL)"
	case !utf8.ValidString(name):
		return "is not UTF-8"
	}
	return ""
}

// PrefixProblem returns why MongoDB rejects collection names that start with prefix, or "" if the prefix is
// valid or empty. longest is the longest collection name that will follow the prefix.
func PrefixProblem(database, prefix, longest string) (reason string) {
	const most = 255
	namespace := database + "." + prefix + longest
	switch {
	case len(namespace) > most:
		return fmt.Sprintf("makes a namespace of %d bytes, MongoDB allows %d", len(namespace), most)
	case strings.ContainsAny(prefix, "$\x00"):
		return "holds $ or NUL, which MongoDB refuses"
	case strings.HasPrefix(prefix, ".") || strings.Contains(prefix, ".."):
		return "makes an empty part between dots, which MongoDB refuses"
	case strings.HasPrefix(prefix, "system."):
		return `starts with "system.", which is MongoDB's own`
	case !utf8.ValidString(prefix):
		return "is not UTF-8"
	}
	return ""
}

// TextProblem returns why s cannot be stored or used in a query, or "" if s is valid.
func TextProblem(s string) (reason string) {
	switch {
	case !utf8.ValidString(s):
		return "is not UTF-8"
	case strings.IndexByte(s, 0) >= 0:
		return "holds a NUL byte"
	}
	return ""
}

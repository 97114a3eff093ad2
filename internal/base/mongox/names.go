package mongox

import (
	"fmt"
	"strings"
	"unicode/utf8"
)

// DatabaseNameProblem returns why MongoDB would reject a database name, or "" if the name is valid. The
// reason has no subject, as in "is not UTF-8". An empty name is accepted, because the caller substitutes a
// default.
func DatabaseNameProblem(name string) (reason string) {
	const maxBytes = 63
	switch {
	case len(name) > maxBytes:
		return fmt.Sprintf("must be at most %d bytes, got %d", maxBytes, len(name))
	case strings.ContainsAny(name, "/\\. \"$\x00"): // a Windows server also rejects *<>:|?, and reports that itself
		return "must not contain a space, a NUL byte or any of /\\.\"$"
	case !utf8.ValidString(name):
		return "is not UTF-8"
	}
	return ""
}

// PrefixProblem returns why MongoDB would reject collection names that start with prefix, or "" if prefix is
// valid or empty. The reason has no subject, as in "is not UTF-8". longest is the longest collection name
// that will be appended to prefix.
func PrefixProblem(database, prefix, longest string) (reason string) {
	const maxBytes = 255
	namespace := database + "." + prefix + longest
	switch {
	case len(namespace) > maxBytes:
		return fmt.Sprintf("is too long: the namespace would be %d bytes, and MongoDB allows %d", len(namespace), maxBytes)
	case strings.ContainsAny(prefix, "$\x00"):
		return "must not contain $ or a NUL byte"
	case strings.HasPrefix(prefix, ".") || strings.Contains(prefix, ".."):
		return "must not start with a dot or contain consecutive dots"
	case strings.HasPrefix(prefix, "system."):
		return `must not start with "system.", which MongoDB reserves`
	case !utf8.ValidString(prefix):
		return "is not UTF-8"
	}
	return ""
}

// TextProblem returns why s cannot be stored or queried, or "" if s is valid. The reason has no subject, as
// in "is not UTF-8".
func TextProblem(s string) (reason string) {
	switch {
	case !utf8.ValidString(s):
		return "is not UTF-8"
	case strings.IndexByte(s, 0) >= 0:
		return "contains a NUL byte"
	}
	return ""
}

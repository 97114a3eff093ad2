// Package texts limits the size and rate of user-supplied text in stored documents and logs.
package texts

import "strings"

// MaxBytes is the length at which Truncate cuts a string.
const MaxBytes = 4096

// ErrorText returns the truncated text of err for storing in a document, or "" if err is nil.
func ErrorText(err error) string {
	if err == nil {
		return ""
	}
	return Truncate(err.Error())
}

// Truncate returns s as valid UTF-8. If s is longer than MaxBytes, it is cut at a character boundary and
// "..." is appended.
func Truncate(s string) string {
	s = strings.ToValidUTF8(s, "\uFFFD")
	if len(s) <= MaxBytes {
		return s
	}
	return strings.ToValidUTF8(s[:MaxBytes], "") + "..."
}

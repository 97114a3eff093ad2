// Package texts limits the size and rate of user-supplied text in stored documents and logs.
package texts

import "strings"

// MaxBytes is the length at which Truncate cuts a string.
const Most = 4096

// ErrorText returns the truncated text of err for storing in a document, or "" if err is nil.
func OfError(err error) string {
	if err == nil {
		return ""
	}
	return Clip(err.Error())
}

// Truncate returns s as valid UTF-8. If s is longer than MaxBytes, it is cut at a character boundary and
// "..." is appended.
func Clip(s string) string {
	s = strings.ToValidUTF8(s, "\uFFFD")
	if len(s) <= Most {
		return s
	}
	return strings.ToValidUTF8(s[:Most], "") + "..."
}

// Package cursor encodes pagination cursors. A cursor holds the last ID of a page, and is valid only with the
// filter that produced it.
package cursor

import (
	"bytes"
	"crypto/sha256"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"unicode/utf8"
)

// cursorPayload is the content of a pagination cursor: a page's last ID and a hash of the query filter.
type cursorPayload struct {
	After  string `json:"a"`
	Bytes  []byte `json:"b,omitempty"` // replaces After if the ID is not valid UTF-8
	Filter []byte `json:"f"`
}

// Encode returns a URL-safe cursor for the page that follows the given ID, which must not be empty. The
// cursor is valid only for the same query filter, which the caller passes as a hash from Digest.
func Encode(after string, filter []byte) string {
	p := cursorPayload{After: after, Filter: filter}
	if !utf8.ValidString(after) { // another program stored this ID, and JSON would alter it
		p.After = ""
		p.Bytes = []byte(after)
	}
	text, _ := json.Marshal(p) // a string and bytes always encode
	return base64.RawURLEncoding.EncodeToString(text)
}

// Decode returns the ID after which the next page starts, or "" for an empty cursor (the first page). If the
// cursor is malformed or was made for another filter (a hash from Digest), Decode returns a reason instead.
// The ID is untrusted input, so the caller must validate it.
func Decode(text string, filter []byte) (after, reason string) {
	if text == "" {
		return "", ""
	}
	var p cursorPayload
	raw, err := base64.RawURLEncoding.DecodeString(text)
	if err == nil {
		err = json.Unmarshal(raw, &p)
	}
	if len(p.Bytes) > 0 {
		p.After = string(p.Bytes)
	}
	switch {
	case err != nil || p.After == "":
		return "", "is not a valid cursor"
	case !bytes.Equal(p.Filter, filter):
		return "", "was issued for a different filter"
	}
	return p.After, ""
}

// Digest returns an 8-byte hash of fmt.Sprintf(format, args...), which identifies a query filter for Encode
// and Decode. Use %q for string arguments, so that different filters cannot produce the same text.
func Digest(format string, args ...any) []byte {
	sum := sha256.Sum256(fmt.Appendf(nil, format, args...))
	return sum[:8]
}

package main

import (
	"encoding/json/jsontext"
	"encoding/json/v2"
	"errors"
	"strconv"
	"strings"
	"unicode"
	"unicode/utf8"
)

// Each of these errors completes a message that begins with the number of a line. They do not repeat the line, which may hold a password.
var (
	errLineQuoting = errors.New("starts with a double quote, but is not one ID as a JSON string; use -ids to list only IDs")
	errLineSpace   = errors.New(`starts or ends with a space or an invisible character; remove it, or write the ID as a JSON string: "a "`)
	errLineControl = errors.New(`has a control character, such as a tab; end lines with LF or CRLF, or write a JSON string: "a\tb"`)
	errLineDamaged = errors.New("has U+0000 or U+FFFD, so the input is damaged, or is not UTF-8 or UTF-16 with a byte order mark")
)

// parseIDLine returns the ID that a line without its line ending names: the line itself, or a JSON string if it starts with a double quote.
// It rejects stray characters instead of trimming them, because "order-7" and "order-7 " may both exist.
func parseIDLine(line string) (id string, err error) {
	switch {
	case strings.ContainsAny(line, "\x00\ufffd"): // UTF-16 without a byte order mark has the first, and truncated UTF-16 the second
		return "", errLineDamaged
	case strings.HasPrefix(line, `"`):
		if json.Unmarshal([]byte(line), &id) != nil || id == "" {
			return "", errLineQuoting
		}
		return id, nil
	case trimBlank(line) != line:
		return "", errLineSpace
	case strings.ContainsFunc(line, unicode.IsControl):
		return "", errLineControl
	}
	return line, nil
}

// formatIDLine reverses parseIDLine. It also quotes an ID with unprintable characters, which could control a terminal.
func formatIDLine(id string) string {
	read, err := parseIDLine(id)
	if err == nil && read == id && id != "" && escapeLine(id) == id {
		return id
	}
	if !utf8.ValidString(id) { // JSON would name another ID, so return a line that parseIDLine rejects
		return strconv.Quote(id)
	}
	quoted, _ := jsontext.AppendQuote(nil, id) // fails only for invalid UTF-8
	return strings.ReplaceAll(string(escapeUnprintableJSON(quoted)), "\ufffd", `\ufffd`)
}

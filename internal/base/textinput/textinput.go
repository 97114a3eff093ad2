// Package textinput decodes and validates the text that people pass to the command, the monitor and the test kit.
package textinput

import (
	"encoding/json/jsontext"
	"encoding/json/v2"
	"errors"
	"fmt"
	"strings"
	"unicode/utf8"

	"golang.org/x/text/encoding"
	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
)

var errInvalidUTF8 = errors.New("invalid UTF-8")

// Decode returns the text in data, which is UTF-8, or UTF-16 with a byte order mark, as Windows PowerShell writes it. It removes the mark.
// Invalid UTF-8 is an error with a line and a column. An incomplete UTF-16 character becomes U+FFFD.
func Decode(data []byte) (string, error) {
	// BOMOverride skips its validator after the byte order mark of UTF-8, so a second one follows.
	text, _, err := transform.Bytes(transform.Chain(unicode.BOMOverride(encoding.UTF8Validator), encoding.UTF8Validator), data)
	if err != nil {
		return "", addPosition(errInvalidUTF8, string(text))
	}
	return string(text), nil
}

// ValidateJSON returns an error with a line and a column, unless text is one JSON value without duplicate names. The error quotes at most
// one character or escape sequence, because text may be a misplaced connection string with a password.
func ValidateJSON(text string) error {
	err := json.Unmarshal([]byte(text), new(jsontext.Value))
	if syntaxErr, ok := errors.AsType[*jsontext.SyntacticError](err); ok {
		return addPosition(syntaxErr.Err, text[:syntaxErr.ByteOffset])
	}
	return err
}

// addPosition prefixes err with the line and the column of the character that follows before.
func addPosition(err error, before string) error {
	line := strings.Count(before, "\n") + 1
	column := utf8.RuneCountInString(before[strings.LastIndex(before, "\n")+1:]) + 1
	return fmt.Errorf("line %d, column %d: %w", line, column, err)
}

package main

import (
	"context"
	"encoding/json"
	"errors"
	"io"
	"strconv"
	"strings"
	"unicode/utf8"
)

// maxStdinJSONBytes is MongoDB's limit for a document, so a larger value could not be stored.
const maxStdinJSONBytes = 16 << 20

// parseOptionalJSON validates and returns the JSON in args[0], or null if args is empty. If the argument is "-", it reads the JSON from
// standard input. That holds even after "--", because "-" is not valid JSON and so can mean nothing else.
func (a *app) parseOptionalJSON(ctx context.Context, args []string) (_ json.RawMessage, err error) {
	text := append(args, "null")[0]
	if text == "-" {
		if text, err = a.readStdinJSON(ctx); err != nil {
			return nil, err
		}
	}
	if offset, reason := findJSONError(text); reason != "" {
		before := text[:offset]
		line := strings.Count(before, "\n") + 1
		column := utf8.RuneCountInString(before[strings.LastIndex(before, "\n")+1:]) + 1
		return nil, usageErrorf(`JSON is malformed at line %d, column %d: %s; pass one value, such as '{"approved":true}' or '"text"'`,
			line, column, reason)
	}
	return json.RawMessage(text), nil
}

func (a *app) readStdinJSON(ctx context.Context) (string, error) {
	if a.stdinIsTerminal {
		a.logf("reading JSON from standard input; end with Ctrl-D")
	}
	data, err := readAll(ctx, io.LimitReader(a.stdin, maxStdinJSONBytes+1))
	if err != nil {
		return "", err
	}
	if len(data) > maxStdinJSONBytes {
		return "", usageErrorf("the JSON on standard input must have at most %d MiB", maxStdinJSONBytes>>20)
	}
	text, err := decodeText(data)
	if err == nil && trimBlank(text) == "" { // the program that writes to the pipe has probably failed, so do not default to null
		return "", usageErrorf("standard input has no JSON")
	}
	return strings.TrimPrefix(text, "\ufeff"), err
}

// findJSONError returns the byte offset and the reason of a syntax error in text. The reason is empty if text is one valid JSON value. It
// quotes at most one character, because text may be a misplaced connection string with a password.
func findJSONError(text string) (offset int, reason string) {
	for i, r := range text { // package json accepts invalid UTF-8 in a string
		if r == utf8.RuneError && !strings.HasPrefix(text[i:], "\ufffd") {
			return i, "invalid UTF-8"
		}
	}
	// The added space makes truncated JSON fail at an offset beyond the text. Otherwise its error would have the same offset as the error for
	// an invalid last character.
	var syntaxErr *json.SyntaxError
	if !errors.As(json.Unmarshal([]byte(text+" "), new(json.RawMessage)), &syntaxErr) {
		return 0, ""
	}
	offset = max(int(syntaxErr.Offset)-1, 0)
	if offset >= len(text) {
		return len(text), "unexpected end of input"
	}
	for !utf8.RuneStart(text[offset]) { // the offset may be that of a character's last byte
		offset--
	}
	// With GOEXPERIMENT=nojsonv2, package json quotes only a character's first byte, which would show a typographic quote as 'â'.
	r, _ := utf8.DecodeRuneInString(text[offset:])
	return offset, strings.Replace(syntaxErr.Error(), strconv.QuoteRune(rune(text[offset])), strconv.QuoteRune(r), 1)
}

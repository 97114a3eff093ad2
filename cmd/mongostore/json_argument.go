package main

import (
	"context"
	"encoding/json"
	"io"

	"github.com/execstore/mongostore/internal/base/textinput"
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
	if err := textinput.ValidateJSON(text); err != nil {
		return nil, usageErrorf(`JSON is malformed at %s; pass one value, such as '{"approved":true}' or '"text"'`, err)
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
	text, err := decodeStdin(data)
	if err == nil && trimBlank(text) == "" { // the program that writes to the pipe has probably failed, so do not default to null
		return "", usageErrorf("standard input has no JSON")
	}
	return text, err
}

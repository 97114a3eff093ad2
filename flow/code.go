package flow

import (
	"errors"
	"fmt"
	"strconv"
	"strings"
)

// Code is an error that is stored with a failure, so that errors.Is and errors.As still find it:
//
//	const ErrDeclined = flow.Code("declined")
//
// If a step or a workflow fails with an error that wraps a Code, the StepError or WorkflowError unwraps to that code. This also holds in
// replays, through children and after undos. Only the first code that errors.As finds is kept, and the empty Code means none. A code does
// not end a step's retries; wrap it with mongostore.Permanent for that.
//
// A code has at most 256 bytes. A failure with a longer one is stored without a code, and its text begins with an error that says so.
// Engine.ResolveStep rejects such a code with ErrInvalid. The error of Handle.Result for a CANCELLED run has no code.
//
// The stored text of the failure, as in Checkpoint.Error and Summary.Outcome, begins with the code: `[flow code "declined"] `.
type Code string

// Error returns the code itself.
func (c Code) Error() string { return string(c) }

// orNil returns nil for the empty Code.
func (c Code) orNil() error {
	if c == "" {
		return nil
	}
	return c
}

const maxCodeBytes = 256

// findCode returns the first Code in err. It rejects a code over maxCodeBytes, because the stored text is truncated, and could lose the end
// of a long code.
func findCode(err error) (code Code, _ error) {
	if errors.As(err, &code); len(code) > maxCodeBytes {
		return "", invalid("Code", fmt.Sprintf("must have at most %d bytes, got %d", maxCodeBytes, len(code)))
	}
	return code, nil
}

// The code is stored as a prefix of the text, because earlier releases pass only the text from a child to its parent.
const beforeCode, afterCode = "[flow code ", "] "

// encodeFailure returns the stored text of a failure. If a text without a code itself begins like the prefix, it gets a prefix with the
// empty code. Otherwise decodeFailure would mistake the beginning of that text for a code.
func encodeFailure(code Code, text string) string {
	if code != "" || strings.HasPrefix(text, beforeCode) {
		text = beforeCode + strconv.Quote(string(code)) + afterCode + text
	}
	return toStorableText(text)
}

// encodeError is like encodeFailure, with the code in err. An invalid code does not block the run, because each retry of the blocked run
// would repeat a step that has failed for good.
func encodeError(err error, text string) string {
	code, invalidCode := findCode(err)
	if invalidCode != nil {
		text = fmt.Sprintf("%v; the error was: %s", invalidCode, text)
	}
	return encodeFailure(code, text)
}

// decodeFailure reverses encodeFailure.
func decodeFailure(stored string) (_ Code, text string) {
	rest, hasPrefix := strings.CutPrefix(stored, beforeCode)
	quoted, _ := strconv.QuotedPrefix(rest)
	text, hasEnd := strings.CutPrefix(rest[len(quoted):], afterCode)
	code, err := strconv.Unquote(quoted)
	if !hasPrefix || !hasEnd || err != nil {
		return "", stored
	}
	return Code(code), text
}

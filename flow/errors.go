package flow

import (
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/runs/runquery"
)

// Sentinel errors. Test for them with errors.Is. The other errors of an Engine are those of package mongostore.
var (
	// ErrTimeout is returned by WaitForSignal, Answer and Select when nothing arrived in time. Handle.Result returns it, together
	// with ErrCancelled, if StartOptions.Timeout has cancelled the run.
	ErrTimeout = errors.New("flow: timeout")
	// ErrCancelled is returned by one call in each unfinished branch after Engine.Cancel. A function that returns it,
	// wrapped or not, ends the run as CANCELLED, and Handle.Result then returns it too.
	ErrCancelled = errors.New("flow: cancelled")
	// ErrFinished is returned when a run cannot be changed because it has finished.
	ErrFinished = runquery.ErrFinished
	// ErrTooManySignals is returned by Engine.Signal when a run has 1,000 unread signals, or 1 MiB of them. Engine.Ask also
	// returns it for 1,000 unanswered requests. A run has as much space again for a signal or a request that it waits for.
	ErrTooManySignals = errors.New("flow: too many unread signals")
	// ErrNoReply is returned by Engine.Ask when the run knows the key, but has no reply. The reply was evicted or could not be encoded,
	// Engine.Signal has used the name and the key, or the run took the request and then ended or continued as new. The request may have
	// been applied.
	ErrNoReply = errors.New("flow: no reply")
)

// StepError reports that a step or a child has failed for good. It holds only the text and the Code of the cause, so that it is
// the same on every replay. errors.Is matches that Code, but never any other error of the step.
type StepError struct {
	// Step is the step's name, or the child's run ID. Message is the text of the last error, cut at 4 KiB.
	Step, Message string
	// Attempts is the number of attempts, or 1 for a child. An attempt that a crash interrupted may be missing.
	Attempts int

	code Code
}

// Unwrap returns the Code of the cause, or nil.
func (e *StepError) Unwrap() error { return e.code.orNil() }

// Error returns a message with the step's name and the cause.
func (e *StepError) Error() string { return fmt.Sprintf("flow: step %q failed: %s", e.Step, e.Message) }

// WorkflowError is the error of Handle.Result for a run that is FAILED.
type WorkflowError struct {
	// Message is the text of the function's error, or the reason given to Engine.Terminate, cut at 4 KiB.
	RunID, Workflow, Message string

	code Code
}

// Unwrap returns the Code of the function's error, or nil.
func (e *WorkflowError) Unwrap() error { return e.code.orNil() }

// Error returns a message with the run ID, the workflow and the cause.
func (e *WorkflowError) Error() string {
	return fmt.Sprintf("flow: run %q of workflow %q failed: %s", e.RunID, e.Workflow, e.Message)
}

func invalid(field, reason string) error {
	return &mongostore.ValidationError{Field: field, Reason: reason}
}

const maxNameBytes = 1024

// validateName checks a run ID, a name or a signal key.
func validateName(field, name string) error {
	if name == "" {
		return invalid(field, "must not be empty")
	}
	if len(name) > maxNameBytes {
		return invalid(field, fmt.Sprintf("must have at most %d bytes, got %d", maxNameBytes, len(name)))
	}
	if reason := mongox.TextProblem(name); reason != "" {
		return invalid(field, reason)
	}
	return nil
}

// atMostOne returns the value of a variadic options parameter, or the zero value if there is none.
func atMostOne[T any](opts []T) (one T, err error) {
	if len(opts) > 1 {
		return one, invalid("opts", fmt.Sprintf("must have at most one value, got %d", len(opts)))
	}
	if len(opts) == 1 {
		one = opts[0]
	}
	return one, nil
}

// bugError blocks a run until a deploy fixes the cause.
type bugError struct {
	message        string
	needsNewerCode bool // this engine lacks the workflow or its version, which is normal during a deploy
	// differences are the causes, if an operator can end the block by accepting them.
	differences []difference
}

func (e *bugError) Error() string { return e.message }

func (e *bugError) maxBackoff() time.Duration {
	if e.needsNewerCode {
		return 10 * time.Second
	}
	return time.Minute
}

func bugf(format string, args ...any) error {
	return &bugError{message: fmt.Sprintf(format, args...)}
}

func newerCodeBugf(format string, args ...any) error {
	return &bugError{message: fmt.Sprintf(format, args...), needsNewerCode: true}
}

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
	if errors.As(err, &code) && len(code) > maxCodeBytes {
		return "", invalid("Code", fmt.Sprintf("must have at most %d bytes, got %d", maxCodeBytes, len(code)))
	}
	return code, nil
}

// A Code is stored as a prefix of the failure's text, so it reaches every place that the text reaches, such as a child's parent.
const (
	beforeCode = "[flow code "
	afterCode  = "] "
)

// encodeFailure returns the stored text of a failure. If a text without a code itself begins like the prefix, it gets a prefix with the
// empty code. Otherwise decodeFailure would mistake the beginning of that text for a code.
func encodeFailure(code Code, text string) string {
	if code != "" || strings.HasPrefix(text, beforeCode) {
		text = beforeCode + strconv.Quote(string(code)) + afterCode + text
	}
	return toStorableText(text)
}

// encodeError is like encodeFailure, with the Code that err wraps. An invalid Code is reported in the text. It does not block the run,
// because each retry of the blocked run would repeat a step that has failed for good.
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

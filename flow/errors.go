package flow

import (
	"errors"
	"fmt"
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
	// returns it for 1,000 unanswered requests.
	ErrTooManySignals = errors.New("flow: too many unread signals")
	// ErrNoReply is returned by Engine.Ask when the run knows the key, but has no reply. The reply was evicted or could not be encoded,
	// Engine.Signal has used the key, or the run took the request and then ended or continued as new. The request may have been applied.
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

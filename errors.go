package mongostore

import (
	"errors"
	"fmt"
	"strconv"
	"strings"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/storage/document"
)

// Sentinel errors. Test for them with errors.Is, and use errors.As with the error types below for details.
// Any underlying driver error, with its labels, is also available through errors.As.
var (
	// ErrNotFound is returned when no execution has the ID: it was never committed, or was deleted.
	ErrNotFound = errors.New("mongostore: not found")
	// ErrConflict is returned when another writer committed first. Reload and retry, as Update does. The
	// error is a *ConflictError.
	ErrConflict = errors.New("mongostore: conflict")
	// ErrExists is returned when a first commit finds that the execution already exists. The error is a
	// *ConflictError and also matches ErrConflict.
	ErrExists = errors.New("mongostore: exists")
	// ErrUnknownOutcome is returned when the store could not determine whether a write was applied. Call Commit again with
	// the same value and changes, or Update with the same EventID: the change is applied at most once. For other calls,
	// see docs/errors.md#unknown-outcomes. The error may also match its cause, such as ErrNotFound, so check for
	// ErrUnknownOutcome first.
	ErrUnknownOutcome = errors.New("mongostore: unknown outcome")
	// ErrTooLarge is returned when a document would exceed the server's limit of 16 MiB. Nothing was written.
	ErrTooLarge = errors.New("mongostore: too large")
	// ErrLeaseLost is returned when the caller no longer holds its lease. The error is a *LeaseLostError.
	ErrLeaseLost = errors.New("mongostore: lease lost")
	// ErrInvalid is returned for input that can never succeed. Nothing was written. The error is a *ValidationError.
	ErrInvalid = errors.New("mongostore: invalid")
	// ErrDamaged is returned when a stored document cannot be read as an execution, or cannot be decoded into
	// the given Go type. The error is a *DamagedError.
	ErrDamaged = errors.New("mongostore: damaged")
)

// ConflictError reports that the stored version was not the expected one. It matches ErrConflict. It also
// matches ErrExists if a first commit found another writer's execution, and ErrNotFound if Actual is 0.
type ConflictError struct {
	// ExecutionID identifies the execution that was not written.
	ExecutionID string
	// Expected is the version that the caller had loaded, 0 for a first commit.
	Expected int64
	// Actual is the stored version, or 0 if the execution does not exist.
	Actual int64
	// Own is true if the other writer is the caller: an earlier Commit of this value returned ErrUnknownOutcome, but was
	// applied. Reload to see the stored state, and do not repeat the earlier change. This happens only if the two calls
	// differ in their contents or Changes, or if the value's encoding is not deterministic.
	Own bool
}

// Error returns a message with the execution ID and both versions.
func (e *ConflictError) Error() string {
	if e.Is(ErrExists) {
		return fmt.Sprintf("mongostore: execution %s already exists at version %d", quoteID(e.ExecutionID), e.Actual)
	}
	found := "no execution"
	if e.Actual != 0 {
		found = "version " + strconv.FormatInt(e.Actual, 10)
	}
	if e.Actual == e.Expected {
		found = "that version, but the document was recreated or other writers keep changing it"
	}
	own := ""
	if e.Own {
		own = " (an earlier commit of this value with different contents was applied)"
	}
	return fmt.Sprintf("mongostore: conflict on execution %s: expected version %d, found %s%s", quoteID(e.ExecutionID), e.Expected, found, own)
}

// Is always matches ErrConflict. It also matches ErrExists if a first commit found another writer's
// execution, and ErrNotFound if the execution does not exist.
func (e *ConflictError) Is(target error) bool {
	switch target {
	case ErrConflict:
		return true
	case ErrExists:
		return e.Expected == 0 && e.Actual != 0 && !e.Own
	case ErrNotFound:
		return e.Actual == 0
	}
	return false
}

// LeaseLostError lists executions whose lease was released or taken by another claim before the call. Those
// executions were not changed. It matches ErrLeaseLost.
type LeaseLostError struct {
	// IDs identifies the executions whose lease was lost.
	IDs []string
}

// Error returns a message with the execution IDs.
func (e *LeaseLostError) Error() string {
	return "mongostore: lease lost: " + strings.Join(e.IDs, ", ")
}

// Is matches ErrLeaseLost.
func (e *LeaseLostError) Is(target error) bool { return target == ErrLeaseLost }

// ValidationError reports input that was rejected before anything was written. It matches ErrInvalid.
type ValidationError struct {
	// Field is the name of the argument or field, such as "Changes.Timers[1].FireAt".
	Field string
	// Reason says why the value is invalid.
	Reason string

	cause error
}

// Error returns a message with the field and the reason.
func (e *ValidationError) Error() string {
	return "mongostore: invalid " + e.Field + ": " + e.Reason
}

// Is matches ErrInvalid.
func (e *ValidationError) Is(target error) bool { return target == ErrInvalid }

// Unwrap returns the underlying error of the codec or BSON encoder, if any.
func (e *ValidationError) Unwrap() error { return e.cause }

// DamagedError identifies a stored document that cannot be read, and the field at fault. It matches
// ErrDamaged. The document is left unchanged. If the data is valid but does not fit the caller's Go type, the
// message says so. For JSON data, the wrapped *json.UnmarshalTypeError then names the mismatched field.
type DamagedError struct {
	// ExecutionID is the document's _id.
	ExecutionID string
	// Field is the path inside the document, such as "outbox.seq".
	Field string
	// Reason says what is wrong with the field.
	Reason string

	cause        error
	typeMismatch bool // the data is valid but does not match the Go type
}

// Error returns a message with the execution ID, the field and the reason.
func (e *DamagedError) Error() string {
	subject := "damaged execution"
	if e.typeMismatch {
		subject = "execution"
	}
	return fmt.Sprintf("mongostore: %s %s: %s: %s", subject, quoteID(e.ExecutionID), e.Field, e.Reason)
}

// Is matches ErrDamaged.
func (e *DamagedError) Is(target error) bool { return target == ErrDamaged }

// Unwrap returns the underlying error, such as the decoder's, if any.
func (e *DamagedError) Unwrap() error { return e.cause }

func newDamagedError(id string, d *document.Damage, cause error) *DamagedError {
	return &DamagedError{ExecutionID: id, Field: d.Field, Reason: d.Reason, cause: cause}
}

// errorIfDocumentDamaged returns a *DamagedError if the reader has met an unreadable field, and nil otherwise.
func errorIfDocumentDamaged(r *document.Reader) error {
	if r.Damage == nil {
		return nil
	}
	return newDamagedError(r.ID, r.Damage, nil)
}

type unknownOutcomeError struct {
	executionID           string
	serverRejectsCommands bool // the server rejected both the write and the read that would show its outcome
	retryCannotResolve    bool // even a retry cannot tell whether the write was applied, e.g. the execution was deleted
	cause                 error
	ctxErr                error
}

func (e *unknownOutcomeError) Error() string {
	msg := fmt.Sprintf("mongostore: unknown outcome of a write to execution %s", quoteID(e.executionID))
	if e.cause != nil {
		msg += ": " + e.cause.Error()
	}
	return msg
}

func (e *unknownOutcomeError) Is(target error) bool { return target == ErrUnknownOutcome }

func (e *unknownOutcomeError) Unwrap() []error {
	var out []error
	for _, err := range []error{e.cause, e.ctxErr} {
		if err != nil {
			out = append(out, err)
		}
	}
	return out
}

// quoteID quotes an ID for an error message, truncating a very long one.
func quoteID(id string) string {
	const maxBytes = 256
	if len(id) > maxBytes {
		return strconv.Quote(id[:maxBytes]) + fmt.Sprintf("... (%d bytes)", len(id))
	}
	return strconv.Quote(id)
}

func invalidFieldError(field, reason string) error {
	return &ValidationError{Field: field, Reason: reason}
}

func validateRequiredText(field, s string) error {
	if s == "" {
		return invalidFieldError(field, "must not be empty")
	}
	return validateOptionalText(field, s)
}

func validateOptionalText(field, s string) error {
	if reason := mongox.TextProblem(s); reason != "" {
		return invalidFieldError(field, reason)
	}
	return nil
}

func prefixErrorFieldWithIndex(list string, i int, err error) error {
	return prefixErrorField(list+"["+strconv.Itoa(i)+"]", err)
}

// prefixErrorField prepends prefix to the Field of a *ValidationError. Other errors are returned unchanged.
func prefixErrorField(prefix string, err error) error {
	if v, ok := err.(*ValidationError); ok {
		v.Field = prefix + v.Field
	}
	return err
}

// opError wraps a driver error with the operation, the execution ID and an optional sentinel.
type opError struct {
	op, executionID string
	sentinel        error
	cause           error
}

func (e *opError) Error() string {
	msg := "mongostore: " + e.op
	if e.executionID != "" {
		msg += " " + quoteID(e.executionID)
	}
	if e.sentinel != nil {
		msg += ": " + strings.TrimPrefix(e.sentinel.Error(), "mongostore: ")
	}
	if e.cause != nil {
		msg += ": " + e.cause.Error()
	}
	return msg
}

func (e *opError) Is(target error) bool { return e.sentinel != nil && target == e.sentinel }
func (e *opError) Unwrap() error        { return e.cause }

// wrapDriverError adds the operation and the execution ID to a driver error. If the server's error code says that the
// document is too large, the result matches ErrTooLarge. Errors of this package are returned unchanged.
func wrapDriverError(op, id string, err error) error {
	if err == nil {
		return nil
	}
	if isNonRetryableStoreError(err) || errors.As(err, new(*opError)) {
		return err
	}
	wrapped := &opError{op: op, executionID: id, cause: err}
	if mongox.HasCode(err, mongox.CodeObjectTooLarge, mongox.CodeUpdateTooLarge) {
		wrapped.sentinel = ErrTooLarge
	}
	return wrapped
}

const maxDocumentBytes = 16 << 20

func newTooLargeError(op, id string, bytes int) error {
	cause := fmt.Errorf("%d bytes exceed the document limit of %d; if the execution exists, Inspect shows what it holds", bytes, maxDocumentBytes)
	return &opError{op: op, executionID: id, sentinel: ErrTooLarge, cause: cause}
}

// isOutcomeUnknown reports whether a write that failed with err may have been applied, or may still be.
func isOutcomeUnknown(err error) bool {
	return !isNonRetryableStoreError(err) && (mongox.IsOutcomeUnknown(err) || errors.As(err, new(rejectedReadError)))
}

// writeMayHaveApplied is like isOutcomeUnknown, but is also true if the server rejected the write. The driver
// resends a write whose reply was lost, so the first try may have succeeded before the second was rejected.
func writeMayHaveApplied(err error) bool {
	return isOutcomeUnknown(err) || !isNonRetryableStoreError(err) && mongox.IsCommandError(err)
}

// isNonRetryableStoreError reports whether err is an error, such as ErrConflict, that a resend cannot fix.
func isNonRetryableStoreError(err error) bool {
	for _, sentinel := range []error{ErrConflict, ErrUnknownOutcome, ErrTooLarge, ErrLeaseLost, ErrInvalid, ErrDamaged, errAlreadyProcessed} {
		if errors.Is(err, sentinel) {
			return true
		}
	}
	return false
}

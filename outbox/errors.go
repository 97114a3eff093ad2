package outbox

import (
	"errors"
	"fmt"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/storage/indexes"
)

// Errors specific to this package. It also returns ErrInvalid, ErrNotFound, ErrLeaseLost, ErrTooLarge and
// ErrUnknownOutcome of package mongostore, with the corresponding error types.
var (
	// ErrNoTransactions means that the server does not support transactions, for example because it is a
	// standalone. Nothing was created.
	ErrNoTransactions = errors.New("outbox: the server has no transactions, use a replica set; one member is enough")
	// ErrOutsideTransaction means that a write requires an open transaction, but ctx has no session, or the
	// session's transaction has not started or has ended.
	ErrOutsideTransaction = errors.New("outbox: no started transaction in ctx, use Store.Transaction")
)

// MongoDB error codes that only this package checks.
const (
	codeIllegalOperation      = 20  // "Transaction numbers are only allowed on a replica set member or mongos"
	codeTransactionNotStarted = 263 // OperationNotSupportedInTransaction: an abort was the transaction's first command
)

func invalid(field, reason string) error {
	return &mongostore.ValidationError{Field: field, Reason: reason}
}

func prefixValidationField(prefix string, err error) error {
	if v, ok := errors.AsType[*mongostore.ValidationError](err); ok {
		v.Field = prefix + v.Field
	}
	return err
}

// tooLargeError is a ValidationError that also matches ErrTooLarge.
type tooLargeError struct{ *mongostore.ValidationError }

func newTooLargeError(field string, size, limit int) error {
	reason := fmt.Sprintf("makes the event document %d bytes long; the limit is %d", size, limit)
	return tooLargeError{&mongostore.ValidationError{Field: field, Reason: reason}}
}

func (e tooLargeError) Is(target error) bool {
	return target == mongostore.ErrTooLarge || e.ValidationError.Is(target)
}

func (e tooLargeError) Unwrap() error { return e.ValidationError }

// leaseLostError returns a LeaseLostError for the given deliveries, or nil if there are none.
func leaseLostError(ids ...string) error {
	if len(ids) == 0 {
		return nil
	}
	return &mongostore.LeaseLostError{IDs: ids}
}

// wrapErr converts a driver error to an error of this package. It classifies by error code, never by message text. The
// result wraps the driver's error, because Transaction needs that error's labels to decide whether to retry.
func wrapErr(op string, err error) error {
	var mismatch *indexes.MismatchError
	switch {
	case err == nil:
		return nil
	case errors.As(err, &mismatch):
		return invalid(mismatch.Name, mismatch.Reason)
	case matchesExportedSentinelError(err), errors.As(err, new(*opError)):
		return err
	case mongox.HasCode(err, mongox.CodeObjectTooLarge, mongox.CodeUpdateTooLarge):
		return fmt.Errorf("outbox: %s: %w: %w", op, mongostore.ErrTooLarge, err)
	case mongox.HasCode(err, codeIllegalOperation):
		return fmt.Errorf("%w (%s: %w)", ErrNoTransactions, op, err)
	}
	return &opError{op: op, cause: err}
}

// opError wraps a driver error with the name of the operation that failed.
type opError struct {
	op    string
	cause error
}

func (e *opError) Error() string { return "outbox: " + e.op + ": " + e.cause.Error() }

func (e *opError) Unwrap() error { return e.cause }

func matchesExportedSentinelError(err error) bool {
	for _, sentinel := range []error{
		ErrNoTransactions, ErrOutsideTransaction,
		mongostore.ErrInvalid, mongostore.ErrLeaseLost, mongostore.ErrUnknownOutcome, mongostore.ErrTooLarge,
	} {
		if errors.Is(err, sentinel) {
			return true
		}
	}
	return false
}

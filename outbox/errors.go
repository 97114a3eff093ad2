package outbox

import (
	"errors"
	"fmt"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/indexes"
	"github.com/execstore/mongostore/internal/mongox"
)

// The errors that only this package has. All others are those of the root package:
// mongostore.ErrInvalid, ErrLeaseLost, ErrTooLarge, ErrUnknownOutcome, with their types.
var (
	// ErrNoTransactions is returned on a standalone server. Nothing was created.
	ErrNoTransactions = errors.New("outbox: the server has no transactions, use a replica set; one member is enough")
	// ErrOutsideTransaction is returned where a write must be part of the caller's
	// transaction and there is none: no session in ctx, or one whose transaction was not
	// started, or has ended.
	ErrOutsideTransaction = errors.New("outbox: no started transaction in ctx, use Store.Transaction")
)

// The codes of the server that are judged only here.
const (
	codeIllegalOperation  = 20  // "Transaction numbers are only allowed on a replica set member or mongos"
	codeWriteConflict     = 112 // another transaction has written the document
	codeNoSuchTransaction = 251 // also after the server has aborted it
	codeNotBegun          = 263 // "Cannot start a transaction with an abort"
)

func invalid(field, reason string) error {
	return &mongostore.ValidationError{Field: field, Reason: reason}
}

// at puts the name of the whole before the field that an error about a part names.
func at(whole string, err error) error {
	var v *mongostore.ValidationError
	if errors.As(err, &v) {
		v.Field = whole + v.Field
	}
	return err
}

// tooLargeError is both an ErrInvalid, which names the field, and an ErrTooLarge.
type tooLargeError struct{ *mongostore.ValidationError }

func tooLarge(field string, size, limit int) error {
	reason := fmt.Sprintf("makes a document of %d bytes, %d are allowed", size, limit)
	return tooLargeError{&mongostore.ValidationError{Field: field, Reason: reason}}
}

func (e tooLargeError) Is(target error) bool {
	return target == mongostore.ErrTooLarge || e.ValidationError.Is(target)
}

func (e tooLargeError) Unwrap() error { return e.ValidationError }

// leaseLost names deliveries whose leases are lost; it is nil if none is named.
func leaseLost(ids ...string) error {
	if len(ids) == 0 {
		return nil
	}
	return &mongostore.LeaseLostError{IDs: ids}
}

// wrapErr turns an error of the driver into one of this package, and nothing else does. It
// judges by codes, never by texts. The driver's error stays inside, with its labels.
func wrapErr(op string, err error) error {
	var mismatch *indexes.Mismatch
	switch {
	case err == nil:
		return nil
	case errors.As(err, &mismatch):
		return invalid(mismatch.Name, mismatch.Reason)
	case isVerdict(err), errors.As(err, new(*opError)):
		return err
	case mongox.HasCode(err, mongox.CodeObjectTooLarge, mongox.CodeUpdateTooLarge):
		return fmt.Errorf("outbox: %s: %w: %w", op, mongostore.ErrTooLarge, err)
	case mongox.HasCode(err, codeIllegalOperation):
		return fmt.Errorf("%w (%s: %w)", ErrNoTransactions, op, err)
	}
	return &opError{op: op, cause: err}
}

// opError is an error of the driver with the operation that met it.
type opError struct {
	op    string
	cause error
}

func (e *opError) Error() string { return "outbox: " + e.op + ": " + e.cause.Error() }

func (e *opError) Unwrap() error { return e.cause }

// isVerdict reports whether this package, or the root package, has judged err already.
func isVerdict(err error) bool {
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

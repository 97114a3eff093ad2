package sharding

import (
	"context"
	"errors"
	"slices"

	"go.mongodb.org/mongo-driver/v2/mongo"
)

// finalCodes are the codes of write errors that prove that a write was not applied, because they describe a fault in the
// document or the statement. Other codes prove nothing. A router that loses contact with a shard also reports a write
// error, under one of many codes, although the shard may have applied the write.
var finalCodes = []int{
	2, 9, 14, 15, 28, 40, // BadValue, FailedToParse, TypeMismatch, Overflow, PathNotViable, ConflictingUpdateOperators
	13,         // Unauthorized
	52, 56, 57, // DollarPrefixedFieldName, EmptyFieldName, DottedFieldName
	61, 66, 72, // ShardKeyNotFound, ImmutableField, InvalidOptions
	121, 171, // DocumentValidationFailure, CannotIndexParallelArrays
	11000,        // DuplicateKey
	10334, 17419, // the document would exceed 16 MiB
}

// timeoutCodes are MaxTimeMSExpired, NetworkInterfaceExceededTimeLimit, ExceededTimeLimit and PooledConnectionAcquisitionExceededTimeLimit.
var timeoutCodes = []int{50, 202, 262, 407}

// UnconfirmedError is a router's report of a failed statement that a shard may have applied.
type UnconfirmedError struct{ Err error }

func (e *UnconfirmedError) Error() string { return e.Err.Error() }

// Unwrap returns the driver's error.
func (e *UnconfirmedError) Unwrap() error { return e.Err }

// Is makes mongo.IsTimeout recognize a statement that timed out on its shard.
func (e *UnconfirmedError) Is(target error) bool {
	var serverErr mongo.ServerError
	return target == context.DeadlineExceeded && errors.As(e.Err, &serverErr) && slices.ContainsFunc(timeoutCodes, serverErr.HasErrorCode)
}

// IsFinal reports whether a write error with this code proves that a router did not apply the statement.
func IsFinal(code int) bool { return slices.Contains(finalCodes, code) }

func (*router) WriteError(err error) error {
	var single mongo.WriteException
	var bulk mongo.BulkWriteException
	switch {
	case errors.As(err, &single) && slices.ContainsFunc(single.WriteErrors, func(e mongo.WriteError) bool { return !IsFinal(e.Code) }),
		errors.As(err, &bulk) && slices.ContainsFunc(bulk.WriteErrors, func(e mongo.BulkWriteError) bool { return !IsFinal(e.Code) }):
		return &UnconfirmedError{err}
	}
	return err
}

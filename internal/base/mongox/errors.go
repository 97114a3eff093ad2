package mongox

import (
	"errors"
	"slices"

	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/x/mongo/driver/topology"

	"github.com/execstore/mongostore/internal/base/sharding"
)

// MongoDB server error codes, for use with HasCode.
const (
	CodeBadValue              = 2  // an update operator cannot be applied to the field's value
	CodeUnauthorized          = 13 // the user lacks a privilege, or is not authenticated
	CodeTypeMismatch          = 14 // an update needs the field to have a different type
	CodeAuthenticationFailed  = 18 // unknown user or wrong password
	CodeIndexNotFound         = 27
	CodePathNotViable         = 28    // an update's path runs through a field that is not a document
	CodeNamespaceExists       = 48    // the collection already exists
	CodeImmutableField        = 66    // an update would change an _id
	CodeIndexOptionsConflict  = 85    // an index with the same name or keys has different options
	CodeIndexKeySpecsConflict = 86    // an index with the same name has different keys
	CodeWriteConflict         = 112   // a transaction tried to write a document that another has changed or locked
	CodeSnapshotTooOld        = 239   // the server has discarded the snapshot of a read
	CodeSnapshotUnavailable   = 246   // the server has no snapshot for a read yet, as after an index build
	CodeNoSuchTransaction     = 251   // the server has aborted the transaction
	CodeMechanismUnavailable  = 334   // the authentication mechanism is not supported
	CodeAtlasError            = 8000  // any Atlas-specific error: authentication, privileges, quota
	CodeObjectTooLarge        = 10334 // the document would exceed 16 MiB
	CodeInterrupted           = 11601 // the operation was killed
	CodeUpdateTooLarge        = 17419 // the updated document would exceed 16 MiB
)

// unknownOutcomeCodes are the error codes that mean that the server was interrupted, not that it rejected a
// write. The write may have been applied, or may be applied later.
var unknownOutcomeCodes = []int{
	6, 7, 89, // host unreachable, not found, network timeout
	50, 262, // MaxTimeMSExpired, ExceededTimeLimit
	64, 91, // WriteConcernFailed, ShutdownInProgress
	189, 10107, 13435, 13436, // stepped down, not primary
	9001, 11600, CodeInterrupted, 11602, // socket error, operation interrupted
	65, 82, 83, 133, 175, 202, 407, // a router lost a shard, or gave up on a moving chunk
	70, 90, 150, 384, 13388,
	codeRequestRateExceeded, codeSystemOverloaded, // see IsOverloaded
}

// atlasMessagesByCode maps a standard error code to the messages that Atlas sends for the same error. Atlas
// reports these errors with the generic code CodeAtlasError.
var atlasMessagesByCode = map[int][]string{
	CodeAuthenticationFailed: {"bad auth", "Authentication failed", "authentication failed"},
	CodeUnauthorized:         {"user is not allowed to do action", "(Unauthorized)", "not authorized on"},
}

// HasCode reports whether err wraps a server error with one of the codes. Atlas has no specific codes for
// CodeAuthenticationFailed and CodeUnauthorized, so its errors are matched by message.
func HasCode(err error, codes ...int) bool {
	if err == nil { // errors.As would allocate
		return false
	}
	var se mongo.ServerError
	if !errors.As(err, &se) {
		return false
	}
	fromAtlas := func(message string) bool { return se.HasErrorCodeWithMessage(CodeAtlasError, message) }
	return slices.ContainsFunc(codes, func(code int) bool {
		return se.HasErrorCode(code) || slices.ContainsFunc(atlasMessagesByCode[code], fromAtlas)
	})
}

// IsLoginFailure reports whether the server rejected the credentials or their mechanism.
func IsLoginFailure(err error) bool {
	return HasCode(err, CodeAuthenticationFailed, CodeMechanismUnavailable)
}

// IsAccessDenied reports whether the login failed or the user lacks a privilege.
func IsAccessDenied(err error) bool { return IsLoginFailure(err) || HasCode(err, CodeUnauthorized) }

// IsRejection reports whether the server rejected a command, as opposed to a timeout, an
// interruption, an overload or a lost connection. It is false for nil.
func IsRejection(err error) bool { return IsCommandError(err) && !IsOutcomeUnknown(err) }

// IsOutcomeUnknown reports whether a write that returned err may have been applied, or may still be. It is
// false for nil, and true for errors from outside the driver, such as a cancelled context.
func IsOutcomeUnknown(err error) bool {
	if err == nil || IsNotSent(err) {
		return false
	}
	if errors.As(err, new(*sharding.UnconfirmedError)) || IsOverloaded(err) {
		return true
	}
	if we, ok := errors.AsType[mongo.WriteException](err); ok {
		return len(we.WriteErrors) == 0 || HasCode(err, unknownOutcomeCodes...)
	}
	if bwe, ok := errors.AsType[mongo.BulkWriteException](err); ok {
		return bwe.WriteConcernError != nil || HasCode(err, unknownOutcomeCodes...)
	}
	var ce mongo.CommandError
	if errors.As(err, &ce) && ce.Code != 0 && !mongo.IsNetworkError(err) {
		return ce.HasErrorLabel("RetryableWriteError") || HasCode(err, unknownOutcomeCodes...)
	}
	var marshal mongo.MarshalError
	var argument mongo.InvalidArgumentError
	return !errors.As(err, &marshal) && !errors.As(err, &argument)
}

// IsTransient reports whether err stems from an election, a timeout or the network, so that the same command may succeed later.
func IsTransient(err error) bool {
	if err == nil || errors.Is(err, mongo.ErrClientDisconnected) || IsWriteConcernUnsatisfiable(err) {
		return false
	}
	return IsNotSent(err) || mongo.IsTimeout(err) || mongo.IsNetworkError(err) || HasCode(err, unknownOutcomeCodes...) ||
		errors.As(err, new(topology.ConnectionError)) || errors.As(err, new(*sharding.UnconfirmedError))
}

// WithoutRejectedWrites removes from a bulk write's error the writes that the server has definitely rejected. The remaining
// error applies to the whole command, so it can be returned to every caller that had a write in the command. Otherwise one
// caller could mistake another caller's duplicate key for its own.
func WithoutRejectedWrites(err error) error {
	var bulk mongo.BulkWriteException
	if !errors.As(err, &bulk) {
		return err
	}
	unconfirmed := errors.As(err, new(*sharding.UnconfirmedError))
	bulk.WriteErrors = slices.DeleteFunc(slices.Clone(bulk.WriteErrors), func(e mongo.BulkWriteError) bool {
		return !slices.Contains(unknownOutcomeCodes, e.Code) && (!unconfirmed || sharding.IsFinal(e.Code))
	})
	if unconfirmed {
		return &sharding.UnconfirmedError{Err: bulk}
	}
	return bulk
}

// IsCommandError reports whether the server failed a whole command, as opposed to one write in it.
func IsCommandError(err error) bool {
	var ce mongo.CommandError
	return errors.As(err, &ce) && ce.Code != 0
}

// IsWriteConcernUnsatisfiable reports whether the server applied a write but can never satisfy its write
// concern, because the replica set has too few members or does not know the concern's name.
func IsWriteConcernUnsatisfiable(err error) bool {
	const (
		unknownConcern = 79
		unsatisfiable  = 100
	)
	return HasCode(err, unknownConcern, unsatisfiable)
}

// ErrNotSent marks a write that was never passed to the driver.
var ErrNotSent = errors.New("write was not sent")

// IsNotSent reports whether err means that a command never reached a server, for example because no connection was
// available. It is false if the driver sent the command once and could not send its retry, because the driver then returns
// the error of the first attempt.
func IsNotSent(err error) bool {
	if err == nil { // errors.As would allocate
		return false
	}
	var sel topology.ServerSelectionError
	var full topology.WaitQueueTimeoutError
	return errors.As(err, &sel) || errors.As(err, &full) || errors.Is(err, mongo.ErrClientDisconnected) || errors.Is(err, ErrNotSent)
}

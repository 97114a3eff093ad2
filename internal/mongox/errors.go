package mongox

import (
	"errors"
	"slices"

	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/x/mongo/driver/topology"
)

// Package mongoerr tells what an error of the driver means for a write: which code
// the server gave, and whether the write may have landed. It reads codes and labels,
// and messages only where Atlas uses one code for everything.

// Server codes that mean something to a store; HasCode asks for them.
const (
	CodeBadValue              = 2     // a field cannot take what an update does to it
	CodeUnauthorized          = 13    // the user lacks a right, or there is none
	CodeTypeMismatch          = 14    // a field has another type than an update needs
	CodeAuthenticationFailed  = 18    // no such user, or not that password
	CodeIndexNotFound         = 27    // there is no index with the name
	CodePathNotViable         = 28    // a field on the path of an update is no document
	CodeNamespaceExists       = 48    // the collection is there already
	CodeImmutableField        = 66    // an update would change an _id
	CodeIndexOptionsConflict  = 85    // an index with the name or the keys has other options
	CodeIndexKeySpecsConflict = 86    // an index with the name has other keys
	CodeMechanismUnavailable  = 334   // no login in this way
	CodeAtlasError            = 8000  // any error of Atlas itself: a login, a privilege, a quota
	CodeObjectTooLarge        = 10334 // the document would pass 16 MiB
	CodeIndexBuildInProgress  = 12587 // indexes of the collection are being made
	CodeUpdateTooLarge        = 17419 // the document would pass 16 MiB after an update
)

// unknownOutcomeCodes are command errors after which the write may still have been applied,
// or may yet be: the server was interrupted, not asked to refuse.
var unknownOutcomeCodes = []int{
	6, 7, 89, // host unreachable, not found, network timeout
	50, 262, // MaxTimeMSExpired, ExceededTimeLimit
	64, 91, // WriteConcernFailed, ShutdownInProgress
	189, 10107, 13435, 13436, // stepped down, not primary
	9001, 11600, 11601, 11602, // socket, interrupted
}

// atlasMessages identify the errors that Atlas sends with its own code in place of mongod's.
var atlasMessages = map[int][]string{
	CodeAuthenticationFailed: {"bad auth", "Authentication failed", "authentication failed"},
	CodeUnauthorized:         {"user is not allowed to do action", "(Unauthorized)", "not authorized on"},
}

// HasCode reports whether the server answered with one of the codes, anywhere in err.
// LoginFailed and Unauthorized also match their Atlas forms. It is false for nil and for an
// error that is not the server's.
func HasCode(err error, codes ...int) bool {
	var se mongo.ServerError
	if !errors.As(err, &se) {
		return false
	}
	fromAtlas := func(message string) bool { return se.HasErrorCodeWithMessage(CodeAtlasError, message) }
	return slices.ContainsFunc(codes, func(code int) bool {
		return se.HasErrorCode(code) || slices.ContainsFunc(atlasMessages[code], fromAtlas)
	})
}

// IsLoginFailure reports whether the server rejected the credentials or their mechanism.
func IsLoginFailure(err error) bool {
	return HasCode(err, CodeAuthenticationFailed, CodeMechanismUnavailable)
}

// IsRejection reports whether the server rejected a command, as opposed to a timeout, an
// interruption or a lost connection. It is false for nil.
func IsRejection(err error) bool { return IsCommandError(err) && !IsOutcomeUnknown(err) }

// IsOutcomeUnknown reports whether a write that ended with err may have landed, or may yet.
// It is false for nil, and true for an error that is not the driver's, such as the
// end of a context.
func IsOutcomeUnknown(err error) bool {
	if err == nil || NeverSent(err) {
		return false
	}
	var we mongo.WriteException
	if errors.As(err, &we) {
		return len(we.WriteErrors) == 0 || HasCode(err, unknownOutcomeCodes...)
	}
	var bwe mongo.BulkWriteException
	if errors.As(err, &bwe) {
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

// IsCommandError reports whether the server refused a command as a whole, and not a write in
// it. It is false for nil, and for an error that is not the server's.
func IsCommandError(err error) bool {
	var ce mongo.CommandError
	return errors.As(err, &ce) && ce.Code != 0
}

// NeverMet reports whether the server has written, and cannot wait for the write concern: the
// replica set has too few members for it, or does not know its name. It is false for nil.
func NeverMet(err error) bool {
	const unknownConcern, unsatisfiable = 79, 100
	return HasCode(err, unknownConcern, unsatisfiable)
}

// ErrNotSent is a store's own word for a write that it has not handed to the driver.
var ErrNotSent = errors.New("nothing was sent")

// NeverSent reports whether no server was found to send the first attempt to, or no
// connection was free; the driver returns the first attempt's error if a retry finds none. It
// is false for nil.
func NeverSent(err error) bool {
	var sel topology.ServerSelectionError
	var full topology.WaitQueueTimeoutError
	return errors.As(err, &sel) || errors.As(err, &full) || errors.Is(err, mongo.ErrClientDisconnected) || errors.Is(err, ErrNotSent)
}

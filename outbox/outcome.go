package outbox

import (
	"context"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/x/mongo/driver"
	"go.mongodb.org/mongo-driver/v2/x/mongo/driver/session" //nolint:staticcheck // only this package distinguishes an aborted transaction from a committed one
	"go.mongodb.org/mongo-driver/v2/x/mongo/driver/topology"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/mongox"
	"github.com/execstore/mongostore/internal/wait"
)

// If the reply to a write is lost, its outcome is unknown: it may have been applied, or may still be. Each
// call resolves the outcome before it returns:
//
//   - Claim, Extend, Release, Retry, Complete and Bury read the deliveries back. Every write leaves its lease
//     token in the document, which identifies the writer.
//   - Transaction resends the commit, which is idempotent, until the server reports the result.
//   - If the server does not answer in time, the call returns ErrUnknownOutcome and is safe to repeat.

// readBack returns deliveries by ID after a write that returned writeErr. After an error it uses majority
// read concern, because a partitioned primary may show writes that will be rolled back. The majority snapshot
// can lag, so it first sends a no-op majority write, whose acknowledgment covers all earlier writes.
func (s *Store) readBack(ctx context.Context, ids []string, writeErr error) (map[string]storedDelivery, error) {
	from := s.deliveries
	if writeErr != nil {
		from = s.majorityDeliveries
		if _, err := s.updateDeliveries(ctx, mongo.NewUpdateOneModel().SetFilter(kv("_id", "")).SetUpdate(kv("$set", kv("status", "")))); err != nil {
			return nil, err
		}
	}
	docs, err := s.findIn(ctx, from, "_id", ids)
	byID := make(map[string]storedDelivery, len(docs))
	for _, d := range mapSlice(docs, decodeDelivery) {
		byID[d.id] = d
	}
	return byID, err
}

// isOutcomeUnknown reports whether a write that returned err may have been applied, or may still be. It is
// false for a write that was never sent, for example because ctx ended while waiting for a connection.
func isOutcomeUnknown(err error) bool {
	return err != nil && !mongox.IsNotSent(err) && (mongox.IsOutcomeUnknown(err) || errors.Is(err, context.DeadlineExceeded) || errors.Is(err, context.Canceled))
}

func unknownOutcomeError(op string, cause, ctxErr error) error {
	err := fmt.Errorf("outbox: %s: %w: %w", op, mongostore.ErrUnknownOutcome, cause)
	if ctxErr != nil && !errors.Is(cause, ctxErr) {
		return fmt.Errorf("%w (%w)", err, ctxErr)
	}
	return err
}

// detachWithTimeout returns a context that outlives ctx and ends after d or at the bus's shutdown deadline.
func detachWithTimeout(ctx context.Context, d time.Duration) (context.Context, context.CancelFunc) {
	ctx, release := wait.Detach(ctx)
	ctx, cancel := context.WithTimeout(ctx, d)
	return ctx, func() { cancel(); release() }
}

// withGrace returns a context for commands that resolve or undo a write. It lasts for limit, to allow for a
// slow server, but ends at most grace after ctx is done, so that the caller is not held up.
func withGrace(ctx context.Context, limit, grace time.Duration) (context.Context, context.CancelFunc) {
	if ctx.Err() != nil {
		return detachWithTimeout(ctx, grace)
	}
	out, cancel := detachWithTimeout(ctx, max(limit, grace))
	stop := context.AfterFunc(ctx, func() {
		if wait.For(out, grace) {
			cancel()
		}
	})
	return out, func() { stop(); cancel() }
}

// withCleanupGrace returns a context for optional cleanup that outlasts ctx by resolveTimeout, or by
// abortGrace if ctx is already done.
func withCleanupGrace(ctx context.Context) (context.Context, context.CancelFunc) {
	if ctx.Err() != nil {
		return detachWithTimeout(ctx, abortGrace)
	}
	return withGrace(ctx, defaultOpTimeout, resolveTimeout)
}

// commit resends the commit until the server reports its outcome. A commit in flight cannot be canceled, so
// when ctx is done it gets 1 s to finish, and then 1 s for a final retry.
func (txn *txnAttempt) commit(ctx context.Context) error {
	txn.commitSent = true
	detached, release := wait.Detach(ctx)
	defer release()
	sending, cancel := context.WithCancel(detached)
	defer cancel()
	grace := txn.store.commitGrace
	if txn.singleAttempt {
		grace = 0
	}
	stop := context.AfterFunc(ctx, func() { time.AfterFunc(grace, cancel) })
	defer stop()
	for try := 0; ; try++ {
		last := sending.Err() != nil
		interrupted, err := txn.sendCommit(detached, sending)
		switch {
		case err == nil:
			return nil
		case wasAborted(err):
			return err
		case try == 0 && mongox.IsNotSent(err):
			return wrapErr("commit", err)
		case !isCommitOutcomeUnknown(err):
			return txn.resolveRejectedCommit(ctx, err)
		case interrupted && !last && !txn.singleAttempt: // ctx interrupted the commit, so retry once to learn its outcome
		case sending.Err() != nil, !wait.For(sending, conflictBackoff(try)):
			return txn.failWithUnknownOutcome(ctx, err)
		}
	}
}

// sendCommit makes one commit attempt. The server aborts a transaction whose commit times out, so each
// timeout doubles the time for the next attempt. The end of sending interrupts an attempt, unless it is the
// final one or has only minCommitTimeout.
func (txn *txnAttempt) sendCommit(detached, sending context.Context) (interrupted bool, err error) {
	timeout := txn.commitTimeout
	if timeout == minCommitTimeout || sending.Err() != nil {
		timeout, sending = minCommitTimeout, detached
	}
	try, cancel := context.WithTimeout(sending, timeout)
	defer cancel()
	err = txn.session.CommitTransaction(try)
	if mongo.IsTimeout(err) {
		txn.commitTimeout *= 2
	}
	return sending.Err() != nil, err
}

// isCommitOutcomeUnknown reports whether a commit may have been applied, or may still be. NoSuchTransaction
// counts as unknown, because the server may have forgotten a transaction that an earlier attempt committed.
// Only with the transient label, which wasAborted checks first, does it prove a majority-acknowledged abort.
func isCommitOutcomeUnknown(err error) bool {
	var labeled mongo.LabeledError
	return errors.As(err, &labeled) && labeled.HasErrorLabel(labelUnknownCommit) ||
		isOutcomeUnknown(err) || mongox.IsNotSent(err) || mongox.HasCode(err, codeNoSuchTransaction)
}

// wasAborted reports whether the server confirmed that the transaction was aborted. An error without a code
// comes from the driver, which uses the same label when it cannot resend a commit whose reply was lost.
func wasAborted(err error) bool {
	var cmdErr mongo.CommandError
	return errors.As(err, &cmdErr) && cmdErr.Code != 0 && cmdErr.HasErrorLabel(labelTransient)
}

// resolveRejectedCommit determines the outcome of a commit that returned a server error. The driver may have
// sent an earlier commit that was applied, in which case an abort fails. On a mongos the abort proves
// nothing, because it may reach a different mongos.
func (txn *txnAttempt) resolveRejectedCommit(ctx context.Context, err error) error {
	if txn.store.isMongos() {
		return txn.failWithUnknownOutcome(ctx, err)
	}
	if abortErr := txn.abortAfterCommit(ctx); abortErr != nil && !mongox.HasCode(abortErr, codeNoSuchTransaction) {
		return txn.failWithUnknownOutcome(ctx, err)
	}
	return wrapErr("commit", err)
}

// abortAfterCommit aborts a transaction whose commit was already sent, which the driver refuses to do. The
// driver attaches the transaction ID to other commands only after a second commit, so this first commits with
// an expired context, which sends nothing.
func (txn *txnAttempt) abortAfterCommit(ctx context.Context) error {
	ctx, cancel := withGrace(ctx, txn.store.opTimeout, abortAfterCommitGrace)
	defer cancel()
	expired, cancelExpired := context.WithDeadline(ctx, time.Now())
	defer cancelExpired()
	_ = txn.session.CommitTransaction(expired)
	return txn.sendAbort(ctx)
}

func (txn *txnAttempt) failWithUnknownOutcome(ctx context.Context, err error) error {
	txn.outcomeUnknown = true
	return unknownOutcomeError("commit", err, ctx.Err())
}

// abortAndCheckRetry reports whether the callback's error means that this transaction failed transiently and
// should be retried. To find out, it may abort the transaction.
//
// The error alone is ambiguous, because a conflict on another client that the callback uses has the same
// label. The reply to the abort resolves that: after a conflict the server has already aborted the
// transaction. A network error on either client leaves the transaction open, so it counts as this
// transaction's own, for up to maxNetworkRetries consecutive attempts. On a mongos the label alone decides.
func (txn *txnAttempt) abortAndCheckRetry(ctx context.Context, err error) bool {
	transient, fromServer := classifyTransient(err)
	switch {
	case !transient, errors.Is(err, mongostore.ErrUnknownOutcome):
		return false
	case !txn.session.TransactionRunning(): // the callback ended the transaction; retry only if it aborted, to avoid committing twice
		return errors.Is(txn.session.AbortTransaction(ctx), session.ErrAbortTwice) //nolint:staticcheck // see the import of package session
	case txn.store.isMongos(), ctx.Err() != nil:
		return true
	}
	ctx, cancel := withGrace(ctx, txn.store.opTimeout, abortGrace)
	defer cancel()
	abortErr := txn.sendAbort(ctx)
	if abortErr != nil && !mongox.HasCode(abortErr, codeTransactionNotStarted) {
		if txn.networkErrors = 0; mongox.HasCode(abortErr, codeNoSuchTransaction) {
			txn.abortLocally(ctx)
		}
		return true
	}
	txn.abortLocally(ctx)
	txn.networkErrors++
	return !fromServer && txn.networkErrors < maxNetworkRetries
}

// sendAbort runs the abortTransaction command directly, because Session.AbortTransaction discards the reply.
func (txn *txnAttempt) sendAbort(ctx context.Context) error {
	return txn.store.client.Database("admin").RunCommand(mongo.NewSessionContext(ctx, txn.session), kv("abortTransaction", 1)).Err()
}

// isRetryable reports whether err is a transient or network error, after which a read can be retried.
func isRetryable(err error) bool {
	transient, _ := classifyTransient(err)
	return transient || mongo.IsNetworkError(err)
}

// classifyTransient examines err and all errors that it wraps. transient reports whether any of them allows
// retrying the transaction. fromServer reports whether all of those are definite server replies, not network
// errors.
func classifyTransient(err error) (transient, fromServer bool) {
	fromServer = true
	walkErrors(err, func(err error) {
		if isTransient(err) {
			transient = true
			// NoSuchTransaction is not definite: the command may have overtaken the transaction's first one.
			fromServer = fromServer && !mongox.IsOutcomeUnknown(err) && !mongox.IsNotSent(err) && !mongox.HasCode(err, codeNoSuchTransaction)
		}
	})
	return transient, fromServer
}

// isTransient reports whether err itself, ignoring wrapped errors, allows retrying the transaction. A
// connection pool error may lack the label if another call cleared the pool. It has a Retryable method
// instead, but so do errors of unrelated libraries, so its package is checked too.
func isTransient(err error) bool {
	switch err := err.(type) {
	case mongo.ServerError:
		return err.HasErrorLabel(labelTransient)
	case driver.RetryablePoolError:
		return reflect.TypeOf(err).PkgPath() == driverPoolPkgPath && err.Retryable()
	}
	return false
}

var driverPoolPkgPath = reflect.TypeFor[topology.ConnectionError]().PkgPath()

// walkErrors calls f for err and for every error that it wraps.
func walkErrors(err error, f func(error)) {
	if err == nil {
		return
	}
	f(err)
	switch err := err.(type) {
	case interface{ Unwrap() error }:
		walkErrors(err.Unwrap(), f)
	case interface{ Unwrap() []error }:
		for inner := range slices.Values(err.Unwrap()) {
			walkErrors(inner, f)
		}
	}
}

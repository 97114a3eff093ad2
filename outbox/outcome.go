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

// rereadDeliveries returns deliveries by ID after a write that returned writeErr. After an error it uses
// majority read concern, because a partitioned primary may show writes that will be rolled back. Majority
// reads can lag, so it first sends a no-op majority write, whose acknowledgment covers all earlier writes.
func (s *Store) rereadDeliveries(ctx context.Context, ids []string, writeErr error) (map[string]storedDelivery, error) {
	from := s.deliveries
	if writeErr != nil {
		from = s.deliveriesWithMajorityRead
		if _, err := s.updateDeliveries(ctx, mongo.NewUpdateOneModel().SetFilter(kv("_id", "")).SetUpdate(kv("$set", kv("status", "")))); err != nil {
			return nil, err
		}
	}
	docs, err := s.findByFieldValues(ctx, from, "_id", ids)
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

// withGracePeriod returns a context for commands that check or undo a write. The context lasts for limit, to
// allow for a slow server, but ends at most grace after ctx is done, so that the caller is not held up.
func withGracePeriod(ctx context.Context, limit, grace time.Duration) (context.Context, context.CancelFunc) {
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

// withCleanupGracePeriod returns a context for optional cleanup. The context outlasts ctx by
// resolveOutcomeTimeout, or by abortGracePeriod if ctx is already done.
func withCleanupGracePeriod(ctx context.Context) (context.Context, context.CancelFunc) {
	if ctx.Err() != nil {
		return detachWithTimeout(ctx, abortGracePeriod)
	}
	return withGracePeriod(ctx, defaultOpTimeout, resolveOutcomeTimeout)
}

// commit resends the commit until the server reports its outcome. A commit in flight cannot be canceled, so
// when ctx is done it gets 1 s to finish, and then 1 s for a final retry.
func (txn *txnAttempt) commit(ctx context.Context) error {
	txn.commitSent = true
	detachedCtx, release := wait.Detach(ctx)
	defer release()
	interruptCtx, cancel := context.WithCancel(detachedCtx)
	defer cancel()
	grace := txn.store.commitGracePeriod
	if txn.retriesDisabled {
		grace = 0
	}
	stop := context.AfterFunc(ctx, func() { time.AfterFunc(grace, cancel) })
	defer stop()
	for try := 0; ; try++ {
		last := interruptCtx.Err() != nil
		interrupted, err := txn.sendCommit(detachedCtx, interruptCtx)
		switch {
		case err == nil:
			return nil
		case isConfirmedAbort(err):
			return err
		case try == 0 && mongox.IsNotSent(err):
			return wrapErr("commit", err)
		case !isCommitOutcomeUnknown(err):
			return txn.resolveRejectedCommit(ctx, err)
		case interrupted && !last && !txn.retriesDisabled: // ctx interrupted the commit, so retry once to learn its outcome
		case interruptCtx.Err() != nil, !wait.For(interruptCtx, conflictBackoff(try)):
			return txn.failWithUnknownOutcome(ctx, err)
		}
	}
}

// sendCommit makes one commit attempt. The server aborts a transaction whose commit times out, so each
// timeout doubles the time for the next attempt. interrupted reports whether interruptCtx cut the attempt
// short, which it cannot do if it was already done or the attempt has only minCommitTimeout.
func (txn *txnAttempt) sendCommit(detachedCtx, interruptCtx context.Context) (interrupted bool, err error) {
	timeout := txn.commitTimeout
	if timeout == minCommitTimeout || interruptCtx.Err() != nil {
		timeout, interruptCtx = minCommitTimeout, detachedCtx
	}
	try, cancel := context.WithTimeout(interruptCtx, timeout)
	defer cancel()
	err = txn.session.CommitTransaction(try)
	if mongo.IsTimeout(err) {
		txn.commitTimeout *= 2
	}
	return interruptCtx.Err() != nil, err
}

// isCommitOutcomeUnknown reports whether a commit may have been applied, or may still be. NoSuchTransaction
// counts as unknown, because the server may have forgotten a transaction that an earlier attempt committed.
// That error proves an abort only if it is labeled transient, so callers check isConfirmedAbort first.
func isCommitOutcomeUnknown(err error) bool {
	var labeled mongo.LabeledError
	return errors.As(err, &labeled) && labeled.HasErrorLabel(labelUnknownCommitResult) ||
		isOutcomeUnknown(err) || mongox.IsNotSent(err) || mongox.HasCode(err, codeNoSuchTransaction)
}

// isConfirmedAbort reports whether the server confirmed that the transaction was aborted. An error without a
// code does not count: the driver uses the same transient label when it cannot resend an unanswered commit.
func isConfirmedAbort(err error) bool {
	var cmdErr mongo.CommandError
	return errors.As(err, &cmdErr) && cmdErr.Code != 0 && cmdErr.HasErrorLabel(labelTransientTxnError)
}

// resolveRejectedCommit determines the outcome of a commit that returned a server error, by trying to abort.
// The abort fails if an earlier commit that the driver sent was applied. On a mongos the outcome stays
// unknown, because the abort may reach a different mongos.
func (txn *txnAttempt) resolveRejectedCommit(ctx context.Context, err error) error {
	if txn.store.isMongos() {
		return txn.failWithUnknownOutcome(ctx, err)
	}
	if abortErr := txn.abortAfterCommitSent(ctx); abortErr != nil && !mongox.HasCode(abortErr, codeNoSuchTransaction) {
		return txn.failWithUnknownOutcome(ctx, err)
	}
	return wrapErr("commit", err)
}

// abortAfterCommitSent aborts a transaction whose commit was already sent, which the driver refuses to do.
// The driver attaches the transaction ID to a manual abort command only after a second commit call, so this
// method first calls commit with an expired context, which sends nothing.
func (txn *txnAttempt) abortAfterCommitSent(ctx context.Context) error {
	ctx, cancel := withGracePeriod(ctx, txn.store.opTimeout, abortAfterCommitGracePeriod)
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
	transient, fromServer := classifyTransientError(err)
	switch {
	case !transient, errors.Is(err, mongostore.ErrUnknownOutcome):
		return false
	case !txn.session.TransactionRunning(): // the callback ended the transaction; retry only if it aborted, to avoid committing twice
		return errors.Is(txn.session.AbortTransaction(ctx), session.ErrAbortTwice) //nolint:staticcheck // see the import of package session
	case txn.store.isMongos(), ctx.Err() != nil:
		return true
	}
	ctx, cancel := withGracePeriod(ctx, txn.store.opTimeout, abortGracePeriod)
	defer cancel()
	abortErr := txn.sendAbort(ctx)
	if abortErr != nil && !mongox.HasCode(abortErr, codeTransactionNotStarted) {
		if txn.consecutiveNetworkErrors = 0; mongox.HasCode(abortErr, codeNoSuchTransaction) {
			txn.abortInDriverOnly(ctx)
		}
		return true
	}
	txn.abortInDriverOnly(ctx)
	txn.consecutiveNetworkErrors++
	return !fromServer && txn.consecutiveNetworkErrors < maxNetworkRetries
}

// sendAbort runs the abortTransaction command directly, because Session.AbortTransaction discards the reply.
func (txn *txnAttempt) sendAbort(ctx context.Context) error {
	return txn.store.client.Database("admin").RunCommand(mongo.NewSessionContext(ctx, txn.session), kv("abortTransaction", 1)).Err()
}

// isRetryableReadError reports whether err is a transient or network error, after which a read can be retried.
func isRetryableReadError(err error) bool {
	transient, _ := classifyTransientError(err)
	return transient || mongo.IsNetworkError(err)
}

// classifyTransientError examines err and all errors that it wraps. transient reports whether any of them
// allows retrying the transaction, and fromServer whether all such errors are definite server replies.
func classifyTransientError(err error) (transient, fromServer bool) {
	fromServer = true
	walkErrors(err, func(err error) {
		if isTransientError(err) {
			transient = true
			// NoSuchTransaction is not definite: the command may have arrived before the transaction began.
			fromServer = fromServer && !mongox.IsOutcomeUnknown(err) && !mongox.IsNotSent(err) && !mongox.HasCode(err, codeNoSuchTransaction)
		}
	})
	return transient, fromServer
}

// isTransientError reports whether err itself, ignoring wrapped errors, allows retrying the transaction. A
// connection pool error may lack the transient label if another call cleared the pool, so its Retryable
// method decides. Other libraries' errors have that method too, so the error's package is also checked.
func isTransientError(err error) bool {
	switch err := err.(type) {
	case mongo.ServerError:
		return err.HasErrorLabel(labelTransientTxnError)
	case driver.RetryablePoolError:
		return reflect.TypeOf(err).PkgPath() == driverPoolErrorPkgPath && err.Retryable()
	}
	return false
}

var driverPoolErrorPkgPath = reflect.TypeFor[topology.ConnectionError]().PkgPath()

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

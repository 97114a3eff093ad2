package outbox

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/writeconcern"

	"github.com/execstore/mongostore/internal/base/mongox"
)

const (
	abortWaitAfterCtxDone = 700 * time.Millisecond // how long a caller waits for an abort after ctx is done
	// abortWaitAfterCommitAttempt replaces abortWaitAfterCtxDone after a failed or unanswered commit. It allows for a few
	// reconnects, which the driver tries only every 500 ms.
	abortWaitAfterCommitAttempt = 1500 * time.Millisecond

	// maxTxnLifetime is the age by which the server has aborted a transaction by itself. By default, the server checks every
	// 30 s for transactions that are older than 60 s.
	maxTxnLifetime = 90 * time.Second
)

// abort aborts the transaction if it may still be open, even if ctx is done, because the server would otherwise keep its locks.
func (txn *txnAttempt) abort(ctx context.Context) {
	switch {
	case txn.commitSent && txn.store.routing().IsSharded(): // an abort could reach a different mongos and race with the commit
		mongox.AbortInDriverOnly(ctx, txn.session)
	case txn.session.TransactionRunning():
		txn.abortInBackground(ctx, abortWaitAfterCtxDone)
	case txn.mayBeOpenAfterCommit:
		txn.allowAbortAfterCommit(ctx)
		txn.abortInBackground(ctx, abortWaitAfterCommitAttempt)
	}
}

// abortInBackground starts a goroutine that repeats the abort until the server answers, for up to maxTxnLifetime.
// abortInBackground waits for that goroutine for up to the timeout of one command. Once ctx is done, it waits at most
// for the duration grace. If it returns before the goroutine has ended, the session must not be reused or ended until
// txn.backgroundAbortDone is closed.
func (txn *txnAttempt) abortInBackground(ctx context.Context, grace time.Duration) {
	session := txn.session
	done := make(chan struct{})
	go func() {
		defer close(done)
		ctx, cancel := detachWithTimeout(ctx, maxTxnLifetime)
		defer cancel()
		_ = txn.store.abortOnServer(ctx, session, txn.callbackErr)
		mongox.AbortInDriverOnly(ctx, session)
	}()
	waiting, cancel := withGracePeriod(ctx, txn.store.opTimeout, grace)
	defer cancel()
	select {
	case <-done:
	case <-waiting.Done():
		txn.backgroundAbortDone = done
	}
}

// abortOnServer aborts a failed transaction. The parameter cause is the error with which it failed.
//
// After a network error, the driver may send the abort to a different mongos than the transaction used. That mongos answers
// NoSuchTransaction and does not contact the shards, which would keep their locks. In that case abortOnServer kills the
// session, which aborts the transaction on every shard.
func (s *Store) abortOnServer(ctx context.Context, session *mongo.Session, cause error) error {
	isResent, err := mongox.AbortOnServer(ctx, session, writeconcern.WCMajority)
	if s.routing().IsSharded() && mongox.HasCode(err, mongox.CodeNoSuchTransaction) && (isResent || mongo.IsNetworkError(cause)) {
		return mongox.KillSession(ctx, session)
	}
	return err
}

// allowAbortAfterCommit makes it possible to send abortTransaction after a commit attempt. Once CommitTransaction has
// returned, the driver stops attaching the transaction's ID to commands, unless that call timed out. This function
// therefore calls CommitTransaction again with an expired context, which times out without sending anything.
func (txn *txnAttempt) allowAbortAfterCommit(ctx context.Context) {
	expired, cancel := context.WithDeadline(context.WithoutCancel(ctx), time.Now())
	defer cancel()
	_ = txn.session.CommitTransaction(expired)
}

// sendAbort sends the abortTransaction command once, and returns the server's error. Session.AbortTransaction would discard
// that error.
func (txn *txnAttempt) sendAbort(ctx context.Context, grace time.Duration) error {
	ctx, cancel := withGracePeriod(ctx, txn.store.opTimeout, grace)
	defer cancel()
	return txn.store.client.Database("admin").RunCommand(mongo.NewSessionContext(ctx, txn.session), kv("abortTransaction", 1)).Err()
}

// preventCommit makes sure that the transaction in ctx cannot commit after an Append has failed partway with err. If the
// caller ignored the error and committed, an event could be stored without its deliveries. Every later Append of that ID
// would be skipped as a duplicate, so the event would never be delivered. preventCommit returns the error that Append
// should return.
func (s *Store) preventCommit(ctx context.Context, err error) error {
	if txn := txnAttemptFromContext(ctx, s); txn != nil {
		txn.appendErr = cmp.Or(txn.appendErr, err)
		return err
	}
	ctx, cancel := withGracePeriod(ctx, maxTxnLifetime, abortWaitAfterCtxDone)
	defer cancel()
	// After a write conflict no abort is needed, because the server has already aborted the transaction.
	if isWriteConflict(err) || mongox.IsAnswered(s.abortOnServer(ctx, mongo.SessionFromContext(ctx), err)) {
		return err
	}
	return fmt.Errorf("%w; the transaction is incomplete and must be aborted", err)
}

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
	// abortWaitAfterCommitAttempt replaces that wait after a failed or unanswered commit. It allows for a few reconnects, which the
	// driver tries only every 500 ms.
	abortWaitAfterCommitAttempt = 1500 * time.Millisecond

	// maxTxnLifetime is when a server has aborted a transaction by itself. By default, it checks every 30 s for those older than 60 s.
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

// abortInBackground repeats the abort for as long as the server may hold the locks. It waits for the reply only as long as for any
// command, or for grace once ctx is done. If it stops waiting, the session stays in use until txn.backgroundAbortDone is closed.
func (txn *txnAttempt) abortInBackground(ctx context.Context, grace time.Duration) {
	session, done := txn.session, make(chan struct{})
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

// abortOnServer aborts a transaction that has failed with cause. After a network error, the driver sends the abort to any mongos. One
// that does not know the transaction informs no shard, so the session is then killed.
func (s *Store) abortOnServer(ctx context.Context, session *mongo.Session, cause error) error {
	isResent, err := mongox.AbortOnServer(ctx, session, writeconcern.WCMajority)
	if s.routing().IsSharded() && mongox.HasCode(err, mongox.CodeNoSuchTransaction) && (isResent || mongo.IsNetworkError(cause)) {
		return mongox.KillSession(ctx, session)
	}
	return err
}

// allowAbortAfterCommit works around a driver quirk: after a commit, a command gets the transaction ID only if CommitTransaction has
// been called again and has timed out. The expired context keeps that call from sending anything.
func (txn *txnAttempt) allowAbortAfterCommit(ctx context.Context) {
	expired, cancel := context.WithDeadline(context.WithoutCancel(ctx), time.Now())
	defer cancel()
	_ = txn.session.CommitTransaction(expired)
}

// sendAbort runs the abortTransaction command once, because Session.AbortTransaction discards the reply.
func (txn *txnAttempt) sendAbort(ctx context.Context, grace time.Duration) error {
	ctx, cancel := withGracePeriod(ctx, txn.store.opTimeout, grace)
	defer cancel()
	return txn.store.client.Database("admin").RunCommand(mongo.NewSessionContext(ctx, txn.session), kv("abortTransaction", 1)).Err()
}

// preventCommit keeps the transaction in ctx from committing the part of an Append that preceded err. An event that is stored without
// its deliveries would make every later Append of its ID a duplicate. It returns the error for the caller.
func (s *Store) preventCommit(ctx context.Context, err error) error {
	if txn := txnAttemptFromContext(ctx, s); txn != nil {
		txn.appendErr = cmp.Or(txn.appendErr, err)
		return err
	}
	ctx, cancel := withGracePeriod(ctx, maxTxnLifetime, abortWaitAfterCtxDone)
	defer cancel()
	// A conflict has already aborted the transaction.
	if isWriteConflict(err) || mongox.IsAnswered(s.abortOnServer(ctx, mongo.SessionFromContext(ctx), err)) {
		return err
	}
	return fmt.Errorf("%w; the transaction is incomplete and must be aborted", err)
}

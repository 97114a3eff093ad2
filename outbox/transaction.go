package outbox

import (
	"context"
	"sync"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
	"go.mongodb.org/mongo-driver/v2/mongo/readconcern"
	"go.mongodb.org/mongo-driver/v2/mongo/readpref"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/wait"
)

const (
	defaultTxnTimeout         = 120 * time.Second // covers all attempts, if ctx has no deadline
	maxFirstCommitTimeout     = 10 * time.Second  // a first commit attempt gets as long as the callback took, up to this limit
	minCommitTimeout          = time.Second
	maxCommitWaitAfterCtxDone = 2 * time.Second // extra time for a commit in flight when ctx is done

	// maxNetworkRetries limits consecutive attempts that end in a network error. The callback may be using
	// another MongoDB client whose server is down, and then retrying the transaction would not help.
	maxNetworkRetries = 10

	labelTransientTxnError   = "TransientTransactionError"
	labelUnknownCommitResult = "UnknownTransactionCommitResult"
)

// Transaction runs fn in a transaction, and commits if fn returns nil. Pass fn's ctx to every call that belongs to the
// transaction, including calls on your own collections, and make those calls one at a time. If ctx already carries an open
// transaction, fn joins it and runs once, and Transaction does not commit.
//
// Writes through version 1 of the MongoDB driver silently miss the transaction; see docs/servers.md#version-1-of-the-driver.
//
// fn may run more than once, so its side effects outside the transaction must be safe to repeat. After a write conflict, fn
// is retried until ctx is done, or for 120 s if ctx has no deadline. fn must return any server error that it gets, wrapped
// or not. An error that does not come from MongoDB is not retried.
//
// If fn fails and is not retried, Transaction returns fn's error and commits nothing. It can also return:
//   - ErrUnknownOutcome if the commit was still unconfirmed 2 s after ctx was done, or if a mongos rejected it. The
//     transaction may have committed.
//   - ctx's error if ctx was done before the commit was sent. Nothing is committed.
//   - The error of an Append that failed partway, if fn ignores it. Nothing is committed.
//   - ErrNoTransactions, without calling fn, if the server does not support transactions.
//   - ErrOutsideTransaction if ctx carries a session without an open transaction.
//   - ErrInvalid if ctx carries a session of another client.
//
// See docs/outbox/publishing.md#transactions.
func (s *Store) Transaction(ctx context.Context, fn func(ctx context.Context) error) error {
	return s.joinOrTransact(ctx, txnRetries{store: s}, fn)
}

func (s *Store) joinOrTransact(ctx context.Context, retries txnRetries, fn func(ctx context.Context) error) error {
	inTxn, err := s.inTransaction(ctx)
	switch {
	case err != nil:
		return err
	case fn == nil:
		return invalid("fn", "must not be nil")
	case inTxn:
		return fn(ctx)
	}
	ctx, cancel := wait.WithDefaultTimeout(ctx, defaultTxnTimeout)
	defer cancel()
	release, err := s.pool.AdmitTransaction(ctx)
	if err != nil {
		return wrapErr("transaction", err)
	}
	defer release()
	return s.transactAndWake(ctx, retries, fn)
}

// transactAndWake runs fn in a transaction until it commits or fails permanently. After a commit, it wakes the handlers. It
// replaces the driver's WithTransaction, which gives up after 120 s regardless of ctx and can retry without backoff.
func (s *Store) transactAndWake(ctx context.Context, retries txnRetries, fn func(ctx context.Context) error) error {
	if err := s.requireTransactionSupport(ctx); err != nil {
		return wrapErr("transaction", err)
	}
	shared := &txnSession{store: s, retries: retries}
	defer shared.retries.turns.leaveAll()
	defer shared.endSession(ctx)
	for ctx.Err() == nil {
		txn := newTxnAttempt(shared)
		began := time.Now()
		switch retry, err := txn.runAndCommit(ctx, fn); {
		case err == nil:
			txn.runCommitHooks()
			s.unblockDeliveriesAndWakeHandlers(ctx, txn)
			return nil
		case !retry:
			return err
		default:
			err = shared.retries.awaitNextTry(ctx, err, time.Since(began))
			if err != nil {
				return err
			}
		}
	}
	return wrapErr("transaction", ctx.Err())
}

// txnSession is the state shared by all attempts of one transaction.
type txnSession struct {
	store                    *Store
	retries                  txnRetries
	session                  *mongo.Session
	commitTimeout            time.Duration // limits the next commit attempt
	consecutiveNetworkErrors int           // consecutive attempts that failed with a network error, on this client or another one that the callback uses
	backgroundAbortDone      chan struct{} // closed when a background abort finishes; nil if there is none

	retrier mongox.Retrier // counts the timeouts of the library's commands in the callback
}

// startTransaction reuses the session of the previous attempt, unless a background abort still needs it.
func (r *txnSession) startTransaction(ctx context.Context) (err error) {
	if r.session == nil || r.backgroundAbortDone != nil {
		r.endSession(ctx)
		r.backgroundAbortDone = nil
		if r.session, err = r.store.client.StartSession(); err != nil {
			return err
		}
	}
	return r.session.StartTransaction(options.Transaction().
		SetReadConcern(readconcern.Snapshot()).SetReadPreference(readpref.Primary()).
		SetWriteConcern(majorityWriteConcern()))
}

// endSession ends the session, after any background abort has finished.
func (r *txnSession) endSession(ctx context.Context) {
	ctx = context.WithoutCancel(ctx)
	session := r.session
	aborted := r.backgroundAbortDone
	switch {
	case aborted != nil:
		go func() {
			<-aborted
			session.EndSession(ctx)
		}()
	case session != nil:
		session.EndSession(ctx)
	}
}

// txnAttempt is one attempt of a transaction, with the work to do after it commits.
type txnAttempt struct {
	*txnSession
	sessionMu            sync.Mutex // serializes calls that use the session
	commitSent           bool       // a commit may have been sent
	mayBeOpenAfterCommit bool       // the commit was not sent or not answered, although the driver considers the transaction committed
	callbackErr          error
	appendErr            error // of the first Append that failed partway

	hasBlockedDeliveryByHandlerKey map[string]bool // per "handler:key" queue that this attempt appended to: true if a new delivery must wait for an earlier one
	keyQueuesWithCompletedDelivery map[string]bool // "handler:key" pairs for which this attempt completed a delivery
	runCommitHooks                 func()          // wakes relays and engines, and the buses of other stores
	handlersToWakeAfterCommit      map[string]bool
	earliestAppendedDueAt          time.Time // earliest due time of the pending deliveries appended; zero if there are none
}

func newTxnAttempt(shared *txnSession) *txnAttempt {
	return &txnAttempt{txnSession: shared, hasBlockedDeliveryByHandlerKey: map[string]bool{}, keyQueuesWithCompletedDelivery: map[string]bool{}, handlersToWakeAfterCommit: map[string]bool{}}
}

type txnAttemptContextKey struct{}

func txnAttemptFromContext(ctx context.Context, s *Store) *txnAttempt {
	txn, _ := ctx.Value(txnAttemptContextKey{}).(*txnAttempt)
	if txn == nil || txn.store != s || txn.session != mongo.SessionFromContext(ctx) {
		return nil
	}
	return txn
}

// runAndCommit calls fn and commits the transaction. retry reports whether another attempt may succeed.
func (txn *txnAttempt) runAndCommit(ctx context.Context, fn func(ctx context.Context) error) (retry bool, err error) {
	began := time.Now()
	defer txn.retries.turns.leaveAll()
	if err := txn.startTransaction(ctx); err != nil {
		return false, wrapErr("start transaction", err)
	}
	defer txn.abort(ctx) // no-op after a commit; also runs if fn panics
	var txnCtx context.Context
	txnCtx, txn.runCommitHooks = mongox.WithCommitHooks(context.WithValue(ctx, txnAttemptContextKey{}, txn), txn.session)
	isCutShort, err := txn.retrier.Try(txnCtx, func(ctx context.Context) error {
		if err := fn(ctx); err != nil || !txn.session.TransactionRunning() {
			return err
		}
		return txn.appendErr
	})
	if err != nil {
		txn.callbackErr = err
		return txn.shouldRetryAfterCallbackError(ctx, err, isCutShort), err
	}
	if !txn.session.TransactionRunning() {
		return false, nil // fn has committed or aborted the transaction itself
	}
	if err := ctx.Err(); err != nil {
		return false, wrapErr("transaction", err)
	}
	// A long transaction needs longer to commit, and the server aborts a commit that times out.
	txn.commitTimeout = max(txn.commitTimeout, minCommitTimeout, min(time.Since(began), maxFirstCommitTimeout))
	defer txn.store.notifyDuringCommit(txn.earliestAppendedDueAt)()
	commitBegan := time.Now()
	err = txn.commit(ctx)
	txn.store.pool.RecordCommit(time.Since(commitBegan))
	return isConfirmedAbort(err), err
}

// unblockDeliveriesAndWakeHandlers runs after a commit. In the key queues that the transaction has changed, it makes a
// waiting delivery claimable if all earlier ones have finished, and then wakes the handlers. It only logs errors, because
// repairStalledKeyQueuesIfDue does the same work every second.
func (s *Store) unblockDeliveriesAndWakeHandlers(ctx context.Context, txn *txnAttempt) {
	s.makeClaimsSeeAppendedDeliveries(txn)
	var appended []string
	for keyQueue, waits := range txn.hasBlockedDeliveryByHandlerKey {
		if waits && !txn.keyQueuesWithCompletedDelivery[keyQueue] {
			appended = append(appended, keyQueue)
		}
	}
	ctx, cancel := s.withCleanupGracePeriod(withoutSession(ctx))
	defer cancel()
	// Skip queues that have a pending or leased delivery, because the worker that finishes that delivery will unblock the next
	// one.
	if len(appended) > 0 {
		// The query only saves work, so ignore its error. A queue that is missing from busy is checked below.
		busy, _ := s.findKeyQueuesWithActiveDelivery(ctx, appended)
		appended = itemsNotInSet(appended, busy)
	}
	if err := s.unblockStalledKeyQueues(ctx, append(appended, mapKeys(txn.keyQueuesWithCompletedDelivery)...)); err != nil {
		s.cfg.Logger.Warn("outbox: failed to schedule waiting deliveries after commit; the periodic repair will retry", "error", err)
	}
	s.wakeHandlers(txn.handlersToWakeAfterCommit, txn.earliestAppendedDueAt)
}

func (s *Store) makeClaimsSeeAppendedDeliveries(txn *txnAttempt) {
	if !txn.earliestAppendedDueAt.IsZero() {
		s.claimScans.lowerScanStartToInclude(txn.earliestAppendedDueAt)
	}
}

// lockSession serializes use of the session in ctx, because a session runs one command at a time. It does
// nothing unless Store.Transaction started the transaction.
func (s *Store) lockSession(ctx context.Context) (unlock func()) {
	txn := txnAttemptFromContext(ctx, s)
	if txn == nil {
		return func() {}
	}
	txn.sessionMu.Lock()
	return txn.sessionMu.Unlock
}

// inTransaction reports whether ctx carries an open transaction of the store's client. A session without an
// open transaction is an error, because the caller probably expects its writes to be atomic.
func (s *Store) inTransaction(ctx context.Context) (bool, error) {
	sess := mongo.SessionFromContext(ctx)
	switch {
	case sess == nil:
		return false, nil
	case sess.Client() != s.client:
		return false, invalid("ctx", "must not carry a session of another client")
	case !sess.TransactionRunning():
		return false, ErrOutsideTransaction
	}
	return true, s.requireTransactionSupport(ctx)
}

func withoutSession(ctx context.Context) context.Context { return mongox.WithoutSession(ctx) }

// requireNoTransaction returns the context for a write that must run outside any transaction. It fails if
// Config.Clock is out of range, or if ctx has an open transaction, whose locks could block the write.
func (s *Store) requireNoTransaction(ctx context.Context) (context.Context, error) {
	if err := s.requireValidClock(); err != nil {
		return nil, err
	}
	return rejectTransaction(ctx)
}

// rejectTransaction returns ctx without its session, or ErrInvalid if ctx has an open transaction.
func rejectTransaction(ctx context.Context) (context.Context, error) {
	ctx, reason := mongox.RejectTransaction(ctx)
	if reason != "" {
		return nil, invalid("ctx", reason)
	}
	return ctx, nil
}

// requireTransactionSupport returns ErrNoTransactions unless the server supports transactions, and caches a
// positive answer. Simply trying a transaction is unsafe: a MongoDB-compatible server without transactions
// might apply some of the writes.
func (s *Store) requireTransactionSupport(ctx context.Context) error {
	if s.serverInfo.Load() != nil {
		return nil
	}
	return mongox.Retry(withoutSession(ctx), s.readServerInfo)
}

func (s *Store) readServerInfo(ctx context.Context) error {
	ctx, cancel := s.withOpTimeout(ctx)
	defer cancel()
	server, err := mongox.Hello(ctx, s.client)
	var backoff mongox.Backoff
	for try := 0; isRetryableReadError(err) && backoff.Wait(ctx, err, conflictBackoff(try)); try++ { // the driver does not retry this command
		server, err = mongox.Hello(ctx, s.client)
	}
	if err != nil {
		return err
	}
	s.chooseTopology(server)
	if server.Standalone || !server.SupportsSessions {
		return ErrNoTransactions
	}
	s.serverInfo.Store(&server)
	return nil
}

package outbox

import (
	"context"
	"errors"
	"math/rand/v2"
	"sync"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
	"go.mongodb.org/mongo-driver/v2/mongo/readconcern"
	"go.mongodb.org/mongo-driver/v2/mongo/readpref"

	"github.com/execstore/mongostore/internal/mongox"
	"github.com/execstore/mongostore/internal/wait"
)

const (
	transactionLimit = 120 * time.Second // covers all attempts, if ctx has no deadline
	firstTryLimit    = 10 * time.Second  // caps the first commit's timeout, which grows with the transaction's duration
	commitTry        = time.Second
	commitPatience   = 2 * time.Second         // extra time for a commit in flight when ctx is done
	abortPatience    = 700 * time.Millisecond  // how long a caller waits for an abort after ctx is done
	revokePatience   = 1500 * time.Millisecond // longer, because after a network error the driver checks the server only every 500 ms

	mostStrange = 10 // consecutive attempts that may fail with a network error of unknown origin

	labelTransient     = "TransientTransactionError"
	labelUnknownCommit = "UnknownTransactionCommitResult"
)

// Transaction runs fn in a transaction and commits it if fn returns nil. The transaction uses snapshot read
// concern and majority write concern. The ctx passed to fn carries the session: pass it to every call that
// belongs to the transaction, including calls on your own collections. Name it ctx, so that it shadows the
// outer context.
//
// After a conflict, fn is retried on a new snapshot until ctx is done, or for 120 s if ctx has no deadline.
// Its side effects outside the transaction must be safe to repeat. fn must return server errors, wrapped or
// not. Any other error from fn aborts the transaction, as does a conflict on another client that fn uses. A
// network error cannot be attributed to a client, so fn runs at most 10 consecutive times for such errors. On
// a mongos, every TransientTransactionError is retried.
//
// If several goroutines in fn call this package, the calls are serialized. As in any transaction, your own
// commands must not run concurrently with them.
//
// If ctx already carries an open transaction, fn joins it and runs once; the code that started that
// transaction commits it.
//
// If fn returns an error, Transaction returns it and commits nothing. It can also return:
//   - ErrNoTransactions if the server does not support transactions. fn is not called.
//   - ErrUnknownOutcome if the reply to the commit was lost and the outcome was still unknown 2 s after ctx
//     was done, or if a mongos rejected the commit.
//   - ctx's error if ctx was done before the commit was sent. Nothing is committed.
//   - ErrOutsideTransaction if ctx carries a session without an open transaction.
//   - ErrInvalid if ctx carries a session of another client.
func (s *Store) Transaction(ctx context.Context, fn func(ctx context.Context) error) error {
	joined, err := s.inTransaction(ctx)
	switch {
	case err != nil:
		return err
	case fn == nil:
		return invalid("fn", "must not be nil")
	case joined:
		return fn(ctx)
	}
	ctx, cancel := limited(ctx, transactionLimit)
	defer cancel()
	st, err := s.transaction(ctx, fn)
	if err == nil {
		s.settle(ctx, st)
	}
	return err
}

// transactWithRetry runs fn in a transaction until it commits or fails permanently. The driver's
// WithTransaction is unsuitable: it gives up after 120 s regardless of ctx, and retries without backoff for
// all that time if fn does not return a server error immediately.
func (s *Store) transaction(ctx context.Context, fn func(ctx context.Context) error) (*state, error) {
	if err := s.requireTransactions(ctx); err != nil {
		return nil, wrapErr("transaction", err)
	}
	sess, err := s.client.StartSession()
	if err != nil {
		return nil, wrapErr("start session", err)
	}
	all := &runs{store: s, session: sess}
	defer all.endSession(ctx)
	for try := 0; ; try++ {
		if err := ctx.Err(); err != nil {
			return nil, wrapErr("transaction", err)
		}
		st := newState(all)
		again, err := st.run(ctx, fn)
		if !again {
			return st, err
		}
		if !wait.For(ctx, conflictBackoff(try)) {
			return nil, errors.Join(ctx.Err(), err)
		}
	}
}

// conflictBackoff returns a random delay whose upper bound doubles with each try, from 5 ms to 250 ms.
func conflictBackoff(try int) time.Duration {
	const first, most = 5 * time.Millisecond, 250 * time.Millisecond
	return rand.N(min(first<<min(try, 10), most)) + 1
}

// txnSession is the state shared by all attempts of one transaction.
type runs struct {
	store    *Store
	session  *mongo.Session
	once     bool          // best-effort transaction: it is not retried, and its commit gets no grace period after ctx
	patience time.Duration // for the next commit attempt
	strange  int           // consecutive attempts that failed with a network error, possibly from another client
	aborting chan struct{} // closed when a background abort finishes; nil if there is none

	abortTimeout time.Duration // if longer than the usual command timeout, replaces it for the abort
}

// endSession ends the session, after any background abort has finished.
func (r *runs) endSession(ctx context.Context) {
	ctx = context.WithoutCancel(ctx)
	if r.aborting == nil {
		r.session.EndSession(ctx)
		return
	}
	go func() {
		<-r.aborting
		r.session.EndSession(ctx)
	}()
}

// txnAttempt is one attempt of a transaction, with the work to do after it commits.
type state struct {
	*runs
	turn       sync.Mutex // serializes calls that use the session
	committing bool       // a commit may have been sent
	unknown    bool       // the outcome of the commit could not be determined

	lanes    map[string]bool // lanes (handler and key) appended to; true if a new delivery is waiting
	finished map[string]bool // lanes in which this attempt completed a delivery
	handlers map[string]bool // handlers to wake after the commit
	first    time.Time       // earliest due time of the pending deliveries appended; zero if there are none
}

func newState(all *runs) *state {
	return &state{runs: all, lanes: map[string]bool{}, finished: map[string]bool{}, handlers: map[string]bool{}}
}

type stateKey struct{}

// txnAttemptFrom returns the transaction attempt in ctx, or nil if s did not start the transaction.
func stateOf(ctx context.Context, s *Store) *state {
	st, _ := ctx.Value(stateKey{}).(*state)
	if st == nil || st.store != s || st.session != mongo.SessionFromContext(ctx) {
		return nil
	}
	return st
}

// run calls fn and commits. retry reports whether another attempt may succeed.
func (st *state) run(ctx context.Context, fn func(ctx context.Context) error) (again bool, err error) {
	began := time.Now()
	err = st.session.StartTransaction(options.Transaction().
		SetReadConcern(readconcern.Snapshot()).SetReadPreference(readpref.Primary()).
		SetWriteConcern(majority()))
	if err != nil {
		return false, wrapErr("start transaction", err)
	}
	defer st.abort(ctx) // no-op after a commit; also runs if fn panics
	if err := fn(mongo.NewSessionContext(context.WithValue(ctx, stateKey{}, st), st.session)); err != nil {
		return st.hasEnded(ctx, err), err
	}
	if !st.session.TransactionRunning() {
		return false, nil // fn has committed or aborted the transaction itself
	}
	if err := ctx.Err(); err != nil {
		return false, wrapErr("transaction", err)
	}
	st.patience = max(st.patience, commitTry, min(time.Since(began), firstTryLimit)) // a long transaction needs longer to commit
	err = st.commit(ctx)
	return wasAborted(err), err
}

// abort aborts the transaction if it is still open, even if ctx is done, because the server would otherwise
// hold its locks for a minute. Errors are ignored, since the server aborts the transaction eventually.
func (st *state) abort(ctx context.Context) {
	switch {
	case st.committing && st.store.onRouter(): // an abort could reach a different mongos and race with the commit
		st.forget(ctx)
	case st.session.TransactionRunning():
		st.abortRunning(ctx)
	case st.unknown:
		_ = st.revoke(ctx)
	}
}

// abortRunning sends an abort and waits for it until abortGrace after ctx is done; then the abort continues
// in the background. After a timeout the abort needs a new connection, which can take longer than that.
func (st *state) abortRunning(ctx context.Context) {
	done := make(chan struct{})
	go func() {
		defer close(done)
		ctx, cancel := patient(ctx, max(st.store.opTimeout, abortPatience, st.abortTimeout))
		defer cancel()
		_ = st.session.AbortTransaction(ctx)
	}()
	select {
	case <-done:
		return
	case <-ctx.Done():
	}
	select {
	case <-done:
	case <-time.After(abortPatience):
		st.aborting = done
	}
}

// abortLocally marks the transaction as aborted in the driver only: with an expired context, no command is
// sent.
func (st *state) forget(ctx context.Context) {
	over, end := context.WithDeadline(ctx, time.Now())
	defer end()
	_ = st.session.AbortTransaction(over)
}

// afterCommit promotes deliveries that the transaction left waiting in idle lanes, and wakes their handlers.
// It only logs errors: the transaction has committed, and a repair does the same work within a second.
func (s *Store) settle(ctx context.Context, st *state) {
	if !st.first.IsZero() {
		s.front.lower(st.first)
	}
	var appended []string
	for lane, waits := range st.lanes {
		if waits && !st.finished[lane] {
			appended = append(appended, lane)
		}
	}
	ctx, cancel := lingering(outside(ctx))
	defer cancel()
	if len(appended) > 0 { // skip busy lanes: the worker that finishes the active delivery promotes the next
		busy, _ := s.busyLanes(ctx, appended) // on an error, all lanes are checked
		appended = without(appended, busy)
	}
	if err := s.promoteHeads(ctx, append(appended, keysOf(st.finished)...)); err != nil {
		s.cfg.Logger.Warn("outbox: failed to schedule waiting deliveries after commit; the periodic repair will retry", "error", err)
	}
	s.call(st.handlers, st.first)
}

// lockSession serializes use of the session in ctx, because a session runs one command at a time. It does
// nothing if the caller started the transaction.
func (s *Store) takeTurn(ctx context.Context) (leave func()) {
	st := stateOf(ctx, s)
	if st == nil {
		return func() {}
	}
	st.turn.Lock()
	return st.turn.Unlock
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
	return true, s.requireTransactions(ctx)
}

// withoutSession returns ctx without its session, for commands that must run outside any transaction.
func outside(ctx context.Context) context.Context { return mongox.WithoutSession(ctx) }

// prepareWrite checks the clock and returns ctx without its session. It rejects an open transaction, because
// the write would commit independently of it or wait for its locks.
func (s *Store) alone(ctx context.Context) (context.Context, error) {
	if err := s.requireClock(); err != nil {
		return nil, err
	}
	return refuseTransaction(ctx)
}

// rejectTransaction returns ctx without its session, or ErrInvalid if ctx has an open transaction.
func refuseTransaction(ctx context.Context) (context.Context, error) {
	ctx, reason := mongox.RejectTransaction(ctx)
	if reason != "" {
		return nil, invalid("ctx", reason)
	}
	return ctx, nil
}

// requireTransactions returns ErrNoTransactions unless the server supports transactions, and caches a
// positive answer. The check must precede the first transaction, because a MongoDB-compatible server might
// apply its writes individually and keep some of them.
func (s *Store) requireTransactions(ctx context.Context) error {
	if s.server.Load() != nil {
		return nil
	}
	ctx, cancel := s.bounded(outside(ctx))
	defer cancel()
	server, err := mongox.Hello(ctx, s.client)
	for try := 0; lostConnection(err) && wait.For(ctx, conflictBackoff(try)); try++ { // the driver does not retry this command
		server, err = mongox.Hello(ctx, s.client)
	}
	switch {
	case err != nil:
		return err
	case server.Standalone, !server.Sessions:
		return ErrNoTransactions
	}
	s.server.Store(&server)
	return nil
}

// isMongos reports whether the store is connected to a mongos.
func (s *Store) onRouter() bool {
	server := s.server.Load()
	return server != nil && server.Router
}

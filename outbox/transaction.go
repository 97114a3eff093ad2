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
	transactionLimit = 120 * time.Second       // for all runs, where ctx has no deadline
	firstTryLimit    = 10 * time.Second        // for the first try to commit, after a transaction that took long
	commitTry        = time.Second             // the shortest time for a try to commit
	commitPatience   = 2 * time.Second         // for a commit that is on its way when ctx ends
	abortPatience    = 700 * time.Millisecond  // how long a caller waits for an abort after ctx has ended
	revokePatience   = 1500 * time.Millisecond // the same after a commit; after a network error the driver looks for the server at most every 500 ms

	mostStrange = 10 // runs in a row that may end with a lost connection which is not the transaction's own

	labelTransient     = "TransientTransactionError"
	labelUnknownCommit = "UnknownTransactionCommitResult"
)

// Transaction runs fn in a transaction, and commits that if fn returns nil. It reads a snapshot,
// and the majority has what it has committed. fn's ctx carries the session. Pass it to every
// call that is to be part of the transaction, also to those on your own collections. Name both
// contexts ctx, so that the outer one is hidden.
//
// After a conflict fn runs again, on a new snapshot, as often as needed until ctx ends, or for
// 120 s if that has no deadline. What fn does outside the transaction must bear that. fn must
// return an error of the server, as it is or wrapped. Any other error of fn ends the
// transaction, also a conflict that another client had in fn. A lost connection does not say
// whose it was: fn runs at most 10 times in a row for that. On a mongos fn runs again after
// everything that the driver calls a TransientTransactionError.
//
// Calls of this package from several goroutines of fn follow each other. Commands of your own
// must not run beside them, as in any transaction.
//
// If ctx carries an open transaction already, fn joins it and runs once. Whoever started that
// transaction commits it.
//
// Returns fn's error, and nothing is committed. Other errors are:
//   - ErrNoTransactions on a server without transactions. fn is not called.
//   - ErrUnknownOutcome if the reply to the commit was lost and could not be had within 2 s
//     after the end of ctx; on a mongos also if the commit was refused.
//   - ctx's error if that ended before the commit was sent. Nothing is committed.
//   - ErrOutsideTransaction if ctx carries a session without an open transaction, and ErrInvalid
//     if it carries a session of another client.
func (s *Store) Transaction(ctx context.Context, fn func(ctx context.Context) error) error {
	joined, err := s.inTransaction(ctx)
	switch {
	case err != nil:
		return err
	case fn == nil:
		return invalid("fn", "is nil")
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

// transaction runs fn until a commit has landed, or another run would not help. The driver's
// WithTransaction is no use here: it ends after 120 s whatever ctx says, and runs fn without a
// pause all that time if fn does not return an error of the server at once.
func (s *Store) transaction(ctx context.Context, fn func(ctx context.Context) error) (*state, error) {
	if err := s.requireTransactions(ctx); err != nil {
		return nil, wrapErr("transaction", err)
	}
	sess, err := s.client.StartSession()
	if err != nil {
		return nil, wrapErr("start a session", err)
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

// conflictBackoff is a random time up to 5 ms, doubling up to 250 ms.
func conflictBackoff(try int) time.Duration {
	const first, most = 5 * time.Millisecond, 250 * time.Millisecond
	return rand.N(min(first<<min(try, 10), most)) + 1
}

// runs is what all runs of one transaction share.
type runs struct {
	store    *Store
	session  *mongo.Session
	once     bool          // there is only one run, for which nobody waits, and its commit gets no time beyond ctx
	patience time.Duration // for the next try to commit
	strange  int           // how many in a row have ended with a lost connection that may be another's
	aborting chan struct{} // closed when the abort that outlasts the call has ended; nil if there is none

	abortTimeout time.Duration // for an abort that needs longer than other commands
}

// endSession ends the session once no abort uses it.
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

// state is one run of a transaction, and what there is to do after its commit.
type state struct {
	*runs
	turn       sync.Mutex // held by the call that uses the session
	committing bool       // a commit may be on its way
	unknown    bool       // nobody knows what became of the commit

	lanes    map[string]bool // to which the run has appended; true where something waits
	finished map[string]bool // lanes in which it has completed a delivery
	handlers map[string]bool // for which it has appended or completed something
	first    time.Time       // from when on the first of what it has appended is due; zero if nothing is
}

func newState(all *runs) *state {
	return &state{runs: all, lanes: map[string]bool{}, finished: map[string]bool{}, handlers: map[string]bool{}}
}

type stateKey struct{}

// stateOf is the state of the transaction in ctx. It is nil for a foreign one, which the Store
// has not started.
func stateOf(ctx context.Context, s *Store) *state {
	st, _ := ctx.Value(stateKey{}).(*state)
	if st == nil || st.store != s || st.session != mongo.SessionFromContext(ctx) {
		return nil
	}
	return st
}

// run calls fn and commits. again is whether another run may succeed after the error.
func (st *state) run(ctx context.Context, fn func(ctx context.Context) error) (again bool, err error) {
	began := time.Now()
	err = st.session.StartTransaction(options.Transaction().
		SetReadConcern(readconcern.Snapshot()).SetReadPreference(readpref.Primary()).
		SetWriteConcern(majority()))
	if err != nil {
		return false, wrapErr("start a transaction", err)
	}
	defer st.abort(ctx) // does nothing after a commit; a panic in fn passes through
	if err := fn(mongo.NewSessionContext(context.WithValue(ctx, stateKey{}, st), st.session)); err != nil {
		return st.hasEnded(ctx, err), err
	}
	if !st.session.TransactionRunning() {
		return false, nil // fn has aborted or committed it itself
	}
	if err := ctx.Err(); err != nil {
		return false, wrapErr("transaction", err)
	}
	st.patience = max(st.patience, commitTry, min(time.Since(began), firstTryLimit)) // a transaction that took long commits long
	err = st.commit(ctx)
	return wasAborted(err), err
}

// abort ends a transaction that is still open, also when ctx has ended, because the server
// would keep its locks for a minute. An error does not matter: the server ends it then.
func (st *state) abort(ctx context.Context) {
	switch {
	case st.committing && st.store.onRouter(): // the abort could reach another mongos, and run beside the commit
		st.forget(ctx)
	case st.session.TransactionRunning():
		st.abortRunning(ctx)
	case st.unknown:
		_ = st.revoke(ctx)
	}
}

// abortRunning waits for the abort until abortPatience after the end of ctx, and then lets it
// continue in the background. After a timeout it needs a new connection, which can take longer.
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

// forget ends the transaction for the driver alone: with a ctx that has ended, nothing is sent.
func (st *state) forget(ctx context.Context) {
	over, end := context.WithDeadline(ctx, time.Now())
	defer end()
	_ = st.session.AbortTransaction(over)
}

// settle promotes what the transaction left waiting in free lanes, and wakes the handlers. The transaction has landed, so an error here is none of Transaction: suspect
// marks let a repair do the same within a second.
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
	if len(appended) > 0 { // where anything is active, whoever finishes that sees what waits
		busy, _ := s.busyLanes(ctx, appended) // after an error all are looked at
		appended = without(appended, busy)
	}
	if err := s.promoteHeads(ctx, append(appended, keysOf(st.finished)...)); err != nil {
		s.cfg.Logger.Warn("outbox: what a transaction left waiting could not be looked at, a repair will", "error", err)
	}
	s.call(st.handlers, st.first)
}

// takeTurn waits until no other call uses the session of the transaction in ctx, because a
// session takes one command at a time. leave lets the next one begin. For a foreign
// transaction it does nothing.
func (s *Store) takeTurn(ctx context.Context) (leave func()) {
	st := stateOf(ctx, s)
	if st == nil {
		return func() {}
	}
	st.turn.Lock()
	return st.turn.Unlock
}

// inTransaction reports whether ctx carries an open transaction of the store's client. It
// refuses a session without one, because the caller expects what is written in a session to
// be a unit.
func (s *Store) inTransaction(ctx context.Context) (bool, error) {
	sess := mongo.SessionFromContext(ctx)
	switch {
	case sess == nil:
		return false, nil
	case sess.Client() != s.client:
		return false, invalid("ctx", "carries a session of another client")
	case !sess.TransactionRunning():
		return false, ErrOutsideTransaction
	}
	return true, s.requireTransactions(ctx)
}

// outside gives ctx without its session, for what must not be part of a transaction.
func outside(ctx context.Context) context.Context { return mongox.WithoutSession(ctx) }

// alone gives ctx without its session, for calls that write, and refuses one with an open
// transaction: they would commit outside of it, or wait for its locks.
func (s *Store) alone(ctx context.Context) (context.Context, error) {
	if err := s.requireClock(); err != nil {
		return nil, err
	}
	return refuseTransaction(ctx)
}

// refuseTransaction is alone for calls that do not store the time.
func refuseTransaction(ctx context.Context) (context.Context, error) {
	ctx, reason := mongox.RejectTransaction(ctx)
	if reason != "" {
		return nil, invalid("ctx", reason)
	}
	return ctx, nil
}

// requireTransactions asks the server whether it has transactions, once for the life of the
// Store, and before the first one. A server that is only like MongoDB may take the writes of a
// transaction one by one, and half of them would stay.
func (s *Store) requireTransactions(ctx context.Context) error {
	if s.server.Load() != nil {
		return nil
	}
	ctx, cancel := s.bounded(outside(ctx))
	defer cancel()
	server, err := mongox.Hello(ctx, s.client)
	for try := 0; lostConnection(err) && wait.For(ctx, conflictBackoff(try)); try++ { // the driver does not ask again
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

// onRouter is whether transactions go through a mongos.
func (s *Store) onRouter() bool {
	server := s.server.Load()
	return server != nil && server.Router
}

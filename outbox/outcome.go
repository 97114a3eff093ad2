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
	"go.mongodb.org/mongo-driver/v2/x/mongo/driver/session" //nolint:staticcheck // the driver tells an aborted transaction from a committed one nowhere else
	"go.mongodb.org/mongo-driver/v2/x/mongo/driver/topology"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/mongox"
	"github.com/execstore/mongostore/internal/wait"
)

// When the reply to a write is lost, it may have landed or not, and may land yet. Each call
// finds out before it returns:
//
//   - Claim, Extend, Release, Retry, Complete and Bury read the deliveries back. Every write
//     leaves the token of its lease in the document, and so shows whose write it was.
//   - Transaction sends its commit again, which lands once, until the server says what became
//     of it.
//   - Where the server does not answer in time either, the call returns ErrUnknownOutcome, and
//     can be repeated.

// ends reads deliveries, by id, after a write to them that ended with writeErr. After a lost
// reply it reads what the majority has, because a primary that is cut off from the others may
// show what it will lose again. The majority may be behind, so an update of nothing goes
// first: once that is acknowledged, the majority has all that was written before.
func (s *Store) ends(ctx context.Context, ids []string, writeErr error) (map[string]stored, error) {
	from := s.deliveries
	if writeErr != nil {
		from = s.durables
		if _, err := s.write(ctx, mongo.NewUpdateOneModel().SetFilter(kv("_id", "")).SetUpdate(kv("$set", kv("status", "")))); err != nil {
			return nil, err
		}
	}
	docs, err := s.findIn(ctx, from, "_id", ids)
	ends := make(map[string]stored, len(docs))
	for _, d := range mapped(docs, readStored) {
		ends[d.id] = d
	}
	return ends, err
}

// isOpen reports whether a write that ended with err may have landed, or may yet. A write that
// was never sent has not landed, also where ctx ended while it waited for a connection.
func isOpen(err error) bool {
	return err != nil && !mongox.NeverSent(err) && (mongox.IsOutcomeUnknown(err) || errors.Is(err, context.DeadlineExceeded) || errors.Is(err, context.Canceled))
}

func unknownOutcome(op string, cause, ended error) error {
	err := fmt.Errorf("outbox: %s: %w: %w", op, mongostore.ErrUnknownOutcome, cause)
	if ended != nil && !errors.Is(cause, ended) {
		return fmt.Errorf("%w (%w)", err, ended)
	}
	return err
}

// patient gives a context that lasts for d, also when ctx is cancelled. The stop of a bus ends it earlier.
func patient(ctx context.Context, d time.Duration) (context.Context, context.CancelFunc) {
	ctx, release := wait.Detach(ctx)
	ctx, cancel := context.WithTimeout(ctx, d)
	return ctx, func() { cancel(); release() }
}

// withGrace returns a context for commands that resolve or undo a write. It lasts for limit, as a
// slow server needs, but ends at most grace after ctx does, because the caller wants to leave.
func withGrace(ctx context.Context, limit, grace time.Duration) (context.Context, context.CancelFunc) {
	if ctx.Err() != nil {
		return patient(ctx, grace)
	}
	out, cancel := patient(ctx, max(limit, grace))
	stop := context.AfterFunc(ctx, func() {
		if wait.For(out, grace) {
			cancel()
		}
	})
	return out, func() { stop(); cancel() }
}

// lingering gives optional clean-up a short time to finish after ctx has ended: settleFor, or
// abortPatience if ctx has ended already.
func lingering(ctx context.Context) (context.Context, context.CancelFunc) {
	if ctx.Err() != nil {
		return patient(ctx, abortPatience)
	}
	return withGrace(ctx, opTimeout, settleFor)
}

// commit sends the commit until the server says what became of it. A commit that is on its
// way when ctx ends cannot be taken back. It gets 1 s more, and then 1 s to ask once again.
func (st *state) commit(ctx context.Context) error {
	st.committing = true
	detached, release := wait.Detach(ctx)
	defer release()
	sending, cancel := context.WithCancel(detached)
	defer cancel()
	grace := st.store.commitGrace
	if st.once {
		grace = 0
	}
	stop := context.AfterFunc(ctx, func() { time.AfterFunc(grace, cancel) })
	defer stop()
	for try := 0; ; try++ {
		last := sending.Err() != nil
		cutShort, err := st.sendCommit(detached, sending)
		switch {
		case err == nil:
			return nil
		case wasAborted(err):
			return err
		case try == 0 && mongox.NeverSent(err):
			return wrapErr("commit", err)
		case !isUnknownCommit(err):
			return st.refused(ctx, err)
		case cutShort && !last && !st.once: // one more try asks what became of it
		case sending.Err() != nil, !wait.For(sending, conflictBackoff(try)):
			return st.leaveUnknown(ctx, err)
		}
	}
}

// sendCommit tries once. A server aborts a transaction if its commit is given up before that
// has ended, so each try has twice the time of the one before. The end of ctx cuts a try
// short, but for the last, which has commitTry.
func (st *state) sendCommit(detached, sending context.Context) (cutShort bool, err error) {
	patience := st.patience
	if patience == commitTry || sending.Err() != nil {
		patience, sending = commitTry, detached
	}
	try, cancel := context.WithTimeout(sending, patience)
	defer cancel()
	err = st.session.CommitTransaction(try)
	if mongo.IsTimeout(err) {
		st.patience *= 2
	}
	return sending.Err() != nil, err
}

// isUnknownCommit is whether a commit may have landed, or may yet. A server that knows no such
// transaction may have forgotten one that an earlier try has committed. It is believed only
// where its error has the label of an aborted transaction, which wasAborted looks for: then
// the majority has heard of the end.
func isUnknownCommit(err error) bool {
	var labeled mongo.LabeledError
	return errors.As(err, &labeled) && labeled.HasErrorLabel(labelUnknownCommit) ||
		isOpen(err) || mongox.NeverSent(err) || mongox.HasCode(err, codeNoSuchTransaction)
}

// wasAborted is whether the server said that nothing of the transaction landed. An error
// without a code is the driver's own. It has the same label where a commit could not be sent
// again after its reply was lost.
func wasAborted(err error) bool {
	var answer mongo.CommandError
	return errors.As(err, &answer) && answer.Code != 0 && answer.HasErrorLabel(labelTransient)
}

// refused finds out what became of a commit that the server refused. One that the driver sent
// before may have landed, and then the transaction cannot be aborted any more. On a mongos the
// answer would prove nothing, because the abort may reach another one.
func (st *state) refused(ctx context.Context, err error) error {
	if st.store.onRouter() {
		return st.leaveUnknown(ctx, err)
	}
	if said := st.revoke(ctx); said != nil && !mongox.HasCode(said, codeNoSuchTransaction) {
		return st.leaveUnknown(ctx, err)
	}
	return wrapErr("commit", err)
}

// revoke aborts a transaction after its commit was sent. The driver itself would not. It puts
// the transaction's name into other commands only after a second commit, so that one comes
// first, with a context that has ended: nothing is sent.
func (st *state) revoke(ctx context.Context) error {
	ctx, cancel := withGrace(ctx, st.store.opTimeout, revokePatience)
	defer cancel()
	over, end := context.WithDeadline(ctx, time.Now())
	defer end()
	_ = st.session.CommitTransaction(over)
	return st.sendAbort(ctx)
}

func (st *state) leaveUnknown(ctx context.Context, err error) error {
	st.unknown = true
	return unknownOutcome("commit", err, ctx.Err())
}

// hasEnded reports whether err, which fn returned, says that this transaction has ended, so that
// another run may succeed. It aborts the transaction first.
//
// The error alone does not tell: the driver labels a conflict of another client in fn alike. The
// server's reply to the abort does, because after a conflict it has given the transaction up
// already. A lost connection leaves the transaction open, whoever lost it; that counts as this
// transaction's own, but only mostStrange times in a row. On a mongos the label alone decides.
func (st *state) hasEnded(ctx context.Context, err error) bool {
	transient, answered := transientIn(err)
	switch {
	case !transient, errors.Is(err, mongostore.ErrUnknownOutcome):
		return false
	case !st.session.TransactionRunning(): // fn has ended it itself; what it has committed must not land twice
		return errors.Is(st.session.AbortTransaction(ctx), session.ErrAbortTwice) //nolint:staticcheck // as at its import
	case st.store.onRouter(), ctx.Err() != nil:
		return true
	}
	ctx, cancel := withGrace(ctx, st.store.opTimeout, abortPatience)
	defer cancel()
	said := st.sendAbort(ctx)
	if said != nil && !mongox.HasCode(said, codeNotBegun) {
		if st.strange = 0; mongox.HasCode(said, codeNoSuchTransaction) {
			st.forget(ctx)
		}
		return true
	}
	st.forget(ctx)
	st.strange++
	return !answered && st.strange < mostStrange
}

// sendAbort sends an abort of its own, because the driver's method does not return the reply.
func (st *state) sendAbort(ctx context.Context) error {
	return st.store.client.Database("admin").RunCommand(mongo.NewSessionContext(ctx, st.session), kv("abortTransaction", 1)).Err()
}

// lostConnection is whether a question can be asked again.
func lostConnection(err error) bool {
	transient, _ := transientIn(err)
	return transient || mongo.IsNetworkError(err)
}

// transientIn looks through all that err wraps. transient is whether the driver says anywhere
// that a transaction may be run again. answered is whether it was a server that said so each
// time, and not a connection that was lost.
func transientIn(err error) (transient, answered bool) {
	answered = true
	each(err, func(err error) {
		if isTransient(err) {
			transient = true
			// a server that knows no such transaction may have got this command before the one that begins it
			answered = answered && !mongox.IsOutcomeUnknown(err) && !mongox.NeverSent(err) && !mongox.HasCode(err, codeNoSuchTransaction)
		}
	})
	return transient, answered
}

// isTransient judges err without what it wraps. Only the driver can make a mongo.ServerError.
// An error of the driver's pool may come without a label, where another call has lost the
// connections. It has the method Retryable instead, but so have errors of clients for mail or
// the web, and therefore its package counts.
func isTransient(err error) bool {
	switch err := err.(type) {
	case mongo.ServerError:
		return err.HasErrorLabel(labelTransient)
	case driver.RetryablePoolError:
		return reflect.TypeOf(err).PkgPath() == poolPackage && err.Retryable()
	}
	return false
}

var poolPackage = reflect.TypeFor[topology.ConnectionError]().PkgPath()

// each calls f with err and all that it wraps.
func each(err error, f func(error)) {
	if err == nil {
		return
	}
	f(err)
	switch err := err.(type) {
	case interface{ Unwrap() error }:
		each(err.Unwrap(), f)
	case interface{ Unwrap() []error }:
		for inner := range slices.Values(err.Unwrap()) {
			each(inner, f)
		}
	}
}

package flow

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/mongox"
	"github.com/execstore/mongostore/internal/runlog"
	"github.com/execstore/mongostore/outbox"
)

// maxUnexplainedAborts limits the retries of a transaction that the server has aborted although the step's function
// returned no error. A failover causes one such abort, and a function that ignores an error causes them forever.
const maxUnexplainedAborts = 5

// maxTransactionSlotHoldTime is how long a step's function keeps its transaction slot. A slower function is probably not
// using a connection, and may be waiting for another branch.
const maxTransactionSlotHoldTime = time.Second

// transactionSlots limits the concurrent transactions of an activation. Transactions in many branches could otherwise take every
// connection, and delay the renewal of their own lease.
type transactionSlots struct {
	once  sync.Once
	taken chan struct{}
}

// acquire waits for one of limit slots. It returns early if ctx ends, and the transaction then fails.
func (s *transactionSlots) acquire(ctx context.Context, limit int) (release func()) {
	s.once.Do(func() { s.taken = make(chan struct{}, limit) })
	select {
	case s.taken <- struct{}{}:
		return sync.OnceFunc(func() { <-s.taken })
	case <-ctx.Done():
		return func() {}
	}
}

// callInTransaction calls the step's function and inserts its checkpoint in one transaction. If another process has already stored that
// checkpoint, the duplicate key aborts the transaction, so the step's writes are not applied twice.
func (t *attempt) callInTransaction(ctx context.Context, releaseSlot func()) error {
	a := t.branch.activation
	var cp *checkpoint
	var fnErr, insertErr error
	aborts, known := 0, a.view.latest() // get the run now: later, a concurrent commit may hold view.mu and wait for this transaction
	err := a.transactions.Transaction(ctx, func(ctx context.Context) error {
		// The previous try was aborted although the function returned no error: either its insert found the transaction gone, or its commit
		// failed. Limit such retries, because a function that swallows a server error causes them forever.
		if cp != nil && (insertErr == nil || mongox.HasCode(insertErr, mongox.CodeNoSuchTransaction)) {
			if aborts++; aborts == maxUnexplainedAborts {
				return errors.New("the server keeps aborting the transaction")
			}
		}
		insertErr = nil
		slow := time.AfterFunc(maxTransactionSlotHoldTime, releaseSlot)
		cp, fnErr = t.callFunction(ctx)
		if slow.Stop(); fnErr != nil {
			return fnErr
		}
		if t.branch.stopped.Load() || !mongo.SessionFromContext(ctx).TransactionRunning() {
			fnErr = errors.New("a transactional step must neither use its flow.Context nor end its transaction")
			return fnErr
		}
		insertErr = a.insertInTransaction(ctx, known, cp)
		return insertErr
	})
	switch timedOut := ctx.Err() != nil && a.ctx.Err() == nil; {
	case err == nil:
		t.result, t.isTransactionCommitted = cp, true
	case mongo.IsDuplicateKeyError(insertErr), errors.Is(insertErr, runlog.ErrRunEnded):
		t.wasAbortedAsObsolete = true
		return nil
	case timedOut, fnErr != nil && !isTransient(fnErr): // the step itself has failed, so the caller counts an ordinary failed attempt
	case errors.Is(err, outbox.ErrNoTransactions):
		t.activationErr = bugf("step %q: Transaction needs a replica set or a sharded cluster", t.name)
	case aborts > 0 && a.ctx.Err() == nil:
		t.activationErr = bugf("step %q: the transaction was aborted, by a server error that the step did not return "+
			"or by the server's time limit", t.name)
	default:
		t.activationErr = fmt.Errorf("flow: transaction of step %q: %w", t.name, err)
	}
	return err
}

// insertInTransaction inserts cp, after checking in the same transaction that the run has not finished or started over. Otherwise it
// returns ErrRunEnded. The old checkpoints may have been deleted by then, so no duplicate key would keep the step from being applied twice.
// A deletion that comes after the transaction's snapshot causes a write conflict instead.
func (a *activation) insertInTransaction(ctx context.Context, known *run, cp *checkpoint) error {
	ctx, cancel := context.WithTimeout(ctx, a.cfg.OpTimeout)
	defer cancel()
	state, err := a.leases.CheckRun(ctx, known)
	if err == nil && state.HasChanged {
		var r run
		err = a.runs.Load(ctx, a.initial.ID, &r)
		if errors.Is(err, mongostore.ErrNotFound) || err == nil && !r.isUnfinishedIn(a.initial.Generation) {
			return runlog.ErrRunEnded
		}
	}
	if err == nil {
		_, err = a.checkpoints.Coll.InsertOne(ctx, cp.Marshal(a.generationID()))
	}
	return err
}

func isTransient(err error) bool {
	var labeled mongo.LabeledError
	return errors.As(err, &labeled) && labeled.HasErrorLabel("TransientTransactionError") || mongox.IsOverloaded(err)
}

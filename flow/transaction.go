package flow

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/runs/runlog"
	"github.com/execstore/mongostore/internal/storage/hook"
	"github.com/execstore/mongostore/internal/storage/runner"
	"github.com/execstore/mongostore/outbox"
)

// maxUnexplainedAborts limits the retries of a transaction that the server has aborted although the step's function
// returned no error. A failover causes one such abort, and a function that ignores an error causes them forever.
const maxUnexplainedAborts = 5

// maxTransactionSlotHoldTime is the time after which a step's function stops counting against transactionSlots. A function that takes
// longer is probably not using a connection, and may be waiting for another branch that needs the slot.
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
	aborts := 0
	// Call view.latest before the transaction. Inside, it could deadlock: a commit may hold view.mu while it waits for the transaction.
	known := a.view.latest()
	err := hook.WorkerTransaction(ctx, a.transactions, func(ctx context.Context) error {
		// If cp is set, the function succeeded in the previous try. Count that try if the insert of cp found the transaction aborted, or if the
		// commit failed. Such retries need a limit, because a function that swallows a server error causes them forever.
		if cp != nil && (insertErr == nil || mongox.HasCode(insertErr, mongox.CodeNoSuchTransaction)) {
			aborts++
			if aborts == maxUnexplainedAborts {
				return errors.New("the server keeps aborting the transaction")
			}
		}
		insertErr = nil
		slow := time.AfterFunc(maxTransactionSlotHoldTime, releaseSlot)
		cp, fnErr = t.callFunction(ctx)
		slow.Stop()
		if fnErr != nil {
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
		t.result = cp
		t.isTransactionCommitted = true
	case mongo.IsDuplicateKeyError(insertErr), errors.Is(insertErr, runlog.ErrRunEnded):
		t.wasAbortedAsObsolete = true
		return nil
	case runner.IsPostponed(err): // the caller retries the step after a delay, during which the run needs no worker
	case timedOut, fnErr != nil && !isTransient(fnErr): // the step itself has failed, so the caller counts an ordinary failed attempt
	case errors.Is(err, outbox.ErrNoTransactions):
		t.errEndingActivation = bugf("step %q: Transaction needs a replica set or a sharded cluster", t.name)
	case aborts > 0 && a.ctx.Err() == nil:
		t.errEndingActivation = bugf("step %q: the transaction was aborted, by a server error that the step did not return "+
			"or by the server's time limit", t.name)
	default:
		t.errEndingActivation = fmt.Errorf("flow: transaction of step %q: %w", t.name, err)
	}
	return err
}

// insertInTransaction inserts cp, or returns ErrRunEnded if a read in the same transaction shows that the run has finished or started over.
// The checkpoints of such a run may have been deleted, so no duplicate key would keep the step from being applied twice. If they are
// deleted only after the transaction's snapshot, a write conflict prevents the second application.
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

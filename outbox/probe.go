package outbox

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/mongox"
	"github.com/execstore/mongostore/internal/runner"
)

// When a plain write times out, the document may be locked or the server may just be slow. A write inside a
// transaction tells the two apart, because on a locked document it fails at once with a write conflict. A
// lock probe makes such a write and then aborts its transaction.

const (
	maxIndividualLockProbes = 32              // maximum number of deliveries that are checked for locks one by one
	maxConcurrentLockProbes = 2               // more concurrent lock checks would time out waiting for connections from a small pool
	lockProbingTimeLimit    = 2 * time.Second // no more lock checks start after this long, because they use up the time of the leases that the claim already holds
	lockProbeAbortTimeout   = time.Minute     // the server's default transaction lifetime
)

var (
	errNotLocked              = errors.New("delivery is not locked")
	errLockProbeAbortTimedOut = errors.New("timed out aborting the transaction that checks for locked deliveries")
)

// lockProbeResult lists unlocked and locked deliveries. It omits those whose check failed or was not sent.
type lockProbeResult struct {
	unlockedIDs map[string]bool
	lockedIDs   []string
}

// findLockedDeliveries determines which deliveries are locked by an open transaction. It returns the error of
// the first check that failed, if any, but the result is valid either way.
func (s *Store) findLockedDeliveries(ctx context.Context, ids []string) (lockProbeResult, error) {
	if len(ids) > 1 { // check all deliveries at once first; if the server was merely slow, none is locked and one check is enough
		switch locked, err := s.isAnyDeliveryLocked(ctx, ids); {
		case err != nil:
			return lockProbeResult{}, err
		case !locked:
			return lockProbeResult{unlockedIDs: setOf(ids)}, nil
		}
	}
	return s.probeLocksIndividually(ctx, ids[:min(len(ids), maxIndividualLockProbes)])
}

// probeLocksIndividually checks deliveries for locks one by one, in order, for up to lockProbingTimeLimit.
func (s *Store) probeLocksIndividually(ctx context.Context, ids []string) (found lockProbeResult, err error) {
	found.unlockedIDs = make(map[string]bool, len(ids))
	began := s.wallClock()
	for chunk := range slices.Chunk(ids, maxConcurrentLockProbes) {
		locked, errs := make([]bool, len(chunk)), make([]error, len(chunk))
		runner.RunConcurrently(len(chunk), func(i int) { locked[i], errs[i] = s.isAnyDeliveryLocked(ctx, chunk[i:i+1]) })
		for i, id := range chunk {
			switch {
			case errs[i] != nil:
				err = cmp.Or(err, errs[i])
			case locked[i]:
				found.lockedIDs = append(found.lockedIDs, id)
			default:
				found.unlockedIDs[id] = true
			}
		}
		if ctx.Err() != nil || s.wallClock().Sub(began) >= lockProbingTimeLimit {
			break
		}
	}
	return found, err
}

// isAnyDeliveryLocked reports whether an open transaction has locked any of the deliveries. It writes to them
// in a transaction of its own, and then aborts. Until the abort, its own write locks the deliveries. A slow
// abort therefore continues in the background, for up to lockProbeAbortTimeout.
func (s *Store) isAnyDeliveryLocked(ctx context.Context, ids []string) (locked bool, err error) {
	var txn *txnAttempt
	err = s.transactWithoutRetry(ctx, func(ctx context.Context) error {
		txn = txnAttemptFromContext(ctx, s)
		txn.abortTimeout = lockProbeAbortTimeout
		return cmp.Or(s.writeLockProbe(ctx, ids), errNotLocked)
	})
	switch {
	case mongox.HasCode(err, codeWriteConflict):
		return true, nil
	case !errors.Is(err, errNotLocked) && !errors.Is(err, mongo.ErrNoDocuments):
		return false, err
	case txn.backgroundAbortDone != nil:
		return false, errLockProbeAbortTimedOut
	}
	return false, nil
}

func (s *Store) writeLockProbe(ctx context.Context, ids []string) error {
	change := kv("$set", kv("probe", true))
	if len(ids) == 1 {
		return s.deliveries.FindOneAndUpdate(ctx, kv("_id", ids[0]), change).Err()
	}
	_, err := s.deliveries.UpdateMany(ctx, kv("_id", inCondition(ids)), change)
	return err
}

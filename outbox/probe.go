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

// A timeout cannot distinguish a lock from a slow server, but a write in a transaction can: it
// fails at once with a write conflict. A probe is such a write, in a transaction that is aborted.

const (
	maxLockProbes        = 32              // deliveries that one takeover probes individually
	concurrentLockProbes = 2               // more would time out while they wait for a small pool's connections
	probeBudget          = 2 * time.Second // total time for starting probes; the claim's other leases are already running
	probeAbortTimeout    = time.Minute     // the server's default transaction lifetime
)

var (
	errNotLocked     = errors.New("delivery is not locked")
	errAbortInFlight = errors.New("timed out aborting the transaction that checks for locked deliveries")
)

// probeResult lists unlocked and locked deliveries. It omits those whose probe failed or was not sent.
type probeResult struct {
	unlocked map[string]bool
	locked   []string
}

// findLocked determines which deliveries are locked by an open transaction. It returns the first probe error,
// if any, but the result is valid either way.
func (s *Store) findLocked(ctx context.Context, ids []string) (probeResult, error) {
	if len(ids) > 1 { // if the server was merely slow, a single probe clears all deliveries
		switch locked, err := s.probeLocks(ctx, ids); {
		case err != nil:
			return probeResult{}, err
		case !locked:
			return probeResult{unlocked: setOf(ids)}, nil
		}
	}
	return s.probeEach(ctx, ids[:min(len(ids), maxLockProbes)])
}

// probeEach probes deliveries for locks individually, in order, until probeBudget is used up.
func (s *Store) probeEach(ctx context.Context, ids []string) (found probeResult, err error) {
	found.unlocked = make(map[string]bool, len(ids))
	began := s.wallClock()
	for chunk := range slices.Chunk(ids, concurrentLockProbes) {
		locked, errs := make([]bool, len(chunk)), make([]error, len(chunk))
		runner.RunConcurrently(len(chunk), func(i int) { locked[i], errs[i] = s.probeLocks(ctx, chunk[i:i+1]) })
		for i, id := range chunk {
			switch {
			case errs[i] != nil:
				err = cmp.Or(err, errs[i])
			case locked[i]:
				found.locked = append(found.locked, id)
			default:
				found.unlocked[id] = true
			}
		}
		if ctx.Err() != nil || s.wallClock().Sub(began) >= probeBudget {
			break
		}
	}
	return found, err
}

// probeLocks reports whether any of the deliveries is locked. The probe holds their locks until it is
// aborted, so a slow abort continues in the background for as long as the server would keep those locks.
func (s *Store) probeLocks(ctx context.Context, ids []string) (locked bool, err error) {
	var txn *txnAttempt
	err = s.transactOnce(ctx, func(ctx context.Context) error {
		txn = txnAttemptFrom(ctx, s)
		txn.abortTimeout = probeAbortTimeout
		return cmp.Or(s.writeLockProbe(ctx, ids), errNotLocked)
	})
	switch {
	case mongox.HasCode(err, codeWriteConflict):
		return true, nil
	case !errors.Is(err, errNotLocked) && !errors.Is(err, mongo.ErrNoDocuments):
		return false, err
	case txn.abortDone != nil:
		return false, errAbortInFlight
	}
	return false, nil
}

func (s *Store) writeLockProbe(ctx context.Context, ids []string) error {
	change := kv("$set", kv("probe", true))
	if len(ids) == 1 {
		return s.deliveries.FindOneAndUpdate(ctx, kv("_id", ids[0]), change).Err()
	}
	_, err := s.deliveries.UpdateMany(ctx, kv("_id", in(ids)), change)
	return err
}

package outbox

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/mongox"
	"github.com/execstore/mongostore/internal/runner"
)

// If a worker crashes inside a transaction, its delivery stays locked until the server aborts that
// transaction. The lease expires sooner, so a claim may try to take over a delivery that is still locked, and
// its write would block. The claim therefore writes with a short timeout. If the write times out, the claim
// checks which deliveries are locked.

const defaultLeaseTakeoverTimeout = 250 * time.Millisecond // how long a claim's write to expired leases may block before the claim checks for locks

var errExpiredLeasesSkipped = errors.New("some expired leases were skipped because their deliveries are or may be locked")

// takeOverExpiredLeases leases deliveries whose leases have expired. It returns errExpiredLeasesSkipped if it
// skipped some that a transaction may have locked. Even after an error, some deliveries may be leased.
func (c *claimCall) takeOverExpiredLeases(ctx context.Context, ids []string, now time.Time, token string) error {
	began := time.Now()
	short, cancel := context.WithTimeout(ctx, c.leaseTakeoverTimeout)
	defer cancel()
	err := c.leaseIfDue(short, ids, now, token, buildUpdatesToMarkStuck(ids, now)...)
	if ctx.Err() != nil || !isOutcomeUnknown(err) && !mongox.IsNotSent(err) {
		return err
	}
	// Also check the expired leases that this claim saw but had no room for. Otherwise small claims would
	// find only a few locked deliveries at a time.
	found, probeErr := c.findLockedDeliveries(ctx, slices.Concat(ids, c.unselectedExpiredLeaseIDs))
	unlocked := slices.DeleteFunc(slices.Clone(ids), func(id string) bool { return !found.unlockedIDs[id] })
	err = c.leaseIfDue(ctx, unlocked, now, token, buildUpdatesToMarkStuck(unlocked, now)...)
	c.lockedDeliveries.recordLocked(found.lockedIDs, max(lockedDeliveryRetryDelay, 2*time.Since(began))) // the slower the check was, the longer claims wait before repeating it
	if err == nil && len(unlocked) < len(ids) {
		return cmp.Or(probeErr, errExpiredLeasesSkipped)
	}
	return err
}

func expiredLeaseIDs(due []storedDelivery) (ids []string) {
	for _, d := range due {
		if d.status == statusProcessing {
			ids = append(ids, d.id)
		}
	}
	return ids
}

// When a plain write times out, the document may be locked or the server may just be slow. A write inside a
// transaction tells the two apart, because on a locked document it fails at once with a write conflict. A
// lock probe makes such a write and then aborts its transaction.

const (
	maxIndividualLockProbes = 32              // maximum number of deliveries that are checked for locks one by one
	maxConcurrentLockProbes = 2               // more concurrent lock checks would time out waiting for connections from a small pool
	lockProbingTimeLimit    = 2 * time.Second // no lock check starts after this long, so that the leases already claimed do not expire meanwhile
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

const (
	lockedDeliveryRetryDelay           = 2 * time.Second // minimum time before a claim retries a locked delivery
	maxLockDetectionsBeforeSkippingAll = 3               // after finding locked deliveries this many times, claims skip all expired leases for a while
)

// lockedDeliveryTracker remembers which deliveries with expired leases are locked by an open transaction, so
// that claims for one set of handlers can skip them for a while. It is safe for concurrent use.
type lockedDeliveryTracker struct {
	mu                 sync.Mutex
	lockedIDs          map[string]bool
	lockDetectionCount int       // how many times claims have found locked deliveries since skipUntil last passed
	skipUntil          time.Time // when claims may retry the locked deliveries
}

func (l *lockedDeliveryTracker) recordLocked(ids []string, pause time.Duration) {
	if len(ids) == 0 {
		return
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.lockedIDs == nil {
		l.lockedIDs = map[string]bool{}
	}
	maps.Copy(l.lockedIDs, setOf(ids))
	l.lockDetectionCount, l.skipUntil = l.lockDetectionCount+1, time.Now().Add(pause)
}

// resetIfSkipPeriodEnded runs before each claim and ends the skipping once skipUntil has passed. If all
// expired leases were being skipped, the deliveries known to be locked stay skipped a little longer, so that
// claims get a chance to take over the others.
func (l *lockedDeliveryTracker) resetIfSkipPeriodEnded() {
	l.mu.Lock()
	defer l.mu.Unlock()
	switch now := time.Now(); {
	case now.Before(l.skipUntil):
	case l.lockDetectionCount >= maxLockDetectionsBeforeSkippingAll:
		l.lockDetectionCount, l.skipUntil = 0, now.Add(lockedDeliveryRetryDelay)
	default:
		l.lockDetectionCount, l.lockedIDs = 0, nil
	}
}

// shouldSkip reports whether claims should skip a delivery with an expired lease for now. A delivery is
// skipped if it is known to be locked. If claims keep finding locks, all expired leases are skipped, because
// checking each one would delay the pending deliveries.
func (l *lockedDeliveryTracker) shouldSkip(id string) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.lockedIDs[id] || l.lockDetectionCount >= maxLockDetectionsBeforeSkippingAll
}

package outbox

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"github.com/execstore/mongostore/internal/mongox"
)

// A worker that crashes inside its transaction leaves its delivery locked until the server aborts the
// transaction, which happens after the lease expires. A plain write would wait for that lock, so a claim of
// expired leases uses a short timeout and then checks which deliveries are locked.

const defaultLeaseTakeoverTimeout = 250 * time.Millisecond // limits the first write to deliveries with expired leases; after it the claim checks for locks

var errExpiredLeasesSkipped = errors.New("some expired leases were skipped because their deliveries are or may be locked")

// takeOverExpiredLeases leases deliveries whose leases have expired. It returns errExpiredLeasesSkipped if it
// left some for a later page or claim. Even after an error it may have leased some.
func (c *claimCall) takeOverExpiredLeases(ctx context.Context, ids []string, now time.Time, token string) error {
	began := time.Now()
	short, cancel := context.WithTimeout(ctx, c.leaseTakeoverTimeout)
	defer cancel()
	err := c.leaseIfDue(short, ids, now, token, markStuckUpdates(ids, now)...)
	if ctx.Err() != nil || !isOutcomeUnknown(err) && !mongox.IsNotSent(err) {
		return err
	}
	// Also check expired leases beyond the claim's limit, so that a small claim can get past many locks.
	found, probeErr := c.findLockedDeliveries(ctx, slices.Concat(ids, c.expiredLeaseIDsOverLimit))
	unlocked := slices.DeleteFunc(slices.Clone(ids), func(id string) bool { return !found.unlockedIDs[id] })
	err = c.leaseIfDue(ctx, unlocked, now, token, markStuckUpdates(unlocked, now)...)
	c.lockedDeliveries.recordLocked(found.lockedIDs, max(lockedDeliveryRetryDelay, 2*time.Since(began))) // skip locked deliveries longer on a slow server, so that it is not checked constantly
	if err == nil && len(unlocked) < len(ids) {
		return cmp.Or(probeErr, errExpiredLeasesSkipped)
	}
	return err
}

// expiredLeaseIDs returns the IDs of the due deliveries that are still processing under an expired lease.
func expiredLeaseIDs(due []storedDelivery) (ids []string) {
	for _, d := range due {
		if d.status == statusProcessing {
			ids = append(ids, d.id)
		}
	}
	return ids
}

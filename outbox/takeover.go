package outbox

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"github.com/execstore/mongostore/internal/mongox"
)

// If a worker crashes inside a transaction, its delivery stays locked until the server aborts that
// transaction. The lease expires sooner, so a claim may try to take over a delivery that is still locked, and
// its write would block. The claim therefore writes with a short timeout. If the write times out, the claim
// checks which deliveries are locked.

const defaultLeaseTakeoverTimeout = 250 * time.Millisecond // how long a claim's write to expired leases may block before the claim checks for locks

var errExpiredLeasesSkipped = errors.New("some expired leases were skipped because their deliveries are or may be locked")

// takeOverExpiredLeases leases deliveries whose leases have expired. It returns errExpiredLeasesSkipped if it
// left some for a later page or claim. Even after an error it may have leased some.
func (c *claimCall) takeOverExpiredLeases(ctx context.Context, ids []string, now time.Time, token string) error {
	began := time.Now()
	short, cancel := context.WithTimeout(ctx, c.leaseTakeoverTimeout)
	defer cancel()
	err := c.leaseIfDue(short, ids, now, token, buildUpdatesToMarkStuck(ids, now)...)
	if ctx.Err() != nil || !isOutcomeUnknown(err) && !mongox.IsNotSent(err) {
		return err
	}
	// Also check the expired leases that did not fit in the claim's limit. Otherwise a claim with a small
	// limit would discover only a few locked deliveries at a time.
	found, probeErr := c.findLockedDeliveries(ctx, slices.Concat(ids, c.unselectedExpiredLeaseIDs))
	unlocked := slices.DeleteFunc(slices.Clone(ids), func(id string) bool { return !found.unlockedIDs[id] })
	err = c.leaseIfDue(ctx, unlocked, now, token, buildUpdatesToMarkStuck(unlocked, now)...)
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

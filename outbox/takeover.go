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
// transaction, which happens after the lease expires. A plain write would wait for that lock, so a takeover
// uses a short timeout and then probes for locks.

const takeoverTimeout = 250 * time.Millisecond // for the first write to expired leases, before probing for locks

var errPartialTakeover = errors.New("some expired leases were skipped because their deliveries are or may be locked")

// takeOverExpired leases deliveries whose leases have expired. It returns errPartialTakeover if it left some
// for a later page or claim. Even after an error it may have leased some.
func (c *claimCall) takeOverExpired(ctx context.Context, ids []string, now time.Time, token string) error {
	began := time.Now()
	short, cancel := context.WithTimeout(ctx, c.takeoverTimeout)
	defer cancel()
	err := c.leaseIfDue(short, ids, now, token, markStuckUpdates(ids, now)...)
	if ctx.Err() != nil || !isOutcomeUnknown(err) && !mongox.IsNotSent(err) {
		return err
	}
	// Also probe the expired leases beyond the limit, so that a small claim can get past many locks.
	found, probeErr := c.findLocked(ctx, slices.Concat(ids, c.surplusExpiredIDs))
	unlocked := slices.DeleteFunc(slices.Clone(ids), func(id string) bool { return !found.unlocked[id] })
	err = c.leaseIfDue(ctx, unlocked, now, token, markStuckUpdates(unlocked, now)...)
	c.locks.add(found.locked, max(lockRetryDelay, 2*time.Since(began))) // scale the pause so that a slow server is not probed constantly
	if err == nil && len(unlocked) < len(ids) {
		return cmp.Or(probeErr, errPartialTakeover)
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

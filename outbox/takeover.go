package outbox

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"github.com/execstore/mongostore/internal/mongox"
)

// A worker that dies inside its transaction leaves its delivery locked until the server ends
// that transaction, which is later than the lease ends. A plain write waits for such a lock, and
// no claim may wait so long.

const takeoverTimeout = 250 * time.Millisecond // for the first attempt, before the locks are probed

var errPartialTakeover = errors.New("some expired leases are locked or were not probed")

// takeOver leases deliveries whose leases have expired. It returns errPartialTakeover if it has
// left some to a later page or claim. After any error it may have leased some.
func (c *claim) takeOver(ctx context.Context, ids []string, now time.Time, token string) error {
	began := time.Now()
	short, cancel := context.WithTimeout(ctx, c.takeoverTimeout)
	defer cancel()
	err := c.take(short, ids, now, token, markStuck(ids, now)...)
	if ctx.Err() != nil || !isOpen(err) && !mongox.NeverSent(err) {
		return err
	}
	// Probing the surplus too lets a claim with a small limit get past many locks.
	found, probeErr := c.findLocked(ctx, slices.Concat(ids, c.surplus))
	unlocked := slices.DeleteFunc(slices.Clone(ids), func(id string) bool { return !found.free[id] })
	err = c.take(ctx, unlocked, now, token, markStuck(unlocked, now)...)
	c.locks.add(found.locked, max(lockPause, 2*time.Since(began))) // a slow server must not spend all its time on probes
	if err == nil && len(unlocked) < len(ids) {
		return cmp.Or(probeErr, errPartialTakeover)
	}
	return err
}

// expiredOf returns the ids of the due deliveries that still have a lease.
func expiredOf(due []stored) (ids []string) {
	for _, d := range due {
		if d.status == processing {
			ids = append(ids, d.id)
		}
	}
	return ids
}

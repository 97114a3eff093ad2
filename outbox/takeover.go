package outbox

import (
	"cmp"
	"context"
	"errors"
	"sync"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/mongoerr"
	"github.com/execstore/mongostore/internal/runner"
)

// A worker that dies inside its transaction leaves its delivery locked until the server ends
// that transaction, which is later than the lease ends. A plain write waits for such a lock, and
// no claim may wait so long. A timeout cannot distinguish the lock from a slow server, but a write
// in a transaction can: it fails at once with a write conflict.

const (
	takeoverTimeout = 250 * time.Millisecond // for the first attempt, before the locks are probed
	maxProbes       = 32                     // deliveries that one takeover probes, concurrently
	lockPause       = 2 * time.Second        // the minimum until locked deliveries are tried again
	maxLockRounds   = 3                      // takeovers that find locks, until all expired leases are skipped
)

var (
	errPartialTakeover = errors.New("some expired leases are locked or were not probed")
	errNotLocked       = errors.New("the delivery is not locked")
)

// takeOver leases deliveries whose leases have expired. It returns errPartialTakeover if it has
// left some to a later page or claim.
func (c *claim) takeOver(ctx context.Context, ids []string, now time.Time, token string) error {
	began := time.Now()
	short, cancel := context.WithTimeout(ctx, c.takeoverTimeout)
	defer cancel()
	err := c.take(short, ids, now, token, markStuck(ids, now)...)
	if ctx.Err() != nil || !isOpen(err) && !mongoerr.NeverSent(err) {
		return err
	}
	probed := ids[:min(len(ids), maxProbes)]
	locked, err := c.findLocked(ctx, probed)
	if err != nil {
		return err
	}
	unlocked := without(probed, locked)
	err = c.take(ctx, unlocked, now, token, markStuck(unlocked, now)...)
	c.locks.add(keysOf(locked), max(lockPause, 2*time.Since(began))) // a slow server must not spend all its time on probes
	if err == nil && len(unlocked) < len(ids) {
		return errPartialTakeover
	}
	return err
}

// findLocked returns those of ids that an open transaction has written. It writes each in a
// transaction of its own, which it aborts.
func (s *Store) findLocked(ctx context.Context, ids []string) (map[string]bool, error) {
	errs := make([]error, len(ids))
	runner.SideBySide(len(ids), func(i int) {
		errs[i] = s.once(ctx, func(ctx context.Context) error {
			return cmp.Or(s.deliveries.FindOneAndUpdate(ctx, kv("_id", ids[i]), kv("$set", kv("probe", true))).Err(), errNotLocked)
		})
	})
	locked := make(map[string]bool)
	for i, err := range errs {
		switch {
		case mongoerr.HasCode(err, codeWriteConflict):
			locked[ids[i]] = true
		case !errors.Is(err, errNotLocked) && !errors.Is(err, mongo.ErrNoDocuments):
			return nil, err
		}
	}
	return locked, nil
}

// locks are the deliveries that takeovers have recently found locked. It is safe for concurrent use.
type locks struct {
	mu     sync.Mutex
	ids    map[string]bool
	rounds int       // takeovers that have added to ids
	until  time.Time // when all of it is forgotten
}

func (l *locks) add(ids []string, pause time.Duration) {
	if len(ids) == 0 {
		return
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if time.Now().After(l.until) {
		l.ids, l.rounds = map[string]bool{}, 0
	}
	for _, id := range ids {
		l.ids[id] = true
	}
	l.rounds, l.until = l.rounds+1, time.Now().Add(pause)
}

// skips reports whether claims leave an expired lease alone for now. Where many are locked they
// leave all alone, or the probes would hold up the pending deliveries.
func (l *locks) skips(id string) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return time.Now().Before(l.until) && (l.ids[id] || l.rounds >= maxLockRounds)
}

package outbox

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"time"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/storage/hook"
	"github.com/execstore/mongostore/internal/storage/runner"
)

const (
	// lastingConflictThreshold is how long a transaction conflicts before it logs a warning, and frees its worker if it has one.
	lastingConflictThreshold = 2 * time.Second
	// lastingConflictRetryDelay leaves a freed worker time for other work. The limit of runner.LimitPostponements depends on it.
	lastingConflictRetryDelay = 5 * time.Second

	maxContendedDelay = 5 * time.Second
	maxContendedTry   = 250 * time.Millisecond // a longer try has probably spent its time in the callback, without a lock
)

func init() {
	hook.Register(hook.Provider[Store, Bus, hook.WorkerTransaction]{OfStore: func(s *Store) hook.WorkerTransaction {
		return func(ctx context.Context, fn func(context.Context) error) error {
			return s.joinOrTransact(ctx, txnRetries{store: s, holdsWorker: true}, fn)
		}
	}})
}

func isWriteConflict(err error) bool { return mongox.HasCode(err, mongox.CodeWriteConflict) }

// conflictBackoff returns a random delay whose upper bound doubles with each try, from 5 ms to 250 ms.
func conflictBackoff(try int) time.Duration {
	const initial, limit = 5 * time.Millisecond, 250 * time.Millisecond
	return rand.N(min(initial<<min(try, 10), limit)) + 1
}

// txnRetries decides when to retry one transaction.
type txnRetries struct {
	store       *Store
	holdsWorker bool // the transaction occupies a worker of a relay, a bus or an engine

	tries         int
	overload      mongox.Backoff
	firstFailedAt time.Time // by Config.Clock
	hasWarned     bool
}

// awaitNextTry waits after a try that took the given time and failed with cause. It returns an error if no try must follow.
func (r *txnRetries) awaitNextTry(ctx context.Context, cause error, took time.Duration) error {
	delay, now := conflictBackoff(r.tries), r.store.now()
	r.tries, r.firstFailedAt = r.tries+1, cmp.Or(r.firstFailedAt, now)
	isLasting := now.Sub(r.firstFailedAt) >= lastingConflictThreshold
	if isWriteConflict(cause) && isLasting && !r.hasWarned {
		r.hasWarned = true
		r.store.rateLimitedLog.Warn("outbox: a transaction keeps conflicting; many others write the same key or document, "+
			"or an abandoned transaction locks it for up to 90 s", "tries", r.tries, "error", cause)
	}
	// Only one transaction at a time succeeds on a key, so the delay must grow with their number and their duration. The first tries
	// are exempt, because the others may wait for another key.
	if isWriteConflict(cause) && r.tries > 2 {
		others := r.store.txnsAwaitingRetry.Add(1) - 1
		defer r.store.txnsAwaitingRetry.Add(-1)
		delay = max(delay, rand.N(min(time.Duration(others)*min(took, maxContendedTry)/3, maxContendedDelay)+1))
	}
	if r.holdsWorker && (isWriteConflict(cause) || mongox.IsOverloaded(cause)) {
		delay = min(delay, lastingConflictThreshold)
		// A try that the handler's timeout cut short would count as an attempt.
		if deadline, ok := ctx.Deadline(); isLasting || ok && time.Until(deadline) < 2*(delay+took) {
			return runner.Postpone(lastingConflictRetryDelay, cause)
		}
	}
	if !r.overload.Wait(ctx, cause, delay) {
		return errors.Join(ctx.Err(), cause)
	}
	return nil
}

// withConflictingKeys adds the first keys of entries to a write conflict, because the server does not name the document.
func withConflictingKeys(err error, entries []encodedMessage) error {
	const maxKeys = 5
	var keys []string
	for _, e := range entries {
		if key := fmt.Sprintf("key %q", e.orderingKey); e.orderingKey != "" && len(keys) < maxKeys && !slices.Contains(keys, key) {
			keys = append(keys, key)
		}
	}
	if len(keys) == 0 || !isWriteConflict(err) {
		return err
	}
	return fmt.Errorf("%s: %w", strings.Join(keys, ", "), err)
}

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
	// lastingConflictThreshold is how long a transaction may keep conflicting before a warning is logged. If the
	// transaction occupies a worker, its work is then postponed, to free that worker.
	lastingConflictThreshold = 2 * time.Second
	// lastingConflictRetryDelay is how long work is postponed after a lasting conflict, so that its worker can do other work.
	// With a shorter delay, the postponements that runner.LimitPostponements allows might not outlast the locks of an
	// abandoned transaction.
	lastingConflictRetryDelay = 5 * time.Second

	maxContendedDelay = 5 * time.Second
	maxContendedTry   = 250 * time.Millisecond // caps the estimate of how long a try holds its locks; a longer try was probably just slow
)

func init() {
	hook.WorkerTransaction = func(ctx context.Context, store any, fn func(context.Context) error) error {
		s := store.(*Store)
		return s.joinOrTransact(ctx, txnRetries{store: s, holdsWorker: true}, fn)
	}
}

func isWriteConflict(err error) bool { return mongox.HasCode(err, mongox.CodeWriteConflict) }

// conflictBackoff returns a random delay whose upper bound doubles with each try, from 5 ms to 250 ms.
func conflictBackoff(try int) time.Duration {
	const (
		initial = 5 * time.Millisecond
		limit   = 250 * time.Millisecond
	)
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
	turns         txnTurns
}

// awaitNextTry waits before the next try. The last try ran for the duration took, and failed with the error cause.
// awaitNextTry returns an error if the transaction must not be retried.
func (r *txnRetries) awaitNextTry(ctx context.Context, cause error, took time.Duration) error {
	delay := conflictBackoff(r.tries)
	now := r.store.now()
	r.tries++
	r.firstFailedAt = cmp.Or(r.firstFailedAt, now.Add(-r.turns.waited)) // a wait for a turn has replaced conflicts
	isLasting := now.Sub(r.firstFailedAt) >= lastingConflictThreshold
	if isWriteConflict(cause) && isLasting && !r.hasWarned {
		r.hasWarned = true
		r.store.rateLimitedLog.Warn("outbox: a transaction keeps conflicting; many others write the same key or document, "+
			"or an abandoned transaction locks it for up to 90 s", "tries", r.tries, "error", cause)
	}
	// Transactions on one key commit one at a time. If many of them retried after a short delay, most tries would conflict
	// again. The delay therefore grows with the number of retrying transactions and the duration of a try. The first two
	// retries are exempt, because the other transactions may be waiting for a different key.
	if isWriteConflict(cause) && r.tries > 2 {
		others := r.store.txnsAwaitingRetry.Add(1) - 1
		defer r.store.txnsAwaitingRetry.Add(-1)
		delay = max(delay, rand.N(min(time.Duration(others)*min(took, maxContendedTry)/3, maxContendedDelay)+1))
	}
	if r.holdsWorker && (isWriteConflict(cause) || mongox.IsOverloaded(cause)) {
		delay = min(delay, lastingConflictThreshold)
		// Also postpone the work if the handler's timeout might end the next try, because a timeout would count as a failed
		// attempt.
		if deadline, ok := ctx.Deadline(); isLasting || ok && time.Until(deadline) < 2*(delay+took) {
			return runner.Postpone(lastingConflictRetryDelay, cause)
		}
	}
	if !r.overload.Wait(ctx, cause, delay) {
		return errors.Join(ctx.Err(), cause)
	}
	r.awaitTurnForNextTry(ctx)
	if ctx.Err() != nil {
		return errors.Join(ctx.Err(), cause)
	}
	return nil
}

// withConflictingKeys adds up to five ordering keys of entries to the text of a write conflict, because the server's error
// does not say which document conflicted. It returns other errors unchanged.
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

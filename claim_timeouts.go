package mongostore

import (
	"context"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/storage/document"
)

// This file handles a claim whose write times out. It limits the wait, and continues the claim.

// claimState is what a Store remembers from one claim or completion to the next.
type claimState struct {
	opTimeout              time.Duration             // Config.OpTimeout
	lockWait               time.Duration             // maxTransactionLockWait, unless a test has extended it
	minPollTimeout         time.Duration             // lower bound on a poll's timeout; only tests set it
	position               claimQueuePosition        // where Store.Claim resumes, unless it filters by definition
	writeLatencyNanos      atomic.Int64              // duration of the latest write by a claim
	lastSlowClaimRetriedAt atomic.Pointer[time.Time] // when a timed-out claim was last retried with a longer timeout
	timedOutClaims         timedOutClaims
	lockedExecutions       lockedExecutions

	claimsMatchByCommit, completionsMatchByCommit matchByCommitPolicy
}

const (
	lockedExecutionSkipDuration = 30 * time.Second
	maxTrackedLockedExecutions  = 1000
)

// lockedExecutions tracks executions whose claim recently timed out, probably because a user's transaction
// has locked the document. Waiting for such a lock delays the rest of the claim. These executions are
// therefore claimed only when nothing else is due.
//
// A locked execution thus delays the others once, by about 6 s, or by about 19 s if the claim also loses its connection.
type lockedExecutions struct {
	mu        sync.Mutex
	skipUntil map[string]time.Time
}

// recentlyLockedIDs returns the IDs of recently locked executions, as many as fit in one command.
func (l *lockedExecutions) recentlyLockedIDs() []string {
	l.mu.Lock()
	defer l.mu.Unlock()
	maps.DeleteFunc(l.skipUntil, func(_ string, at time.Time) bool { return time.Now().After(at) })
	if len(l.skipUntil) == 0 {
		return nil
	}
	return mongox.SplitBatches(slices.Collect(maps.Keys(l.skipUntil)), estimateIDBytes)[0]
}

func (l *lockedExecutions) recordClaimResult(locked []string, claimed []*Lease) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.skipUntil == nil {
		l.skipUntil = map[string]time.Time{}
	}
	for _, lease := range claimed {
		delete(l.skipUntil, lease.ExecutionID)
	}
	for _, id := range locked[:min(len(locked), maxTrackedLockedExecutions-len(l.skipUntil))] {
		l.skipUntil[id] = time.Now().Add(lockedExecutionSkipDuration)
	}
}

// A user's open transaction locks the execution's document. A write to that document waits, and so do all
// other updates in the same command. A relay's batched writes therefore have a short timeout, which grows
// with the server's write latency. After a timeout, claimIfOneIsLocked decides whether to write the executions one by one.

// maxTransactionLockWait is how long a claim's write waits for a transaction's lock, on top of the server's
// write latency.
const maxTransactionLockWait = time.Second

func (c *claimState) timeoutForLockWaitAndWrite() time.Duration {
	return min(c.opTimeout, c.lockWait+2*time.Duration(c.writeLatencyNanos.Load()))
}

// extendTimeoutForClaimRetry gives the retry of a timed-out claim more time than the usual second or so. The retry
// gets Config.OpTimeout if the server is known to be slow, and about half of OpTimeout otherwise.
func (c *claimState) extendTimeoutForClaimRetry(knownSlow bool) {
	latency := c.opTimeout / 5
	if knownSlow {
		latency = c.opTimeout
	}
	c.writeLatencyNanos.Store(int64(latency))
}

// mayRetryWithLongerTimeout allows one timed-out claim per minute to be retried with a longer timeout. Such
// retries are rationed because they help only on a slow server. On a locked document they just delay claims.
func (c *claimState) mayRetryWithLongerTimeout() bool {
	last := c.lastSlowClaimRetriedAt.Load()
	now := time.Now()
	return (last == nil || now.Sub(*last) > time.Minute) && c.lastSlowClaimRetriedAt.CompareAndSwap(last, &now)
}

// runWriteWithLockTimeout calls write with a short timeout, so that a locked document cannot block it for long.
//
// A write that times out before it is sent has waited for a server or a connection, and not for a lock. Such a write is
// repeated with twice the timeout, for up to Config.OpTimeout in total. It is not repeated if its lease, which ends at
// leaseEnd, could be nearly over when the write returns.
func (s *Store) runWriteWithLockTimeout(ctx context.Context, leaseEnd float64, write func(context.Context) error) error {
	timeout := s.claims.timeoutForLockWaitAndWrite()
	left := s.cfg.OpTimeout
	for {
		writeCtx, cancel := context.WithTimeout(ctx, timeout)
		err := s.claims.runWriteAndRecordLatency(writeCtx, write)
		cancel()
		if err == nil || ctx.Err() != nil || !mongox.IsNotSent(err) || !mongo.IsTimeout(err) {
			return err
		}
		left -= timeout
		timeout = min(2*timeout, left)
		if timeout <= 0 || s.now()+2*timeout.Seconds() > leaseEnd {
			return err
		}
	}
}

// maxClaimProbes is how many executions of a timed-out claim are claimed individually to test for a locked document.
const maxClaimProbes = 8

// claimIfOneIsLocked handles a batched claim that timed out. It claims a few candidates individually. If some of those
// claims succeed and others are interrupted, a document is probably locked, so it claims the rest individually too.
// Otherwise it leaves the rest to the next batch.
func (s *Store) claimIfOneIsLocked(ctx context.Context, candidates []*Lease, params document.ClaimParams) ([]*Lease, error) {
	if len(candidates) <= maxClaimProbes {
		return s.claimIndividually(ctx, candidates, params)
	}
	// The server updates in ID order, so the batch has stopped at the lowest remaining ID. Try that one and a random
	// sample of the others, which may be locked too.
	candidates = slices.SortedFunc(slices.Values(candidates), func(a, b *Lease) int { return strings.Compare(a.ExecutionID, b.ExecutionID) })
	others := candidates[1:]
	rand.Shuffle(len(others), func(i, j int) { others[i], others[j] = others[j], others[i] })
	timeout := s.claims.timeoutForLockWaitAndWrite()
	leases, err := s.claimIndividually(ctx, candidates[:maxClaimProbes], params)
	switch {
	case err == nil: // the batch was too large for its timeout
		s.claims.writeLatencyNanos.Store(int64(timeout))
		return leases, nil
	case len(leases) == 0 || !isClaimInterrupted(err):
		return leases, err
	}
	more, moreErr := s.claimIndividually(ctx, candidates[maxClaimProbes:], params)
	return append(leases, more...), firstFatalError(err, moreErr)
}

// awaitClaimDurable waits until a read can see every lease that a failed claim has taken. On a sharded cluster it uses
// at most half of ctx's remaining time, to leave time for salvageLeases.
func (s *Store) awaitClaimDurable(ctx context.Context, ids ...string) error {
	if deadline, ok := ctx.Deadline(); ok && s.isSharded() {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, min(s.cfg.OpTimeout, time.Until(deadline)/2))
		defer cancel()
	}
	return s.awaitWritesDurable(ctx, ids...)
}

// awaitWritesDurable waits until earlier writes to the executions are as durable as Config.WriteConcern requires.
// It sends a no-op write that no transaction can block, and records that write's latency. Only a sharded cluster
// needs the IDs.
func (s *Store) awaitWritesDurable(ctx context.Context, ids ...string) error {
	filters := make([]bson.D, len(ids))
	for i, id := range ids {
		filters[i] = document.ByID(id)
	}
	ctx, cancel := s.withOpTimeout(ctx)
	defer cancel()
	routing, err := s.executions.Routing(ctx)
	if err != nil {
		return err
	}
	return s.claims.runWriteAndRecordLatency(ctx, func(ctx context.Context) error {
		_, err := s.executions.UpdateUnordered(ctx, routing.Barrier(filters))
		return err
	})
}

// probeServer sends a write that no locked document can block, to find out whether the server itself is slow. Behind a
// router it does nothing. It implements ProbeServer of runner.Source and batch.Watch.
func (s *Store) probeServer(ctx context.Context) error {
	if s.isSharded() {
		return nil
	}
	return s.awaitWritesDurable(ctx)
}

func (c *claimState) runWriteAndRecordLatency(ctx context.Context, write func(context.Context) error) error {
	start := time.Now()
	err := write(ctx)
	if err == nil {
		c.writeLatencyNanos.Store(int64(time.Since(start)))
	}
	return err
}

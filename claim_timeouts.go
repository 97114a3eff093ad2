package mongostore

import (
	"context"
	"maps"
	"math"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/document"
	"github.com/execstore/mongostore/internal/mongox"
	"github.com/execstore/mongostore/internal/rawbson"
)

// This file limits how long a claim's write waits, and cleans up after one that timed out.

// claimState is what a Store remembers from one claim or completion to the next.
type claimState struct {
	opTimeout              time.Duration             // Config.OpTimeout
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
	return min(c.opTimeout, maxTransactionLockWait+2*time.Duration(c.writeLatencyNanos.Load()))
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
	last, now := c.lastSlowClaimRetriedAt.Load(), time.Now()
	return (last == nil || now.Sub(*last) > time.Minute) && c.lastSlowClaimRetriedAt.CompareAndSwap(last, &now)
}

// runWriteWithLockTimeout calls write with a short timeout. If the write times out before it is sent, it has waited for
// a server or a connection and not for a lock, so it is repeated, for up to Config.OpTimeout in total. It is not
// repeated if that would leave too little time to use a lease that ends at leaseEnd.
func (s *Store) runWriteWithLockTimeout(ctx context.Context, leaseEnd float64, write func(context.Context) error) error {
	for timeout, left := s.claims.timeoutForLockWaitAndWrite(), s.cfg.OpTimeout; ; {
		writeCtx, cancel := context.WithTimeout(ctx, timeout)
		err := s.claims.runWriteAndRecordLatency(writeCtx, write)
		cancel()
		if err == nil || ctx.Err() != nil || !mongox.IsNotSent(err) || !mongo.IsTimeout(err) {
			return err
		}
		left -= timeout
		if timeout = min(2*timeout, left); timeout <= 0 || s.now()+2*timeout.Seconds() > leaseEnd {
			return err
		}
	}
}

// maxClaimProbes is how many executions of a timed-out claim are claimed individually to test for a locked document.
const maxClaimProbes = 8

// claimIfOneIsLocked handles a batched claim that timed out. It claims a few candidates individually. If those show
// that a document is locked, it claims the rest individually too. Otherwise the server is slow, and the rest are left
// to the next batch.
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

// probeServer implements ProbeServer of runner.Source and batch.Watch.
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

// timedOutClaims remembers claims, and commits with a lease, that timed out but that the server may still apply, so that
// the store can release their leases. No worker would use such a stray lease. It would block the execution until it expired,
// and the expiry would be mistaken for a worker's crash.
type timedOutClaims struct {
	mu           sync.Mutex
	trackedUntil map[timedOutClaim]time.Time // a claim is overdue after this time, and can no longer arrive
	checkedAt    float64                     // Unix seconds by Config.Clock
}

type timedOutClaim struct{ executionID, leaseToken string }

// maxTimedOutClaims bounds the memory of claims that an outage keeps from being checked. The leases of the excess expire.
const maxTimedOutClaims = 10_000

func (c *claimState) trackTimedOutClaim(token string, ids ...string) {
	l, now := &c.timedOutClaims, time.Now()
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.trackedUntil == nil {
		l.trackedUntil = map[timedOutClaim]time.Time{}
	}
	for _, id := range ids {
		l.trackedUntil[timedOutClaim{id, token}] = now.Add(2 * c.opTimeout)
	}
	if len(l.trackedUntil) > maxTimedOutClaims {
		maps.DeleteFunc(l.trackedUntil, func(_ timedOutClaim, until time.Time) bool {
			return len(l.trackedUntil) > maxTimedOutClaims && now.After(until)
		})
	}
}

// toCheck returns the tracked claims. While a shard is unavailable it omits the overdue ones, because checking them would
// delay every claim for the whole outage.
func (l *timedOutClaims) toCheck(isShardUnavailable bool) map[timedOutClaim]time.Time {
	l.mu.Lock()
	defer l.mu.Unlock()
	claims := maps.Clone(l.trackedUntil)
	maps.DeleteFunc(claims, func(_ timedOutClaim, until time.Time) bool { return isShardUnavailable && time.Now().After(until) })
	return claims
}

// lacksRecentCheck reports whether a stray lease may have been waiting for over a second.
func (l *timedOutClaims) lacksRecentCheck(now float64) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return len(l.trackedUntil) > 0 && math.Abs(now-l.checkedAt) > 1
}

// recordCheck forgets the claims that were overdue when a check began. Time alone must not drop a claim, because an outage
// may have prevented every check.
func (l *timedOutClaims) recordCheck(checked map[timedOutClaim]time.Time, beganAt time.Time, now float64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.checkedAt = now
	for claim, until := range checked {
		if beganAt.After(until) {
			delete(l.trackedUntil, claim)
		}
	}
}

// releaseStrayLeasesBeforeClaim keeps the first claim after an outage from taking over a stray lease that has expired
// meanwhile, which would count as a crash.
func (s *Store) releaseStrayLeasesBeforeClaim(ctx context.Context) error {
	if !s.claims.timedOutClaims.lacksRecentCheck(s.now()) {
		return nil
	}
	if found, err := s.releaseStrayLeases(ctx); !found {
		return err
	}
	return nil // a release that failed must not keep other executions from being claimed
}

// releaseStrayLeases releases the leases of timedOutClaims. It does not wait long for a locked document.
func (s *Store) releaseStrayLeases(ctx context.Context) (found bool, err error) {
	began, expected := time.Now(), s.claims.timedOutClaims.toCheck(s.executions.KnownRouting().IsDegraded())
	if len(expected) == 0 {
		return false, nil
	}
	leases, isPartial, err := s.findStrayLeases(ctx, expected)
	if err != nil {
		return false, err
	}
	if len(leases) > 0 {
		writeCtx, cancel := context.WithTimeout(ctx, s.claims.timeoutForLockWaitAndWrite())
		defer cancel()
		// Releasing a lease must keep the retry times stored in it. A lease has either one retry time, or
		// separate ones for events and timers. WithSplitLeases makes the update handle both layouts.
		now := s.now()
		release := newReleaseUpdate(s.documentRules.WithSplitLeases(), now, nil)
		_, err = s.finishLeases(writeCtx, leases, slices.Repeat([]leaseFinishUpdate{release}, len(leases)), now)
	}
	mayBeLocked := mongo.IsTimeout(err) && ctx.Err() == nil // repeating that release forever would delay every claim
	if !isPartial && (err == nil || mayBeLocked) {
		s.claims.timedOutClaims.recordCheck(expected, began, s.now())
	}
	return len(leases) > 0, err
}

func (s *Store) findStrayLeases(ctx context.Context, expected map[timedOutClaim]time.Time) (leases []*Lease, isPartial bool, err error) {
	var ids []string
	for l := range expected {
		ids = append(ids, l.executionID)
	}
	slices.Sort(ids)
	for _, batch := range mongox.SplitBatches(slices.Compact(ids), estimateIDBytes) {
		docs, partial, err := s.pollExecutionDocs(ctx, document.Query{Filter: document.AnyID(batch), Fields: document.TokenOnly})
		if err != nil {
			return nil, false, err
		}
		isPartial = isPartial || partial
		for _, doc := range docs {
			id, token := rawbson.String(doc.Lookup("_id")), document.LeaseOf(doc).Token
			if _, late := expected[timedOutClaim{id, token}]; late {
				leases = append(leases, &Lease{ExecutionID: id, Token: token})
			}
		}
	}
	return leases, isPartial, nil
}

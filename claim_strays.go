package mongostore

import (
	"context"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/runner"
)

// This file releases stray leases: those that a write of this store has taken, but that no worker has received.

// guardLeaseWrite must precede each write that leases the executions with the token. Call end once the write is confirmed, or has been
// passed to trackTimedOutClaim. If end returns false, no worker may get the leases.
//
// After runner.ConfirmWithin, the guard releases each lease that has not been confirmed. A release only has to reach the primary, so it
// works while the majority lags. The next claim could come too late for that, because every write then takes its whole timeout.
func (s *Store) guardLeaseWrite(token string, leaseFor time.Duration, ids ...string) (end func() (isInTime bool)) {
	var isDecided atomic.Bool
	timer := time.AfterFunc(max(runner.ConfirmWithin(leaseFor), s.claims.lockWait), func() {
		strayIDs := ids
		if isDecided.Swap(true) {
			strayIDs = s.claims.timedOutClaims.trackedIDs(token, ids)
		}
		s.sendRelease(token, strayIDs)
	})
	return func() bool {
		if isDecided.Swap(true) {
			s.claims.trackTimedOutClaim(token, ids...) // the release may have failed, or overtaken the write
			return false
		}
		if len(s.claims.timedOutClaims.trackedIDs(token, ids)) == 0 {
			timer.Stop()
		}
		return true
	}
}

// sendRelease releases the leases that have the token. It ignores the outcome, which a later claim finds out.
func (s *Store) sendRelease(token string, ids []string) {
	if len(ids) == 0 {
		return
	}
	strays := make([]timedOutClaim, len(ids))
	for i, id := range ids {
		strays[i] = timedOutClaim{id, token}
	}
	now := s.now()
	leases, updates := s.newStrayReleases(strays, now)
	_, _ = s.sendFinishUpdates(mongox.WithPriority(context.Background()), leases, updates, now)
}

// timedOutClaims remembers the writes that tried to take a lease and timed out: claims, and commits that take the lease
// for a local relay (see lease_handover.go). The server may still apply such a write, which leaves a stray lease that
// no worker uses. The store looks for these leases and releases them. Otherwise a stray lease would block its execution
// until it expired, and the expiry would be mistaken for a worker's crash.
type timedOutClaims struct {
	mu      sync.Mutex
	tracked map[timedOutClaim]claimTracking
}

type timedOutClaim struct{ executionID, leaseToken string }

type claimTracking struct {
	overdueAt time.Time // the claim can no longer arrive after this time
	retryAt   time.Time // zero unless a release has timed out, perhaps on a locked document
}

// strayReleaseBackoff is the delay before a timed-out release of a stray lease is tried again. Without it, every claim
// would wait for the same locked document.
const strayReleaseBackoff = 5 * time.Second

// maxTimedOutClaims limits the size of timedOutClaims, which would grow throughout an outage. If a dropped claim has
// left a stray lease, that lease is left to expire.
const maxTimedOutClaims = 10_000

func (c *claimState) trackTimedOutClaim(token string, ids ...string) {
	l := &c.timedOutClaims
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.tracked == nil {
		l.tracked = map[timedOutClaim]claimTracking{}
	}
	for old := range l.tracked {
		if len(l.tracked)+len(ids) <= maxTimedOutClaims {
			break
		}
		delete(l.tracked, old)
	}
	for _, id := range ids {
		l.tracked[timedOutClaim{id, token}] = claimTracking{overdueAt: time.Now().Add(2 * c.opTimeout)}
	}
}

// matching returns the tracked claims for which keep returns true.
func (l *timedOutClaims) matching(keep func(claimTracking) bool) (claims map[timedOutClaim]claimTracking) {
	l.mu.Lock()
	defer l.mu.Unlock()
	claims = maps.Clone(l.tracked)
	maps.DeleteFunc(claims, func(_ timedOutClaim, t claimTracking) bool { return !keep(t) })
	return claims
}

func (l *timedOutClaims) contains(claim timedOutClaim) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	_, ok := l.tracked[claim]
	return ok
}

// trackedIDs returns those of ids whose claim with the token is tracked.
func (l *timedOutClaims) trackedIDs(token string, ids []string) (tracked []string) {
	for _, id := range ids {
		if l.contains(timedOutClaim{id, token}) {
			tracked = append(tracked, id)
		}
	}
	return tracked
}

func (l *timedOutClaims) containsExecution(id string) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	for claim := range l.tracked {
		if claim.executionID == id {
			return true
		}
	}
	return false
}

func (l *timedOutClaims) forget(claims ...timedOutClaim) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, claim := range claims {
		delete(l.tracked, claim)
	}
}

func (l *timedOutClaims) postpone(claims []timedOutClaim) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, claim := range claims {
		if _, ok := l.tracked[claim]; ok {
			l.tracked[claim] = claimTracking{retryAt: time.Now().Add(strayReleaseBackoff)} // overdueAt stays zero, because the claim has arrived
		}
	}
}

func (l *timedOutClaims) endPostponements() {
	l.mu.Lock()
	defer l.mu.Unlock()
	for claim, t := range l.tracked {
		if !t.retryAt.IsZero() {
			l.tracked[claim] = claimTracking{retryAt: time.Now()}
		}
	}
}

// releaseStrayLeases looks for the leases of timedOutClaims, and releases them. It stops looking for a claim's lease
// only if a read that starts after the claim's overdueAt, and that every shard answers, does not find the lease.
// Forgetting by time alone would miss the lease if an outage had prevented every read until then. If isInAHurry is
// true, releaseStrayLeases does not wait long for a locked document.
func (s *Store) releaseStrayLeases(ctx context.Context, isInAHurry bool) (found bool, err error) {
	began := time.Now()
	isShardUnavailable := s.executions.KnownRouting().IsDegraded()
	expected := s.claims.timedOutClaims.matching(func(t claimTracking) bool {
		// While a shard is unavailable, skip overdue claims. They cannot be forgotten until every shard answers, so each new
		// claim would wait for that shard again.
		return !began.Before(t.retryAt) && (!isShardUnavailable || began.Before(t.overdueAt))
	})
	strays, isPartial, err := s.findStrayLeases(ctx, expected)
	if err != nil {
		return false, err
	}
	var isRepeat bool
	for _, claim := range strays {
		isRepeat = isRepeat || !expected[claim].retryAt.IsZero()
		delete(expected, claim)
	}
	for claim, t := range expected {
		if !isPartial && began.After(t.overdueAt) {
			s.claims.timedOutClaims.forget(claim)
		}
	}
	if err = s.releaseByToken(ctx, strays, isInAHurry || isRepeat); isRepeat && mongo.IsTimeout(err) {
		return false, nil // the document is still locked, which must not fail a claim
	}
	return len(strays) > 0, err
}

func (s *Store) findStrayLeases(
	ctx context.Context, expected map[timedOutClaim]claimTracking,
) (strays []timedOutClaim, isPartial bool, err error) {
	var ids []string
	for claim := range expected {
		ids = append(ids, claim.executionID)
	}
	slices.Sort(ids)
	for _, batch := range mongox.SplitBatches(slices.Compact(ids), estimateIDBytes) {
		query := document.Query{Filter: document.AnyID(batch), Fields: document.TokenOnly, IsLocal: true} // a majority may lack the lease
		docs, partial, err := s.pollExecutionDocs(ctx, query)
		if err != nil {
			return nil, false, err
		}
		found, _ := s.splitOffStrayLeases(docs)
		strays = append(strays, found...)
		isPartial = isPartial || partial
	}
	return strays, isPartial, nil
}

// splitOffStrayLeases returns the stray leases in docs, and the other documents.
func (s *Store) splitOffStrayLeases(docs []bson.Raw) (strays []timedOutClaim, others []bson.Raw) {
	others = slices.DeleteFunc(docs, func(doc bson.Raw) bool {
		token := document.LeaseOf(doc).Token
		if token == "" {
			return false
		}
		claim := timedOutClaim{rawbson.String(doc.Lookup("_id")), token}
		isStray := s.claims.timedOutClaims.contains(claim)
		if isStray {
			strays = append(strays, claim)
		}
		return isStray
	})
	return strays, others
}

// releaseStrayLeasesOfPage releases this store's stray leases (see timedOutClaims) that a claim's query has returned,
// as it can after a long outage. If the claim took over such an expired lease instead, it would count a crash against
// an entry whose handler never ran. The released executions are claimed when the page is read again.
func (s *Store) releaseStrayLeasesOfPage(ctx context.Context, strays []timedOutClaim, p *claimPageResult) error {
	err := s.releaseByToken(ctx, strays, true)
	switch {
	case err == nil:
		p.didRepairDocument = true
		p.moreExecutionsDue = true
	case mongo.IsTimeout(err):
		for _, claim := range strays {
			p.lockedExecutionIDs = append(p.lockedExecutionIDs, claim.executionID)
		}
		return claimInterruptedError{err}
	}
	return err
}

// releaseByToken releases stray leases that a read has found, and stops tracking them.
func (s *Store) releaseByToken(ctx context.Context, strays []timedOutClaim, isInAHurry bool) error {
	if len(strays) == 0 {
		return nil
	}
	if isInAHurry {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, s.claims.timeoutForLockWaitAndWrite())
		defer cancel()
	}
	now := s.now()
	leases, updates := s.newStrayReleases(strays, now)
	_, err := s.finishLeases(ctx, leases, updates, now)
	switch {
	case err == nil, isDocumentFull(err): // a claim can take over a lease in a full document
		s.claims.timedOutClaims.forget(strays...)
	case mongo.IsTimeout(err):
		s.claims.timedOutClaims.postpone(strays)
	}
	return err
}

func (s *Store) newStrayReleases(strays []timedOutClaim, now float64) ([]*Lease, []leaseFinishUpdate) {
	leases := make([]*Lease, len(strays))
	for i, claim := range strays {
		leases[i] = &Lease{ExecutionID: claim.executionID, Token: claim.leaseToken}
	}
	// Releasing a lease must keep the retry times stored in it. A lease has either one retry time, or
	// separate ones for events and timers. WithSplitLeases makes the update handle both layouts.
	release := newReleaseUpdate(s.documentRules.WithSplitLeases(), now, nil)
	return leases, slices.Repeat([]leaseFinishUpdate{release}, len(leases))
}

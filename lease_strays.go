package mongostore

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/storage/document"
)

// This file finds and releases the leases that writes with an unknown outcome have left behind.

// timedOutClaims remembers claims, and commits with a lease, that timed out but that the server may still apply, so that
// the store can release their leases. No worker would use such a stray lease. It would block the execution until it expired,
// and the expiry would be mistaken for a worker's crash.
type timedOutClaims struct {
	mu      sync.Mutex
	tracked map[timedOutClaim]claimTracking
}

type timedOutClaim struct{ executionID, leaseToken string }

type claimTracking struct {
	overdueAt time.Time // the claim can no longer arrive after this time
	retryAt   time.Time // zero unless a release has timed out, perhaps on a locked document
}

// strayReleaseBackoff keeps a locked document from delaying every claim.
const strayReleaseBackoff = 5 * time.Second

// maxTimedOutClaims bounds the memory of claims that an outage keeps from being checked. The leases of the excess expire.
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
			l.tracked[claim] = claimTracking{retryAt: time.Now().Add(strayReleaseBackoff)} // overdue, because it has arrived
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

// releaseStrayLeases looks for the leases of timedOutClaims, and releases them. Time alone does not end the search for one,
// because an outage may have prevented every read. If isInAHurry is true, it does not wait long for a locked document.
func (s *Store) releaseStrayLeases(ctx context.Context, isInAHurry bool) (found bool, err error) {
	began, isShardUnavailable := time.Now(), s.executions.KnownRouting().IsDegraded()
	expected := s.claims.timedOutClaims.matching(func(t claimTracking) bool {
		return !began.Before(t.retryAt) && (!isShardUnavailable || began.Before(t.overdueAt)) // or a dead shard would delay every claim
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
		docs, partial, err := s.pollExecutionDocs(ctx, document.Query{Filter: document.AnyID(batch), Fields: document.TokenOnly})
		if err != nil {
			return nil, false, err
		}
		found, _ := s.splitOffStrayLeases(docs)
		strays, isPartial = append(strays, found...), isPartial || partial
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

// releaseStrayLeasesOfPage releases the stray leases that a claim has found due, as after a long outage. Taking one over would
// count as a crash. The released executions are claimed when the page is read again.
func (s *Store) releaseStrayLeasesOfPage(ctx context.Context, strays []timedOutClaim, p *claimPageResult) error {
	err := s.releaseByToken(ctx, strays, true)
	switch {
	case err == nil:
		p.didRepairDocument, p.moreExecutionsDue = true, true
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
	leases, now := make([]*Lease, len(strays)), s.now()
	for i, claim := range strays {
		leases[i] = &Lease{ExecutionID: claim.executionID, Token: claim.leaseToken}
	}
	// Releasing a lease must keep the retry times stored in it. A lease has either one retry time, or
	// separate ones for events and timers. WithSplitLeases makes the update handle both layouts.
	release := newReleaseUpdate(s.documentRules.WithSplitLeases(), now, nil)
	_, err := s.finishLeases(ctx, leases, slices.Repeat([]leaseFinishUpdate{release}, len(leases)), now)
	switch {
	case err == nil, isDocumentFull(err): // a claim can take over a lease in a full document
		s.claims.timedOutClaims.forget(strays...)
	case mongo.IsTimeout(err):
		s.claims.timedOutClaims.postpone(strays)
	}
	return err
}

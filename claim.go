package mongostore

import (
	"cmp"
	"context"
	"slices"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/document"
	"github.com/execstore/mongostore/internal/mongox"
)

// ClaimOptions say how much to claim and for how long.
type ClaimOptions struct {
	// Limit is the most executions to claim. 0 is 10; negative is refused.
	Limit int
	// LeaseFor is how long the leases last without Extend. 0 is 30 s; negative is refused.
	LeaseFor time.Duration
	// DefinitionID limits the claim to the executions of one definition. Empty is all. It needs
	// Config.ClaimByDefinition.
	DefinitionID string
}

const (
	defaultClaim    = 10
	defaultLeaseFor = 30 * time.Second
	claimWindow     = 1000 // executions that one look finds at most
	claimRuns       = 4    // tries to take something while others take the same
)

// Claim takes leases on executions that are due, the longest due first as far as no
// other claimer is faster, at most opts.Limit; none is no error. Two claims never
// hold one execution at the same time, as long as their clocks differ by no more than
// a quarter of LeaseFor. An entry that cannot be read is buried at once, with the
// reason, and told to Config.OnDamaged. Two round trips in the steady state.
//
// After another claimer was faster, a Store's claims begin further down the queue for up to 5 s.
// An execution whose claim timed out on a lock comes last for 30 s.
//
// Returns ErrInvalid if opts make no sense or ctx has an open transaction.
// Returns the driver's timeout error if executions are due and none could be claimed in time, as when
// open transactions have locked them all.
func (s *Store) Claim(ctx context.Context, opts ClaimOptions) ([]*Lease, error) {
	if opts.Limit < 0 {
		return nil, invalid("ClaimOptions.Limit", "is negative")
	}
	until, err := s.leaseEnd("ClaimOptions.LeaseFor", cmp.Or(opts.LeaseFor, defaultLeaseFor))
	if err != nil {
		return nil, err
	}
	if err := s.validDefinition("ClaimOptions.DefinitionID", opts.DefinitionID); err != nil {
		return nil, err
	}
	ctx, err = refuseTransaction(ctx)
	if err != nil {
		return nil, err
	}
	c := &claim{terms: document.Terms{Until: until}, limit: min(cmp.Or(opts.Limit, defaultClaim), maxLimit/claimSpread), place: &s.claims}
	if opts.DefinitionID != "" {
		c.terms.Definitions, c.place = []string{opts.DefinitionID}, new(queuePlace) // its queue is another one
	}
	leases, err := s.claim(ctx, c)
	return leases, wrapErr("claim", "", err)
}

// claim is one request for leases.
type claim struct {
	terms          document.Terms
	limit          int
	idle           int  // of a relay: how many of the leases can start at once
	limitAfterLock int  // of a relay: the limit once it has met a lock, because each page then takes seconds
	firstAttempts  bool // it leaves out retries
	place          *queuePlace

	more bool // set by the claim: another one would probably find due work too
}

// claim is claimDue, repeated with a longer timeout where the server may be slow.
func (s *Store) claim(ctx context.Context, c *claim) (leases []*Lease, err error) {
	for range claimRuns {
		locked := s.locked.current()
		if leases, err = s.claimDue(ctx, c, locked); len(leases) == 0 && err == nil && len(locked) > 0 && !c.firstAttempts {
			leases, err = s.claimDue(ctx, c, nil)
		}
		if err != nil && !isUnclaimed(err) {
			return leases, err
		}
		late, failed := s.releaseLate(ctx)
		switch {
		case len(leases) > 0:
			return leases, nil
		case failed != nil:
			return nil, failed
		case late:
			err = unclaimedError{context.DeadlineExceeded}
		case !mongo.IsTimeout(err) || !s.mayTryLonger():
			return nil, err
		}
		s.assumeSlow(late)
	}
	return nil, err
}

// claimDue leases due executions, except some, from the claimer's place in the queue. It recomputes a stale
// due_at and then reads more, from both ends of the queue in turn, so that many stale executions cannot hide
// a due one.
func (s *Store) claimDue(ctx context.Context, c *claim, except []string) ([]*Lease, error) {
	var unclaimed error
	line := c.place.line(s.now(), c.limit)
	for runs, mended, reread := 0, 0, 0; runs < claimRuns; {
		line.FirstAttempts, line.Except = c.firstAttempts, except
		page, err := s.claimPage(ctx, c, line)
		if isUnclaimed(err) {
			unclaimed, err = err, nil
		}
		if s.locked.update(page.locked, page.leases); len(page.locked) > 0 {
			except, c.limit = mongox.SplitBatches(slices.Concat(page.locked, except), idSize)[0], max(c.limit, c.limitAfterLock)
		}
		next := line
		if !page.changed {
			next = c.place.move(s.now(), line, page, c.limit)
		}
		switch {
		case err != nil || len(page.leases) > 0:
			c.more = page.more
			return page.leases, err
		case page.changed && !page.timedOut && reread < claimWindow:
			reread++
			line.Limit = c.limit
		case !page.more && (page.wanted == 0 || page.timedOut):
			return nil, unclaimed
		case page.wanted > 0 || page.timedOut: // others were faster, or have a lock
			runs, line = runs+1, next
		case page.found == 0:
			line = next
		default:
			mended++
			line = document.Line{Backwards: mended%2 == 0, Limit: min(4*line.Limit, max(c.limit, claimWindow))}
		}
	}
	return nil, unclaimed
}

package outbox

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	mrand "math/rand/v2"
	"slices"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
)

// ClaimOptions configures Store.Claim.
type ClaimOptions struct {
	// Handlers lists the IDs of the handlers whose deliveries are claimed. It must not be empty.
	Handlers []string
	// Limit is the maximum number of deliveries to claim, from 1 to 10,000. Zero means 10.
	Limit int
	// LeaseFor is how long the leases last unless extended, at most one year. Zero means 30 s.
	LeaseFor time.Duration
}

const (
	defaultClaimLimit = 10
	maxClaimLimit     = 10_000
	defaultLeaseFor   = 30 * time.Second
	minLeaseFor       = 100 * time.Millisecond // leaves time to renew the lease
	maxLeaseFor       = 365 * 24 * time.Hour

	maxEmptyClaimPages = 8    // a claim stops after this many pages that yield no delivery
	maxClaimPageSize   = 1000 // due deliveries examined per page
)

// Claim leases due deliveries and returns them. If none is due, it returns no deliveries and a nil error. It
// skips deliveries that are locked by an open transaction, and dead-letters malformed ones.
//
// Deliveries are claimed earliest due first, unless a concurrent claim takes them. With a large backlog, a
// delivery may be claimed up to a second late if another process, or a transaction that the caller manages,
// makes it due before all others.
//
// For each handler and key, Claim returns at most one delivery, and only if no earlier one is unfinished and
// no other one has an unexpired lease. Each handler therefore receives the events of a key one at a time, in
// commit order.
//
// A claim normally takes four commands, two of them concurrent, or one command if nothing is due. Waiting
// deliveries add no cost. Once a second, Claim first repairs keys that a crash left stalled.
//
// If a command fails or times out before any delivery is claimed, Claim returns that error and no deliveries;
// leases it had already taken expire normally. Returns ErrInvalid if opts is invalid or ctx has an open
// transaction.
func (s *Store) Claim(ctx context.Context, opts ClaimOptions) ([]*Delivery, error) {
	if err := opts.validate(); err != nil {
		return nil, err
	}
	ds, _, err := s.claim(ctx, opts, false)
	return ds, err
}

// claim implements Claim for validated options. If firstAttempts is set, it skips retries. more reports
// whether another claim would probably find due deliveries.
func (s *Store) claim(ctx context.Context, opts ClaimOptions, firstAttempts bool) (_ []*Delivery, more bool, err error) {
	if ctx, err = s.prepareWrite(ctx); err != nil {
		return nil, false, err
	}
	s.repairIfDue(ctx)
	opts.Limit, opts.LeaseFor = cmp.Or(opts.Limit, defaultClaimLimit), cmp.Or(opts.LeaseFor, defaultLeaseFor)
	c := &claimCall{Store: s, opts: opts, firstAttemptsOnly: firstAttempts, leasedLanes: map[string]bool{}, locks: &s.scans.stateFor(opts.Handlers).locks}
	c.locks.expire()
	err = c.run(ctx)
	if err != nil && len(c.claimed) > 0 { // on an error the caller would drop these deliveries until their leases expire
		c.cfg.Logger.Warn("outbox: claim failed partway; returning the deliveries claimed so far", "claimed", len(c.claimed), "error", err)
		err = nil
	}
	return c.claimed, len(c.claimed) == opts.Limit || len(c.claimed) > 0 && c.lastClaimContended.Load(), wrapErr("claim", err)
}

func (o ClaimOptions) validate() error {
	switch {
	case o.Limit < 0:
		return invalid("ClaimOptions.Limit", "must not be negative")
	case o.Limit > maxClaimLimit:
		return invalid("ClaimOptions.Limit", fmt.Sprintf("must be at most %d", maxClaimLimit))
	case o.LeaseFor < 0:
		return invalid("ClaimOptions.LeaseFor", "must not be negative")
	case o.LeaseFor > maxLeaseFor:
		return invalid("ClaimOptions.LeaseFor", "must be at most one year")
	}
	return validateHandlerIDs("ClaimOptions.Handlers", o.Handlers)
}

// claimCall is the state of one call to Claim. For each page of due deliveries it selects candidates
// (due.go), leases them, and then reads their lanes and releases any candidate that would break ordering.
// Leasing before reading ensures that of two overlapping claims at least one sees the other's lease.
type claimCall struct {
	*Store
	opts        ClaimOptions
	claimed     []*Delivery
	leasedLanes map[string]bool // lanes (handler and key) in which this call has already leased a delivery

	firstAttemptsOnly bool // skip deliveries that were attempted before

	locks             *lockTracker
	surplusExpiredIDs []string // IDs of expired leases on the current page beyond the claim's limit
}

// pageResult summarizes one page of a claim.
type pageResult struct {
	reachedEnd   bool // no deliveries are due beyond this page
	numBlocked   int  // deliveries that remain due because they cannot run yet
	numLostRaces int  // candidates that concurrent claims leased first

	partialTakeover bool // some expired leases were skipped after probing for locks, which can take seconds
}

// run claims page by page, skipping past blocked deliveries. If the previous claim lost candidates to another
// process, it starts at a random offset to reduce contention.
func (c *claimCall) run(ctx context.Context) error {
	skip := 0
	if c.lastClaimContended.Swap(false) {
		skip = c.opts.Limit * mrand.IntN(4)
	}
	for emptyPages, size := 0, 0; emptyPages < maxEmptyClaimPages; {
		want := min(c.opts.Limit-len(c.claimed), maxClaimPageSize)
		size = max(size, want)
		before := len(c.claimed)
		p, err := c.claimPage(ctx, skip, size, want)
		if err != nil {
			return err
		}
		if p.numLostRaces > 0 {
			c.lastClaimContended.Store(true)
		}
		if len(c.claimed) == before { // the earliest deliveries may stay blocked for long, so read larger pages
			emptyPages, size = emptyPages+1, min(4*size, maxClaimPageSize)
		}
		more := want == maxClaimPageSize && len(c.claimed) > before // the limit spans several pages
		switch {
		case len(c.claimed) == c.opts.Limit, p.partialTakeover && len(c.claimed) > 0:
			return nil
		case p.reachedEnd && skip > 0:
			skip = 0 // only the deliveries skipped at the start remain
		case p.reachedEnd, p.numBlocked == 0 && len(c.claimed) > 0 && !more:
			return nil
		default:
			skip += p.numBlocked
		}
	}
	return nil
}

// claimPage reads size due deliveries at offset skip, and claims up to want of them.
func (c *claimCall) claimPage(ctx context.Context, skip, size, want int) (pageResult, error) {
	now := c.now()
	candidates, p, unreserve, err := c.selectCandidates(ctx, now, skip, size, want)
	if err != nil || len(candidates) == 0 {
		return p, err
	}
	token := rand.Text()
	leaseErr := c.leaseCandidates(ctx, candidates, now, token)
	unreserve()
	// Read the events only after leasing: until then an event can be purged or rolled back, and republished.
	events := func() (map[string]bson.Raw, error) {
		return c.readEvents(ctx, mapSlice(candidates, func(d storedDelivery) string { return d.eventID }))
	}
	if leaseErr == nil { // after an error the lease may be applied late, so the read must wait for verifyLeases
		events = startAsync(events)
	}
	leased, blocked, err := c.verifyLeases(ctx, candidates, now, token, leaseErr)
	found, eventsErr := events()
	if err != nil {
		return p, err
	}
	p.numLostRaces, p.numBlocked = len(candidates)-len(leased)-len(blocked), p.numBlocked+len(blocked)
	if err := c.releaseBlocked(ctx, blocked, now); err != nil {
		return p, err
	}
	if eventsErr != nil && len(leased) > 0 {
		return p, eventsErr
	}
	err = c.acceptLeased(ctx, leased, found)
	switch {
	case errors.Is(leaseErr, errPartialTakeover):
		p.reachedEnd, p.partialTakeover = false, true
	case p.numLostRaces > 0: // if the lease write failed, the missing candidates may still be due
		err = cmp.Or(err, leaseErr)
	}
	return p, err
}

// leaseCandidates leases the candidates with token. Those with an expired lease are written separately,
// because a crashed worker's transaction may still lock them.
func (c *claimCall) leaseCandidates(ctx context.Context, candidates []storedDelivery, now time.Time, token string) error {
	var fresh, expired []string
	for _, d := range candidates {
		if d.status == statusProcessing {
			expired = append(expired, d.id)
		} else {
			fresh = append(fresh, d.id)
		}
	}
	if len(expired) == 0 {
		return c.leaseIfDue(ctx, fresh, now, token)
	}
	awaitFresh := startAsync(func() (struct{}, error) { return struct{}{}, c.leaseIfDue(ctx, fresh, now, token) })
	takeoverErr := c.takeOverExpired(ctx, expired, now, token)
	_, err := awaitFresh()
	return cmp.Or(err, takeoverErr)
}

// leaseIfDue applies the updates in first, then leases the given deliveries that are still due. The due_at
// filter excludes deliveries that another claim has leased or finished.
func (c *claimCall) leaseIfDue(ctx context.Context, ids []string, now time.Time, token string, first ...mongo.WriteModel) error {
	if len(ids) == 0 {
		return nil
	}
	until := c.now().Add(c.opts.LeaseFor).Truncate(time.Millisecond)
	_, err := c.updateDeliveries(ctx, append(first, mongo.NewUpdateManyModel().SetFilter(kv("_id", in(ids), "due_at", kv("$lte", now))).
		SetUpdate(kv("$set", kv("status", statusProcessing, "token", token, "due_at", until), "$inc", kv("attempts", int64(1)))))...)
	return err
}

// leasedDelivery is a delivery that the current claim has leased but not yet returned.
type leasedDelivery struct {
	storedDelivery
	beforeClaim storedDelivery // the document before this claim leased it
	laneState   *laneView      // nil if the delivery has no key
	blockedBy   blockReason
}

// verifyLeases reads back which candidates token holds, along with their lanes, and separates those that may
// run from those that would break ordering. leaseErr is the result of the lease write; if its outcome is
// unknown, this read resolves it.
func (c *claimCall) verifyLeases(ctx context.Context, candidates []storedDelivery, now time.Time, token string, leaseErr error) (kept, blocked []leasedDelivery, err error) {
	if leaseErr != nil && !isOutcomeUnknown(leaseErr) && len(expiredLeaseIDs(candidates)) == 0 { // a takeover makes several writes, and some may have been applied
		return nil, nil, leaseErr
	}
	var lanes, unkeyed []string
	for _, d := range candidates {
		if d.lane != "" {
			lanes = append(lanes, d.lane)
		} else {
			unkeyed = append(unkeyed, d.id)
		}
	}
	var unkeyedFilters []bson.D
	if len(unkeyed) > 0 {
		unkeyedFilters = append(unkeyedFilters, kv("_id", in(unkeyed), "token", token))
	}
	views, err := c.readLanes(ctx, lanes, unkeyedFilters...)
	if err != nil {
		return nil, nil, err
	}
	found := make(map[string]storedDelivery, len(candidates))
	for _, v := range views {
		for _, d := range v.active {
			found[d.id] = d
		}
	}
	delete(views, "")
	for _, candidate := range candidates { // preserves the order, earliest due first
		h := leasedDelivery{storedDelivery: found[candidate.id], beforeClaim: candidate, laneState: views[candidate.lane]}
		if h.token != token || h.status != statusProcessing {
			continue
		}
		if h.laneState != nil {
			c.leasedLanes[candidate.lane] = true
			h.blockedBy = h.laneState.blockReasonFor(h.storedDelivery, now)
		}
		if h.blockedBy == notBlocked {
			kept = append(kept, h)
		} else {
			blocked = append(blocked, h)
		}
	}
	if leaseErr == nil || len(kept) == 0 {
		return kept, blocked, nil
	}
	current, err := c.readBack(ctx, mapSlice(kept, func(h leasedDelivery) string { return h.id }), leaseErr)
	return slices.DeleteFunc(kept, func(h leasedDelivery) bool { return current[h.id].token != token }), blocked, err
}

// releaseBlocked restores blocked deliveries to their state before the claim, including any expired lease. A
// pending delivery with an unfinished predecessor is also demoted to waiting.
func (c *claimCall) releaseBlocked(ctx context.Context, blocked []leasedDelivery, now time.Time) error {
	var models []mongo.WriteModel
	var lanes []string
	for _, h := range blocked {
		restore := kv("status", h.beforeClaim.status, "due_at", h.beforeClaim.dueAt)
		change := kv("$inc", kv("attempts", int64(-1)))
		if h.beforeClaim.token != "" {
			restore = append(restore, kv("token", h.beforeClaim.token)...)
		} else {
			change = append(change, kv("$unset", kv("token", ""))...)
		}
		models = append(models, mongo.NewUpdateOneModel().
			SetFilter(leasedByFilter([]string{h.id}, h.token)).SetUpdate(append(change, kv("$set", restore)...)))
		if h.blockedBy == blockedByPredecessor && h.beforeClaim.status == statusPending {
			models = append(models, demoteUpdate(h.id, now))
			lanes = append(lanes, h.lane)
		}
	}
	_, err := c.updateDeliveries(ctx, models...)
	c.scans.lowerMarks(mapSlice(blocked, func(h leasedDelivery) time.Time { return h.beforeClaim.dueAt })...)
	if err != nil {
		return err
	}
	return c.promoteHeads(ctx, lanes)
}

// acceptLeased adds the leased deliveries and their events to the claim's result. It dead-letters deliveries
// whose event is missing or malformed.
func (c *claimCall) acceptLeased(ctx context.Context, leased []leasedDelivery, events map[string]bson.Raw) error {
	for _, h := range leased {
		d := h.toDelivery()
		d.Token, d.laneLoaded, d.takenOver = h.token, true, h.beforeClaim.status == statusProcessing
		if h.laneState != nil {
			d.nextID, d.nextDue = h.laneState.nextID, h.laneState.nextDue
		}
		if damage := d.attachEvent(events[h.eventID]); damage != "" {
			c.cfg.Logger.Error("outbox: dead-lettering malformed delivery", "delivery", d.ID, "reason", damage)
			if err := c.finish(ctx, []finishOp{{delivery: d, status: statusDead, cause: "damaged: " + damage}}); err != nil {
				return err
			}
			continue
		}
		c.claimed = append(c.claimed, d)
	}
	return nil
}

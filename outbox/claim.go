package outbox

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	mrand "math/rand/v2"
	"slices"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/wait"
	"github.com/execstore/mongostore/internal/storage/runner"
)

// ClaimOptions configures Store.Claim.
type ClaimOptions struct {
	// Handlers lists the IDs of the handlers whose deliveries are claimed. It must not be empty.
	Handlers []string
	// Limit is the maximum number of deliveries to claim, from 1 to 10,000. Zero means 10.
	Limit int
	// LeaseFor is how long the leases last unless extended. Zero means 30 s. It must be from 0 to one year.
	LeaseFor time.Duration
}

const (
	defaultClaimLimit    = 10
	maxClaimLimit        = 10_000
	defaultLeaseDuration = runner.DefaultLeaseFor
	minLeaseDuration     = 100 * time.Millisecond // leaves time to renew the lease
	maxLeaseDuration     = 365 * 24 * time.Hour

	maxEmptyPagesPerClaim = 8    // a claim stops after reading this many pages without claiming a delivery
	maxClaimPageSize      = 1000 // maximum number of due deliveries that a claim reads per query
)

// Claim leases due deliveries and returns them, normally earliest due first. It is for programs that deliver events without
// a Bus. End each lease with Complete, Retry, Release or Bury, or renew it with Extend. Once a lease has expired, the
// delivery can be claimed again. If nothing is due, Claim returns no deliveries and a nil error.
//
// For each handler and key, Claim returns at most one delivery, and only if no earlier one is unfinished and no other one
// has an unexpired lease. Each handler therefore receives the events of a key one at a time, in commit order. Claim skips
// deliveries that are locked by an open transaction or whose handler is paused, and dead-letters malformed ones.
//
// Returns ErrInvalid if opts is invalid or ctx has an open transaction. If a command fails or times out before any delivery
// is claimed, Claim returns that error and no deliveries. A claim also times out, and releases its leases, if it has held them for
// three quarters of opts.LeaseFor and at least a second.
func (s *Store) Claim(ctx context.Context, opts ClaimOptions) ([]*Delivery, error) {
	if err := opts.validate(); err != nil {
		return nil, err
	}
	ds, _, err := s.claim(ctx, opts, claimDemand{exhaustive: true})
	return ds, err
}

type claimDemand struct {
	firstAttemptsOnly bool // skip deliveries that were attempted before
	exhaustive        bool // an empty result must mean that no shard has a due delivery
}

// claim implements Claim for validated options. The bool result reports whether another claim would probably
// find due deliveries.
func (s *Store) claim(ctx context.Context, opts ClaimOptions, demand claimDemand) (_ []*Delivery, more bool, err error) {
	if ctx, err = s.requireNoTransaction(ctx); err != nil {
		return nil, false, err
	}
	if err := s.requireTopology(ctx); err != nil {
		return nil, false, wrapErr("claim", err)
	}
	s.repairStalledKeyQueuesIfDue(ctx)
	opts.Limit = cmp.Or(opts.Limit, defaultClaimLimit)
	opts.LeaseFor = cmp.Or(opts.LeaseFor, defaultLeaseDuration)
	c := &claimOperation{Store: s, opts: opts, demand: demand, lockedDeliveries: &s.claimScans.stateForHandlers(opts.Handlers).lockedDeliveries}
	c.lockedDeliveries.resetIfSkipPeriodEnded()
	err = c.run(ctx, s.newPoller(false))
	if demand.exhaustive && len(c.claimedDeliveries) == 0 && (c.poller.skippedShard.Load() || c.poller.omittedWork.Load()) && ctx.Err() == nil {
		err = c.run(ctx, s.newPoller(true))
	}
	// If some deliveries were claimed, only log the error. A caller that got an error would ignore them, and
	// they would stay leased until expiry.
	if err != nil && len(c.claimedDeliveries) > 0 {
		c.cfg.Logger.Warn("outbox: claim failed partway; returning the deliveries claimed so far", "claimed", len(c.claimedDeliveries), "error", err)
		err = nil
	}
	return c.claimedDeliveries, len(c.claimedDeliveries) == opts.Limit || len(c.claimedDeliveries) > 0 && c.lastClaimLostRace.Load(), wrapErr("claim", err)
}

func (o ClaimOptions) validate() error {
	switch {
	case o.Limit < 0:
		return invalid("ClaimOptions.Limit", "must not be negative")
	case o.Limit > maxClaimLimit:
		return invalid("ClaimOptions.Limit", fmt.Sprintf("must be at most %d", maxClaimLimit))
	case o.LeaseFor < 0:
		return invalid("ClaimOptions.LeaseFor", "must not be negative")
	case o.LeaseFor > maxLeaseDuration:
		return invalid("ClaimOptions.LeaseFor", "must be at most one year")
	}
	return validateHandlerIDs("ClaimOptions.Handlers", o.Handlers)
}

// claimOperation is the state of one call to Claim.
//
// Two deliveries with the same handler and key must not run at once. A claim therefore leases a delivery first, then checks
// for another lease in the same queue, and releases its own lease if it finds one. If claims checked before leasing, two
// concurrent claims could each find no lease, and both would run their deliveries.
type claimOperation struct {
	*Store
	opts              ClaimOptions
	claimedDeliveries []*Delivery
	// leasedGroups holds the exclusionGroup of each delivery that this claim has leased. If the claim is slow, its own leases
	// can expire and show up as due on a later page. Without this set, the claim would return such a delivery twice.
	leasedGroups map[string]bool

	demand         claimDemand
	poller         *poller
	unavailableErr error // a read that failed, so the claim has released the leases that it could not check

	lockedDeliveries           *lockedDeliveryTracker
	expiredLeasesOverClaimSize []deliveryRef // due deliveries with expired leases that exceeded this claim's limit
}

type claimPageResult struct {
	isLastPage           bool // no deliveries are due beyond this page
	numBlockedDeliveries int  // deliveries that remain due because they cannot run yet
	numLostToOtherClaims int  // candidates that concurrent claims leased first

	skippedExpiredLeases bool // deliveries with expired leases were skipped, because a transaction may have locked them
}

func (c *claimOperation) run(ctx context.Context, p *poller) error {
	c.poller = p
	c.leasedGroups = map[string]bool{}
	c.unavailableErr = nil
	err := c.claimDeliveriesPageByPage(ctx)
	return cmp.Or(err, c.unavailableErr)
}

// tolerateUnavailable returns nil if err is an *unavailableError, so that the claim continues with the part of the read
// that succeeded. It returns any other error unchanged.
//
// It saves the tolerated error in c.unavailableErr, for the claim to report. It does not save errUndecidedTransaction
// unless the poller waits for all shards, because a short wait for a shard's commit is normal.
func (c *claimOperation) tolerateUnavailable(err error) error {
	if !errors.As(err, new(*unavailableError)) {
		return err
	}
	if c.poller.waitsForAll || !errors.Is(err, errUndecidedTransaction) {
		c.unavailableErr = err
	}
	return nil
}

// claimDeliveriesPageByPage reads due deliveries page by page and claims those that can run now.
func (c *claimOperation) claimDeliveriesPageByPage(ctx context.Context) error {
	skip := 0
	if c.lastClaimLostRace.Swap(false) {
		// Another process leased deliveries that the last claim had selected. Start at a random offset, so that the two processes
		// do not keep selecting the same deliveries.
		skip = c.opts.Limit * mrand.IntN(4)
	}
	size := 0
	for emptyPages := 0; emptyPages < maxEmptyPagesPerClaim; {
		handlers, err := c.omitPaused(ctx, c.opts.Handlers)
		if err != nil || len(handlers) == 0 {
			return err
		}
		if len(handlers) < len(c.opts.Handlers) {
			c.opts.Handlers = handlers
			skip = 0 // the offset may count deliveries of the paused handlers
		}
		want := min(c.opts.Limit-len(c.claimedDeliveries), maxClaimPageSize)
		size = max(size, want)
		before := len(c.claimedDeliveries)
		p, err := c.claimOnePageOfDeliveries(ctx, skip, size, want)
		if err != nil {
			return err
		}
		if p.numLostToOtherClaims > 0 {
			c.lastClaimLostRace.Store(true)
		}
		// If this page yielded nothing, enlarge the next page to get past the blocked deliveries sooner.
		if len(c.claimedDeliveries) == before {
			emptyPages++
			size = min(4*size, maxClaimPageSize)
		}
		more := want == maxClaimPageSize && len(c.claimedDeliveries) > before // opts.Limit is larger than one page, so keep reading
		switch {
		case len(c.claimedDeliveries) == c.opts.Limit, p.skippedExpiredLeases && len(c.claimedDeliveries) > 0:
			return nil
		case p.isLastPage && skip > 0:
			skip = 0 // reached the end; go back for the deliveries that the offset skipped
		case p.isLastPage, p.numBlockedDeliveries == 0 && len(c.claimedDeliveries) > 0 && !more:
			return nil
		default:
			skip += p.numBlockedDeliveries
		}
	}
	return nil
}

// claimOnePageOfDeliveries reads one page of due deliveries and claims those that can run now, up to the wanted number.
func (c *claimOperation) claimOnePageOfDeliveries(ctx context.Context, skip, size, want int) (claimPageResult, error) {
	now := c.now()
	candidates, p, unreserve, err := c.selectDeliveriesToLease(ctx, now, skip, size, want)
	if err != nil || len(candidates) == 0 {
		return p, err
	}
	return c.leaseAndCollect(ctx, p, candidates, now, func(token string) (int64, error) {
		defer unreserve()
		return c.leaseSelectedDeliveries(ctx, candidates, now, token)
	})
}

// leaseAndCollect calls the function lease, which leases the candidates with the given token. It then adds those that can run now to
// the claim's result, and releases the others.
func (c *claimOperation) leaseAndCollect(
	ctx context.Context, p claimPageResult, candidates []storedDelivery, now time.Time, lease func(token string) (numLeased int64, err error),
) (claimPageResult, error) {
	token := newLeaseToken(now)
	overdue := time.AfterFunc(runner.ConfirmWithin(c.opts.LeaseFor), func() { c.releaseUnusedLeases(ctx, candidates, now, token) })
	pauses := wait.StartAsync(func() (pausesByHandler, error) { return c.currentPauses(ctx) })
	numLeased, leaseErr := lease(token)
	p, err := c.collectLeasedDeliveries(ctx, p, candidates, now, token, leaseErr, pauses)
	if !overdue.Stop() {
		c.claimedDeliveries = slices.DeleteFunc(c.claimedDeliveries, func(d *Delivery) bool { return d.Token == token })
		err = cmp.Or(err, context.DeadlineExceeded)
	}
	missedOwnLease := int(numLeased) > len(candidates)-p.numLostToOtherClaims // a new primary's majority read was stale
	if missedOwnLease || err != nil && !mongox.IsNotSent(leaseErr) {
		returned := setOf(mapSlice(c.claimedDeliveries, deliveryID))
		unreturned := slices.DeleteFunc(slices.Clone(candidates), func(d storedDelivery) bool { return returned[d.id] })
		c.releaseUnusedLeases(ctx, unreturned, now, token)
		p.isLastPage = false
	}
	return p, err
}

// releaseUnusedLeases undoes the leases that a claim may have taken, but has failed to confirm in time or to return. They would otherwise
// block their keys until they expire, and then count as attempts. It may run concurrently with the claim.
func (c *claimOperation) releaseUnusedLeases(ctx context.Context, candidates []storedDelivery, now time.Time, token string) {
	unused := mapSlice(candidates, func(d storedDelivery) leasedDelivery {
		return leasedDelivery{storedDelivery: storedDelivery{ref: d.ref, leaseToken: token}, stateBeforeClaim: d}
	})
	ctx, cancel := withGracePeriod(ctx, leaseReleaseTimeout, abortWaitAfterCtxDone)
	defer cancel()
	// The caller reports the claim's own error.
	_ = mongox.RetryWhileOverloaded(ctx, func() error { return c.releaseBlockedDeliveries(ctx, unused, now) })
}

// collectLeasedDeliveries adds to the claim's result the candidates that this claim has leased and that can run now. It
// releases the leases of those that must wait.
func (c *claimOperation) collectLeasedDeliveries(
	ctx context.Context, p claimPageResult, candidates []storedDelivery, now time.Time, token string, leaseErr error,
	awaitPauses func() (pausesByHandler, error),
) (claimPageResult, error) {
	// Read the events only after leasing. Until its delivery is leased, an event can be deleted and published
	// again with a new payload, so an earlier read could return the old payload.
	events := func() (map[string]bson.Raw, error) {
		return c.queries().readLeasedEvents(ctx, c.poller, candidates)
	}
	// Read the events concurrently with the check below only if the lease write succeeded. After an error, that write may
	// still be in flight, so a concurrent read could precede the lease.
	if leaseErr == nil {
		events = wait.StartAsync(events)
	}
	leased, blocked, err := c.partitionAcquiredLeases(ctx, candidates, now, token, leaseErr)
	found, eventsErr := events()
	pauses, pausesErr := awaitPauses()
	if err := cmp.Or(err, pausesErr); err != nil {
		return p, err
	}
	leased, blocked = blockPausedDeliveries(leased, blocked, pauses)
	if eventsErr != nil && c.tolerateUnavailable(eventsErr) == nil {
		leased, blocked = blockDeliveriesWithoutEvent(leased, blocked, found)
		eventsErr = nil
	}
	p.numLostToOtherClaims = len(candidates) - len(leased) - len(blocked)
	p.numBlockedDeliveries += len(blocked)
	if err := c.releaseBlockedDeliveries(ctx, blocked, now); err != nil {
		return p, err
	}
	if eventsErr != nil && len(leased) > 0 {
		return p, eventsErr
	}
	err = c.addLeasedDeliveriesToResult(ctx, leased, found)
	switch {
	case errors.Is(leaseErr, errExpiredLeasesSkipped):
		p.isLastPage = false
		p.skippedExpiredLeases = true
	// Some candidates were not leased. If the lease write failed, report its error, because other claims may not be the cause.
	case p.numLostToOtherClaims > 0:
		err = cmp.Or(err, leaseErr)
	}
	return p, err
}

// blockDeliveriesWithoutEvent moves the deliveries whose events could not be read from leased to blocked.
func blockDeliveriesWithoutEvent(leased, blocked []leasedDelivery, events map[string]bson.Raw) (kept, _ []leasedDelivery) {
	for _, h := range leased {
		if events[h.eventID] != nil {
			kept = append(kept, h)
			continue
		}
		h.blockedBy = blockedByUnavailableShard
		blocked = append(blocked, h)
	}
	return kept, blocked
}

// leaseSelectedDeliveries leases the given deliveries. Those with an expired lease get a separate write, because that
// write can block: a crashed worker may have left a transaction open that locks their documents. numLeased does not
// count the deliveries whose lease had expired.
func (c *claimOperation) leaseSelectedDeliveries(
	ctx context.Context, candidates []storedDelivery, now time.Time, token string,
) (numLeased int64, err error) {
	var fresh, expired []deliveryRef
	for _, d := range candidates {
		if d.status == statusProcessing {
			expired = append(expired, d.ref)
		} else {
			fresh = append(fresh, d.ref)
		}
	}
	if len(expired) == 0 {
		return c.leaseIfDue(ctx, fresh, now, token)
	}
	awaitFresh := wait.StartAsync(func() (int64, error) { return c.leaseIfDue(ctx, fresh, now, token) })
	takeoverErr := c.takeOverExpiredLeases(ctx, expired, now, token)
	numLeased, err = awaitFresh()
	return numLeased, cmp.Or(err, takeoverErr)
}

// leaseIfDue leases the given deliveries, except those that another claim has leased or finished meanwhile.
// It applies precedingUpdates before the lease write.
func (c *claimOperation) leaseIfDue(
	ctx context.Context, refs []deliveryRef, now time.Time, token string, precedingUpdates ...mongo.WriteModel,
) (matched int64, err error) {
	return c.updateDeliveriesInSteps(ctx, precedingUpdates, c.updateEach(refs, kv("due_at", kv("$lte", now)), c.leaseUpdate(token)))
}

func (c *claimOperation) leaseUpdate(token string) bson.D {
	until := c.now().Add(c.opts.LeaseFor).Truncate(time.Millisecond)
	return kv("$set", kv("status", statusProcessing, "token", token, "due_at", until), "$inc", kv("attempts", int64(1)))
}

// leasedDelivery is a delivery that the current claim has leased but not yet returned.
type leasedDelivery struct {
	storedDelivery
	stateBeforeClaim storedDelivery    // the document before this claim leased it
	keyQueueSnapshot *keyQueueSnapshot // nil if the delivery has no key
	blockedBy        deliveryBlockReason
}

// partitionAcquiredLeases rereads the deliveries that this claim tried to lease, and returns those that it now holds.
// The deliveries in kept may run. Those in blocked must wait for another delivery with the same handler and key, or for
// an unavailable shard. leaseErr is the error from the attempt to lease; the server may have applied that write anyway.
func (c *claimOperation) partitionAcquiredLeases(ctx context.Context, candidates []storedDelivery, now time.Time, token string, leaseErr error) (kept, blocked []leasedDelivery, err error) {
	// Without expired leases, there was only one lease write. If that write definitely failed, nothing was leased.
	if leaseErr != nil && !isOutcomeUnknown(leaseErr) && len(expiredLeases(candidates)) == 0 {
		return nil, nil, leaseErr
	}
	snapshots, err := c.readKeyQueuesOf(ctx, candidates, token)
	if err != nil {
		return nil, nil, err
	}
	found := make(map[string]storedDelivery, len(candidates))
	for _, v := range snapshots {
		for _, d := range v.pendingOrLeased {
			found[d.id] = d
		}
	}
	delete(snapshots, "")
	for _, candidate := range candidates { // preserves the order, earliest due first
		h := leasedDelivery{storedDelivery: found[candidate.id], stateBeforeClaim: candidate, keyQueueSnapshot: snapshots[candidate.keyQueueName]}
		// The queue could not be read, so it is unknown whether the lease write won this delivery. Assume that it did, and have
		// the caller release the lease. A release checks the token, so it changes nothing if the assumption is wrong.
		if h.keyQueueSnapshot != nil && h.keyQueueSnapshot.unavailable {
			h.storedDelivery = candidate
			h.blockedBy = blockedByUnavailableShard
			h.leaseToken = token
			h.status = statusProcessing
		}
		if h.leaseToken != token || h.status != statusProcessing {
			continue
		}
		c.leasedGroups[candidate.exclusionGroup()] = true
		if h.keyQueueSnapshot != nil {
			h.blockedBy = cmp.Or(h.blockedBy, h.keyQueueSnapshot.blockReasonFor(h.storedDelivery, now))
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
	current, err := c.rereadDeliveries(ctx, mapSlice(kept, func(h leasedDelivery) deliveryRef { return h.ref }), leaseErr)
	return slices.DeleteFunc(kept, func(h leasedDelivery) bool { return current[h.id].leaseToken != token }), blocked, err
}

// readKeyQueuesOf returns a snapshot of each candidate's queue, by queue name. The snapshot named "" holds the candidates
// that have no key and are leased with token.
func (c *claimOperation) readKeyQueuesOf(ctx context.Context, candidates []storedDelivery, token string) (map[string]*keyQueueSnapshot, error) {
	var keyed []storedDelivery
	var unkeyed []deliveryRef
	for _, d := range candidates {
		if d.keyQueueName != "" {
			keyed = append(keyed, d)
		} else {
			unkeyed = append(unkeyed, d.ref)
		}
	}
	var unkeyedFilter bson.D
	if len(unkeyed) > 0 {
		unkeyedFilter = c.filterByRefs(unkeyed, kv("token", token))
	}
	snapshots, err := c.queries().readLeasedKeyQueues(ctx, c.poller, keyed, unkeyedFilter)
	return snapshots, c.tolerateUnavailable(err)
}

// releaseBlockedDeliveries releases the leases of deliveries that must wait for an unavailable shard, or for another
// delivery with the same handler and key. It restores each document to its state before the claim.
func (c *claimOperation) releaseBlockedDeliveries(ctx context.Context, blocked []leasedDelivery, now time.Time) error {
	var restores, waits []mongo.WriteModel
	var keyQueues []string
	for _, h := range blocked {
		restore := kv("status", h.stateBeforeClaim.status, "due_at", h.stateBeforeClaim.dueAt)
		change := kv("$inc", kv("attempts", int64(-1)))
		if h.stateBeforeClaim.leaseToken != "" {
			restore = append(restore, kv("token", h.stateBeforeClaim.leaseToken)...)
		} else {
			change = append(change, kv("$unset", kv("token", ""))...)
		}
		restores = append(restores, c.updateOne(h.ref, leasedWithToken(h.leaseToken), append(change, kv("$set", restore)...)))
		// Mark the delivery as waiting, so that claims ignore it until the earlier one finishes.
		if h.blockedBy == blockedByPredecessor && h.stateBeforeClaim.status == statusPending {
			waits = append(waits, c.pendingToWaitingUpdate(h.ref, now))
			keyQueues = append(keyQueues, h.keyQueueName)
		}
	}
	_, err := c.updateDeliveriesInSteps(ctx, restores, waits)
	c.claimScans.lowerScanStartToInclude(mapSlice(blocked, func(h leasedDelivery) time.Time { return h.stateBeforeClaim.dueAt })...)
	if err != nil {
		return err
	}
	return c.unblockStalledKeyQueues(ctx, keyQueues)
}

// addLeasedDeliveriesToResult adds the leased deliveries and their events to the claim's result. It dead-letters deliveries
// whose event is missing or malformed.
func (c *claimOperation) addLeasedDeliveriesToResult(ctx context.Context, leased []leasedDelivery, events map[string]bson.Raw) error {
	for _, h := range leased {
		d := h.toDelivery()
		d.ref = h.ref
		d.Token = h.leaseToken
		d.successorLoaded = true
		d.claimedFromExpiredLease = h.stateBeforeClaim.status == statusProcessing
		if h.keyQueueSnapshot != nil {
			d.successorID = h.keyQueueSnapshot.firstWaitingID
			d.nextInKeyQueueDueAt = h.keyQueueSnapshot.firstWaitingDueAt
		}
		if damage := d.attachEvent(events[h.eventID]); damage != "" {
			c.cfg.Logger.Error("outbox: dead-lettering malformed delivery", "delivery", d.ID, "reason", damage)
			if err := c.finishDeliveries(ctx, []finishRequest{{delivery: d, finalStatus: statusDead, errorText: "damaged: " + damage}}); err != nil {
				return err
			}
			continue
		}
		c.claimedDeliveries = append(c.claimedDeliveries, d)
	}
	return nil
}

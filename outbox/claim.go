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
	defaultClaim = 10
	mostClaimed  = 10_000
	leaseFor     = 30 * time.Second
	minLeaseFor  = 100 * time.Millisecond // leaves time to renew the lease
	maxLeaseFor  = 365 * 24 * time.Hour

	claimPages = 8    // a claim stops after this many pages that yield no delivery
	claimLooks = 1000 // due deliveries examined per page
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
	if err := opts.valid(); err != nil {
		return nil, err
	}
	ds, _, err := s.claim(ctx, opts, false)
	return ds, err
}

// claim implements Claim for validated options. If firstAttempts is set, it skips retries. more reports
// whether another claim would probably find due deliveries.
func (s *Store) claim(ctx context.Context, opts ClaimOptions, firstAttempts bool) (_ []*Delivery, more bool, err error) {
	if ctx, err = s.alone(ctx); err != nil {
		return nil, false, err
	}
	s.repairIfDue(ctx)
	opts.Limit, opts.LeaseFor = cmp.Or(opts.Limit, defaultClaim), cmp.Or(opts.LeaseFor, leaseFor)
	c := &claim{Store: s, opts: opts, firstAttempts: firstAttempts, taken: map[string]bool{}, locks: &s.front.of(opts.Handlers).locks}
	c.locks.expire()
	err = c.run(ctx)
	if err != nil && len(c.out) > 0 { // on an error the caller would drop these deliveries until their leases expire
		c.cfg.Logger.Warn("outbox: claim failed partway; returning the deliveries claimed so far", "claimed", len(c.out), "error", err)
		err = nil
	}
	return c.out, len(c.out) == opts.Limit || len(c.out) > 0 && c.contended.Load(), wrapErr("claim", err)
}

func (o ClaimOptions) valid() error {
	switch {
	case o.Limit < 0:
		return invalid("ClaimOptions.Limit", "must not be negative")
	case o.Limit > mostClaimed:
		return invalid("ClaimOptions.Limit", fmt.Sprintf("must be at most %d", mostClaimed))
	case o.LeaseFor < 0:
		return invalid("ClaimOptions.LeaseFor", "must not be negative")
	case o.LeaseFor > maxLeaseFor:
		return invalid("ClaimOptions.LeaseFor", "must be at most one year")
	}
	return validHandlers("ClaimOptions.Handlers", o.Handlers)
}

// claimCall is the state of one call to Claim. For each page of due deliveries it selects candidates
// (due.go), leases them, and then reads their lanes and releases any candidate that would break ordering.
// Leasing before reading ensures that of two overlapping claims at least one sees the other's lease.
type claim struct {
	*Store
	opts  ClaimOptions
	out   []*Delivery
	taken map[string]bool // lanes (handler and key) in which this call has already leased a delivery

	firstAttempts bool // skip deliveries that were attempted before

	locks   *locks
	surplus []string // IDs of expired leases on the current page beyond the claim's limit
}

// pageResult summarizes one page of a claim.
type page struct {
	whole bool // no deliveries are due beyond this page
	stay  int  // deliveries that remain due because they cannot run yet
	lost  int  // candidates that concurrent claims leased first

	probed bool // some expired leases were skipped after probing for locks, which can take seconds
}

// run claims page by page, skipping past blocked deliveries. If the previous claim lost candidates to another
// process, it starts at a random offset to reduce contention.
func (c *claim) run(ctx context.Context) error {
	skip := 0
	if c.contended.Swap(false) {
		skip = c.opts.Limit * mrand.IntN(4)
	}
	for empty, size := 0, 0; empty < claimPages; {
		want := min(c.opts.Limit-len(c.out), claimLooks)
		size = max(size, want)
		before := len(c.out)
		p, err := c.page(ctx, skip, size, want)
		if err != nil {
			return err
		}
		if p.lost > 0 {
			c.contended.Store(true)
		}
		if len(c.out) == before { // the earliest deliveries may stay blocked for long, so read larger pages
			empty, size = empty+1, min(4*size, claimLooks)
		}
		more := want == claimLooks && len(c.out) > before // the limit spans several pages
		switch {
		case len(c.out) == c.opts.Limit, p.probed && len(c.out) > 0:
			return nil
		case p.whole && skip > 0:
			skip = 0 // only the deliveries skipped at the start remain
		case p.whole, p.stay == 0 && len(c.out) > 0 && !more:
			return nil
		default:
			skip += p.stay
		}
	}
	return nil
}

// claimPage reads size due deliveries at offset skip, and claims up to want of them.
func (c *claim) page(ctx context.Context, skip, size, want int) (page, error) {
	now := c.now()
	candidates, p, leave, err := c.candidates(ctx, now, skip, size, want)
	if err != nil || len(candidates) == 0 {
		return p, err
	}
	token := rand.Text()
	leaseErr := c.lease(ctx, candidates, now, token)
	leave()
	// Read the events only after leasing: until then an event can be purged or rolled back, and republished.
	events := func() (map[string]bson.Raw, error) {
		return c.eventsOf(ctx, mapped(candidates, func(d stored) string { return d.eventID }))
	}
	if leaseErr == nil { // after an error the lease may be applied late, so the read must wait for verifyLeases
		events = beside(events)
	}
	held, blocked, err := c.secondLook(ctx, candidates, now, token, leaseErr)
	found, eventsErr := events()
	if err != nil {
		return p, err
	}
	p.lost, p.stay = len(candidates)-len(held)-len(blocked), p.stay+len(blocked)
	if err := c.giveWay(ctx, blocked, now); err != nil {
		return p, err
	}
	if eventsErr != nil && len(held) > 0 {
		return p, eventsErr
	}
	err = c.keep(ctx, held, found)
	switch {
	case errors.Is(leaseErr, errPartialTakeover):
		p.whole, p.probed = false, true
	case p.lost > 0: // the lease write failed, so the missing candidates may still be due
		err = cmp.Or(err, leaseErr)
	}
	return p, err
}

// leaseCandidates leases the candidates with token. Those with an expired lease are written separately,
// because a crashed worker's transaction may still lock them.
func (c *claim) lease(ctx context.Context, candidates []stored, now time.Time, token string) error {
	var fresh, expired []string
	for _, d := range candidates {
		if d.status == processing {
			expired = append(expired, d.id)
		} else {
			fresh = append(fresh, d.id)
		}
	}
	if len(expired) == 0 {
		return c.take(ctx, fresh, now, token)
	}
	took := beside(func() (struct{}, error) { return struct{}{}, c.take(ctx, fresh, now, token) })
	takeoverErr := c.takeOver(ctx, expired, now, token)
	_, err := took()
	return cmp.Or(err, takeoverErr)
}

// leaseIfDue applies the updates in first, then leases the given deliveries that are still due. The due_at
// filter excludes deliveries that another claim has leased or finished.
func (c *claim) take(ctx context.Context, ids []string, now time.Time, token string, first ...mongo.WriteModel) error {
	if len(ids) == 0 {
		return nil
	}
	until := c.now().Add(c.opts.LeaseFor).Truncate(time.Millisecond)
	_, err := c.write(ctx, append(first, mongo.NewUpdateManyModel().SetFilter(kv("_id", in(ids), "due_at", kv("$lte", now))).
		SetUpdate(kv("$set", kv("status", processing, "token", token, "due_at", until), "$inc", kv("attempts", int64(1)))))...)
	return err
}

// leasedDelivery is a delivery that the current claim has leased but not yet returned.
type held struct {
	stored
	before stored // the document before this claim leased it
	view   *view  // nil if the delivery has no key
	why    block
}

// verifyLeases reads back which candidates token holds, along with their lanes, and separates those that may
// run from those that would break ordering. leaseErr is the result of the lease write; if its outcome is
// unknown, this read resolves it.
func (c *claim) secondLook(ctx context.Context, candidates []stored, now time.Time, token string, leaseErr error) (kept, blocked []held, err error) {
	if leaseErr != nil && !isOpen(leaseErr) && len(expiredOf(candidates)) == 0 { // a takeover makes several writes, and some may have been applied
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
	var loose []bson.D
	if len(unkeyed) > 0 {
		loose = append(loose, kv("_id", in(unkeyed), "token", token))
	}
	views, err := c.look(ctx, lanes, loose...)
	if err != nil {
		return nil, nil, err
	}
	found := make(map[string]stored, len(candidates))
	for _, v := range views {
		for _, d := range v.active {
			found[d.id] = d
		}
	}
	delete(views, "")
	for _, candidate := range candidates { // preserves the order, earliest due first
		h := held{stored: found[candidate.id], before: candidate, view: views[candidate.lane]}
		if h.token != token || h.status != processing {
			continue
		}
		if h.view != nil {
			c.taken[candidate.lane] = true
			h.why = h.view.blocks(h.stored, now)
		}
		if h.why == free {
			kept = append(kept, h)
		} else {
			blocked = append(blocked, h)
		}
	}
	if leaseErr == nil || len(kept) == 0 {
		return kept, blocked, nil
	}
	ends, err := c.ends(ctx, mapped(kept, func(h held) string { return h.id }), leaseErr)
	return slices.DeleteFunc(kept, func(h held) bool { return ends[h.id].token != token }), blocked, err
}

// releaseBlocked restores blocked deliveries to their state before the claim, including any expired lease. A
// pending delivery with an unfinished predecessor is also demoted to waiting.
func (c *claim) giveWay(ctx context.Context, blocked []held, now time.Time) error {
	var models []mongo.WriteModel
	var lanes []string
	for _, h := range blocked {
		back := kv("status", h.before.status, "due_at", h.before.dueAt)
		change := kv("$inc", kv("attempts", int64(-1)))
		if h.before.token != "" {
			back = append(back, kv("token", h.before.token)...)
		} else {
			change = append(change, kv("$unset", kv("token", ""))...)
		}
		models = append(models, mongo.NewUpdateOneModel().
			SetFilter(heldBy([]string{h.id}, h.token)).SetUpdate(append(change, kv("$set", back)...)))
		if h.why == behind && h.before.status == pending {
			models = append(models, demotion(h.id, now))
			lanes = append(lanes, h.lane)
		}
	}
	_, err := c.write(ctx, models...)
	c.front.lower(mapped(blocked, func(h held) time.Time { return h.before.dueAt })...)
	if err != nil {
		return err
	}
	return c.promoteHeads(ctx, lanes)
}

// acceptLeased adds the leased deliveries and their events to the claim's result. It dead-letters deliveries
// whose event is missing or malformed.
func (c *claim) keep(ctx context.Context, all []held, events map[string]bson.Raw) error {
	for _, h := range all {
		d := h.delivery()
		d.Token, d.looked, d.inherited = h.token, true, h.before.status == processing
		if h.view != nil {
			d.next, d.nextDue = h.view.next, h.view.due
		}
		if damage := d.event(events[h.eventID]); damage != "" {
			c.cfg.Logger.Error("outbox: dead-lettering malformed delivery", "delivery", d.ID, "reason", damage)
			if err := c.finish(ctx, []finish{{d: d, status: dead, cause: "damaged: " + damage}}); err != nil {
				return err
			}
			continue
		}
		c.out = append(c.out, d)
	}
	return nil
}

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

// ClaimOptions say what to claim and for how long.
type ClaimOptions struct {
	// Handlers are those whose deliveries are claimed, at least one.
	Handlers []string
	// Limit is the most deliveries. 0 is 10; negative, and more than 10,000, is refused.
	Limit int
	// LeaseFor is how long the leases last without Extend. 0 is 30 s; negative, and more
	// than a year, is refused.
	LeaseFor time.Duration
}

const (
	defaultClaim = 10
	mostClaimed  = 10_000
	leaseFor     = 30 * time.Second
	minLeaseFor  = 100 * time.Millisecond // leaves time to renew the lease
	maxLeaseFor  = 365 * 24 * time.Hour

	claimPages = 8    // pages in which all is blocked, until a claim gives up
	claimLooks = 1000 // deliveries in one page
)

// Claim leases deliveries that are due. If nothing is, it returns none, and no error. If it gets
// none because a command failed or timed out, it returns that error. It skips deliveries that an
// open transaction has locked.
//
// The longest due come first, as far as no other claimer is faster. Where much is due, a delivery
// that another process, or a session of the caller's own, makes due before all others may come
// a second after its turn.
//
// Of one handler and key it never gives two, nor one behind an unfinished one, nor any while
// another is under a live lease. So each handler gets the events of a key one after the other,
// in the order of their commits.
//
// A claim takes four commands as a rule, two of them side by side, and one when nothing is due.
// What waits costs nothing. Once a second it first looks for lanes that a crash has left behind.
// A delivery that cannot be read is buried at once. With an error it gives none, and what it
// has leased by then comes back when the leases end.
// Returns ErrInvalid if opts make no sense or ctx has an open transaction.
func (s *Store) Claim(ctx context.Context, opts ClaimOptions) ([]*Delivery, error) {
	if err := opts.valid(); err != nil {
		return nil, err
	}
	ds, _, err := s.claim(ctx, opts, false)
	return ds, err
}

// claim is Claim for valid options. With firstAttempts it leaves out retries. more reports that another
// claim would probably find due deliveries too.
func (s *Store) claim(ctx context.Context, opts ClaimOptions, firstAttempts bool) (_ []*Delivery, more bool, err error) {
	if ctx, err = s.alone(ctx); err != nil {
		return nil, false, err
	}
	s.repairIfDue(ctx)
	opts.Limit, opts.LeaseFor = cmp.Or(opts.Limit, defaultClaim), cmp.Or(opts.LeaseFor, leaseFor)
	c := &claim{Store: s, opts: opts, firstAttempts: firstAttempts, taken: map[string]bool{}, locks: &s.front.of(opts.Handlers).locks}
	c.locks.expire()
	err = c.run(ctx)
	if err != nil && len(c.out) > 0 { // a caller that gets an error would let these wait for the end of their leases
		c.cfg.Logger.Warn("outbox: a claim ended early", "claimed", len(c.out), "error", err)
		err = nil
	}
	return c.out, len(c.out) == opts.Limit || len(c.out) > 0 && c.contended.Load(), wrapErr("claim", err)
}

func (o ClaimOptions) valid() error {
	switch {
	case o.Limit < 0:
		return invalid("ClaimOptions.Limit", "is negative")
	case o.Limit > mostClaimed:
		return invalid("ClaimOptions.Limit", fmt.Sprintf("is above %d", mostClaimed))
	case o.LeaseFor < 0:
		return invalid("ClaimOptions.LeaseFor", "is negative")
	case o.LeaseFor > maxLeaseFor:
		return invalid("ClaimOptions.LeaseFor", "is above a year")
	}
	return validHandlers("ClaimOptions.Handlers", o.Handlers)
}

// claim is one call of Claim. It works page by page. For each it chooses deliveries by the index
// claim (due.go) and leases them. Then it looks at their lanes, and gives back what may not run.
// The look comes second, so that of two claims that overlap at least one sees the other's lease.
type claim struct {
	*Store
	opts  ClaimOptions
	out   []*Delivery
	taken map[string]bool // lanes of which this call has leased one, or tried to

	firstAttempts bool // it leaves out retries

	locks   *locks
	surplus []string // expired leases of the current page that exceed the limit
}

// page is what a claim has learned from one page.
type page struct {
	whole bool // nothing more was due than what it looked at
	stay  int  // how many are still due, because they are blocked
	lost  int  // how many others took

	probed bool // a takeover left expired leases behind, which takes seconds on a slow server
}

// run claims page after page, as long as blocked deliveries use up the limit. After it met
// other claimers it begins somewhere behind the front, where there may be fewer.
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
		if len(c.out) == before { // what stands in front may be blocked for long
			empty, size = empty+1, min(4*size, claimLooks)
		}
		more := want == claimLooks && len(c.out) > before // the limit is larger than a page
		switch {
		case len(c.out) == c.opts.Limit, p.probed && len(c.out) > 0:
			return nil
		case p.whole && skip > 0:
			skip = 0 // what is left is in front
		case p.whole, p.stay == 0 && len(c.out) > 0 && !more:
			return nil
		default:
			skip += p.stay
		}
	}
	return nil
}

// page claims up to want deliveries of the next size that are due behind skip others.
func (c *claim) page(ctx context.Context, skip, size, want int) (page, error) {
	now := c.now()
	candidates, p, leave, err := c.candidates(ctx, now, skip, size, want)
	if err != nil || len(candidates) == 0 {
		return p, err
	}
	token := rand.Text()
	leaseErr := c.lease(ctx, candidates, now, token)
	leave()
	// Until its delivery is leased, an event can be purged or rolled back, and be published again.
	events := func() (map[string]bson.Raw, error) {
		return c.eventsOf(ctx, mapped(candidates, func(d stored) string { return d.eventID }))
	}
	if leaseErr == nil { // else the lease may be applied as late as the second look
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
	case p.lost > 0: // after a failed lease they may still be due
		err = cmp.Or(err, leaseErr)
	}
	return p, err
}

// lease takes candidates. Those whose last lease has expired may be locked, and are taken separately.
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

// take leases those of ids that are still due, after some other updates. One that another has leased
// is due later, and one that was finished is never due.
func (c *claim) take(ctx context.Context, ids []string, now time.Time, token string, first ...mongo.WriteModel) error {
	if len(ids) == 0 {
		return nil
	}
	until := c.now().Add(c.opts.LeaseFor).Truncate(time.Millisecond)
	_, err := c.write(ctx, append(first, mongo.NewUpdateManyModel().SetFilter(kv("_id", in(ids), "due_at", kv("$lte", now))).
		SetUpdate(kv("$set", kv("status", processing, "token", token, "due_at", until), "$inc", kv("attempts", int64(1)))))...)
	return err
}

// held is a delivery that this claim has leased.
type held struct {
	stored
	before stored // what it was when it was chosen
	view   *view  // of its lane; nil if it has none
	why    block
}

// secondLook reads back what this claim has leased, and with it the lanes, and decides what
// it may keep. leaseErr is how the lease has ended: after a lost reply this tells what landed.
func (c *claim) secondLook(ctx context.Context, candidates []stored, now time.Time, token string, leaseErr error) (kept, blocked []held, err error) {
	if leaseErr != nil && !isOpen(leaseErr) && len(expiredOf(candidates)) == 0 { // a takeover has several writes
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
	for _, candidate := range candidates { // in their order, the longest due first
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

// giveWay puts blocked deliveries back as they were chosen, with the lease of a worker that
// crashed, if they had one. One that stands behind an unfinished one has to wait again.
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

// keep gives out what is held, with its event.
func (c *claim) keep(ctx context.Context, all []held, events map[string]bson.Raw) error {
	for _, h := range all {
		d := h.delivery()
		d.Token, d.looked, d.inherited = h.token, true, h.before.status == processing
		if h.view != nil {
			d.next, d.nextDue = h.view.next, h.view.due
		}
		if damage := d.event(events[h.eventID]); damage != "" {
			c.cfg.Logger.Error("outbox: a delivery is buried, it cannot be read", "delivery", d.ID, "reason", damage)
			if err := c.finish(ctx, []finish{{d: d, status: dead, cause: "damaged: " + damage}}); err != nil {
				return err
			}
			continue
		}
		c.out = append(c.out, d)
	}
	return nil
}

package mongostore

import (
	"cmp"
	"context"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/document"
	"github.com/execstore/mongostore/internal/mongox"
	"github.com/execstore/mongostore/internal/rawbson"
	"github.com/execstore/mongostore/internal/texts"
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

// shallowPage is the smallest page after which the next one is read with the cheaper projection.
const shallowPage = 100

// duePage is the result of one query for due executions, and of the write that claims them.
type duePage struct {
	leases   []*Lease
	found    int     // executions that look due
	wanted   int     // those that the write named
	changed  bool    // one was repaired in a way that may have made other entries of it due
	from, to float64 // the due_at of the first and of the last that were found
	more     bool    // others may be due, before or after them
	last     bool    // none is due after them

	shallow bool // it was large, and each execution had one entry

	timedOut bool     // a write did
	locked   []string // the executions that such a write named and did not get
}

// claimPage reads one page of the queue, and claims the executions on it that have pending entries.
func (s *Store) claimPage(ctx context.Context, c *claim, line document.Line) (p duePage, err error) {
	docs, err := s.find(ctx, document.Due(s.now(), c.terms.Definitions, line))
	if line.Backwards {
		slices.Reverse(docs)
	}
	if p.found = len(docs); p.found > 0 {
		p.from, _ = document.ReadSeconds(docs[0].Lookup("due_at"))
		p.to, _ = document.ReadSeconds(docs[p.found-1].Lookup("due_at"))
	}
	var pending []candidate
	if err == nil {
		pending, p.locked, err = s.clearTheWay(ctx, docs)
	}
	p.shallow = len(pending) >= shallowPage && !slices.ContainsFunc(pending, candidate.hasSeveral)
	p.last = p.found < line.Limit && len(pending) <= c.limit
	p.more = !p.last || line.From > 0 || line.Skip > 0
	pending = pending[:min(len(pending), c.limit)]
	p.wanted = len(pending)
	p.changed = slices.ContainsFunc(pending, candidate.isDamaged) || p.wanted == 0 && slices.ContainsFunc(docs, document.IsSplit)

	named := make([]*Lease, len(pending))
	for i, one := range pending {
		named[i] = one.Lease
		if line.Shallow && one.hasSeveral() {
			pending[i].read = false // it may have more than the query shipped
		}
	}
	if err == nil {
		terms := c.terms
		terms.Queued = terms.Relay && (len(pending) > c.idle || slices.ContainsFunc(pending, candidate.followsCrash))
		p.leases, err = s.takeSome(ctx, pending, terms)
	}
	if p.timedOut = isUnclaimed(err) && mongo.IsTimeout(err); p.timedOut {
		p.locked = append(p.locked, executionIDs(notTaken(named, p.leases))...)
	}
	return p, err
}

// candidate is an execution that a look has found, and what it owes by then.
type candidate struct {
	*Lease
	read    bool // that is all it owes, and can be taken as it was read
	damaged bool // it has an entry that cannot be read
}

func (c candidate) isDamaged() bool { return c.damaged }

// hasSeveral reports whether it has as many events or spawns as the cheaper projection ships.
func (c candidate) hasSeveral() bool {
	return max(len(c.Outbox), len(c.Spawns)) >= document.ShallowEntries
}

// followsCrash is true of a possible suspect, which may keep the leases claimed with it from starting.
func (c candidate) followsCrash() bool { return c.Token != "" || c.crashed }

// clearTheWay gives those that owe something now. The others leave the front of the line: what owes
// nothing yet, what is held for long, and for good what is no execution, because no call could name it.
// locked are those that could not leave it in time.
func (s *Store) clearTheWay(ctx context.Context, docs []bson.Raw) (owing []candidate, locked []string, err error) {
	now := s.now()
	var others []string
	for _, doc := range docs {
		id, ok := doc.Lookup("_id").StringValueOK()
		if !ok || id == "" {
			if err := s.buryStranger(ctx, doc.Lookup("_id")); err != nil {
				return nil, nil, err
			}
			continue
		}
		held := document.LeaseOf(doc)
		l, misfits := s.lease(id, doc, now)
		n := len(l.Outbox) + len(l.Spawns)
		switch {
		case held.Ends && held.Until > now, n+len(l.Timers)+len(misfits) == 0:
			others = append(others, id)
		default:
			simple, lease := len(misfits)+len(l.Timers) == 0 && !l.more && n <= document.QuickEntries, doc.Lookup("lease")
			free := rawbson.Missing(lease) && lease.Type != bson.TypeUndefined // which MongoDB 8 does not take for null
			owing = append(owing, candidate{l, simple && free, len(misfits) > 0})
		}
	}
	if len(others) == 0 {
		return owing, nil, nil
	}
	if err = s.mend(ctx, others, now); len(owing) == 0 && mayHaveLanded(err) {
		if err := s.awaitWrites(ctx); err != nil { // a slow server gets more time then
			return nil, nil, err
		}
		err = s.mend(ctx, others, now)
	}
	if mongo.IsTimeout(err) {
		locked, err = others, unclaimedError{err}
	}
	if len(owing) > 0 {
		err = nil // the others are read again
	}
	return owing, locked, err
}

// mend lets executions look due at the time at which they owe something next.
func (s *Store) mend(ctx context.Context, ids []string, now float64) error {
	for _, some := range mongox.SplitBatches(ids, idSize) {
		if _, err := s.updateUnlessLocked(ctx, document.AnyID(some), s.rules.Mend(now)); err != nil {
			return err
		}
	}
	return nil
}

// buryStranger takes a document out of the line that is no execution.
func (s *Store) buryStranger(ctx context.Context, id bson.RawValue) error {
	damage := &DamagedError{ExecutionID: id.String(), Field: "_id", Reason: "is " + rawbson.TypeName(id) + ", not a string"}
	s.reportDamage(damage)
	filter, update := document.BuryDocument(id, texts.OfError(damage), s.now())
	_, err := s.updateTwice(ctx, filter, update)
	return err
}

const (
	claimSpread = 64  // pages from the head of the queue over which competing claimers spread
	offHeadFor  = 5.0 // seconds after which a claimer returns to the head, so that the oldest work is not left
)

// queuePlace is where in the queue of due executions a claimer reads next. That is the head, until another
// claimer takes part of its page. It then skips a random number of pages and continues from there, so
// competing claimers seldom want the same executions. The zero value is the head.
type queuePlace struct {
	mu    sync.Mutex
	at    document.Line
	left  float64 // when it left the head, by the store's clock
	pages int     // a guess at the length of the queue, up to claimSpread; 0: none
}

// line is the next page.
func (q *queuePlace) line(now float64, limit int) document.Line {
	q.mu.Lock()
	defer q.mu.Unlock()
	if now-q.left > offHeadFor {
		q.at = document.Line{Shallow: q.at.Shallow}
	}
	q.at.Limit = limit
	return q.at
}

// move records what became of a page, and returns the next one.
func (q *queuePlace) move(now float64, read document.Line, page duePage, limit int) document.Line {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.at = q.next(read, page, limit)
	q.at.Shallow = page.shallow
	if read.From == 0 && read.Skip == 0 {
		q.left = now
	}
	q.at.Limit = limit
	return q.at
}

func (q *queuePlace) next(read document.Line, page duePage, limit int) document.Line {
	switch {
	case page.found == 0 && read.From == 0: // it has skipped past the end
		pages := read.Skip / limit / 2
		if read.Skip > 0 {
			q.pages = max(pages, 1)
		}
		return document.Line{Skip: pages * limit}
	case page.last || read.Backwards || len(page.locked) > 0: // the next query leaves out locked executions
		return document.Line{}
	case len(page.leases) < page.wanted:
		pages := cmp.Or(q.pages, claimSpread)
		q.pages = min(pages+1+pages/4, claimSpread)
		return document.Line{Skip: limit * (1 + rand.IntN(pages))}
	case read.From == 0 && read.Skip == 0, page.from == page.to: // equal times do not tell where to continue
		return document.Line{From: read.From, Skip: read.Skip}
	}
	return document.Line{From: page.to}
}

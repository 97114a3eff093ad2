package mongostore

import (
	"context"
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/document"
	"github.com/execstore/mongostore/internal/mongox"
	"github.com/execstore/mongostore/internal/rawbson"
	"github.com/execstore/mongostore/internal/texts"
)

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

package mongostore

import (
	"cmp"
	"context"
	"math/rand/v2"
	"slices"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/batch"
	"github.com/execstore/mongostore/internal/document"
	"github.com/execstore/mongostore/internal/rawbson"
	"github.com/execstore/mongostore/internal/texts"
)

// ClaimOptions say how much to claim and for how long.
type ClaimOptions struct {
	// Limit is the most executions to claim. 0 is 10; negative is refused.
	Limit int
	// LeaseFor is how long the leases last without Extend. 0 is 30 s; negative is refused.
	LeaseFor time.Duration
}

const (
	defaultClaim    = 10
	defaultLeaseFor = 30 * time.Second
	claimWindow     = 1000 // executions that one look finds at most
	claimRuns       = 4    // tries to take something while others take the same
	claimsAside     = 20   // claims that begin anywhere after others were met
	claimPlaces     = 32   // times the limit: how far from the front that may be
)

// Claim takes leases on executions that are due, the longest due first as far as no
// other claimer is faster, at most opts.Limit; none is no error. Two claims never
// hold one execution at the same time, as long as their clocks differ by no more than
// a quarter of LeaseFor. An entry that cannot be read is buried at once, with the
// reason, and told to Config.OnDamaged. Two round trips in the steady state.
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
	ctx, err = refuseTransaction(ctx)
	if err != nil {
		return nil, err
	}
	leases, err := s.claim(ctx, min(cmp.Or(opts.Limit, defaultClaim), maxLimit/claimPlaces), until)
	return leases, wrapErr("claim", "", err)
}

// claim is claimDue, repeated with a longer timeout where the server may be slow.
func (s *Store) claim(ctx context.Context, limit int, until float64) (leases []*Lease, err error) {
	for range claimRuns {
		if leases, err = s.claimDue(ctx, limit, until); err != nil && !isUnclaimed(err) {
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

// claimDue leases the executions that have been due longest. It recomputes a stale due_at and then reads
// more, from both ends of the queue in turn, so that many stale executions cannot hide a due one.
func (s *Store) claimDue(ctx context.Context, limit int, until float64) ([]*Lease, error) {
	line, err := s.placeInLine(ctx, limit)
	if err != nil {
		return nil, err
	}
	var unclaimed error
	for runs, mended := 0, 0; runs < claimRuns; {
		docs, err := s.find(ctx, document.Due(s.now(), line))
		if err != nil {
			return nil, err
		}
		if line.Backwards {
			slices.Reverse(docs)
		}
		var leases []*Lease
		owing, err := s.clearTheWay(ctx, docs)
		if err == nil {
			leases, err = s.takeSome(ctx, someOf(owing, limit, runs > 0), until)
		}
		if unclaimed = nil; isUnclaimed(err) {
			unclaimed, err = err, nil
		}
		all := len(docs) < line.Limit && line.From == 0
		switch {
		case err != nil || len(leases) > 0:
			return leases, err
		case all && (len(owing) == 0 || len(owing) <= limit && mongo.IsTimeout(unclaimed)):
			return nil, unclaimed
		case len(owing) > 0 || unclaimed != nil: // others were faster, or have a lock
			runs++
			line = document.Line{Limit: min(8*limit, max(limit, claimWindow))}
		default:
			mended++
			line = document.Line{Backwards: mended%2 == 0, Limit: min(4*line.Limit, max(limit, claimWindow))}
		}
	}
	return nil, unclaimed
}

// someOf are the first, or a run that begins anywhere: many that all want the first come home empty.
func someOf(owing []candidate, limit int, anywhere bool) []candidate {
	from := 0
	if more := len(owing) - limit; anywhere && more > 0 {
		from = rand.IntN(more + 1)
	}
	return owing[from:min(from+limit, len(owing))]
}

// placeInLine is the front, as a rule. After a claim has met others, the next ones begin anywhere among
// the first, because many that begin at the front take the same.
func (s *Store) placeInLine(ctx context.Context, limit int) (document.Line, error) {
	line := document.Line{Limit: limit}
	if s.aside.Load() <= 0 || s.aside.Add(-1)%16 == 0 {
		return line, nil
	}
	docs, err := s.find(ctx, document.DueAt(s.now(), rand.IntN(claimPlaces*limit)))
	if err == nil && len(docs) > 0 {
		line.From, _ = document.ReadSeconds(docs[0].Lookup("due_at"))
	}
	return line, err
}

// candidate is an execution that a look has found, and what it owes by then.
type candidate struct {
	*Lease
	read bool // that is all it owes, and can be taken as it was read
}

// clearTheWay gives those that owe something now. The others leave the front of the line: what owes
// nothing yet, what is held for long, and for good what is no execution, because no call could name it.
func (s *Store) clearTheWay(ctx context.Context, docs []bson.Raw) (owing []candidate, err error) {
	now := s.now()
	var others []string
	for _, doc := range docs {
		id, ok := doc.Lookup("_id").StringValueOK()
		if !ok || id == "" {
			if err := s.buryStranger(ctx, doc.Lookup("_id")); err != nil {
				return nil, err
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
			simple, lease := len(misfits)+len(l.Timers) == 0 && !l.more && n <= quickEntries, doc.Lookup("lease")
			free := rawbson.Missing(lease) && lease.Type != bson.TypeUndefined // which MongoDB 8 does not take for null
			owing = append(owing, candidate{l, simple && free})
		}
	}
	if len(others) == 0 {
		return owing, nil
	}
	err = s.mend(ctx, others, now)
	if len(owing) > 0 {
		return owing, nil // the others are looked at again
	}
	if !mayHaveLanded(err) {
		return nil, err
	}
	if err := s.awaitWrites(ctx); err != nil { // a slow server gets more time then
		return nil, err
	}
	if err = s.mend(ctx, others, now); mongo.IsTimeout(err) {
		err = unclaimedError{err}
	}
	return nil, err
}

// mend lets executions look due at the time at which they owe something next.
func (s *Store) mend(ctx context.Context, ids []string, now float64) error {
	for _, some := range batch.Split(ids, idSize) {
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

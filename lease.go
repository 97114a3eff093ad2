package mongostore

import (
	"context"
	"encoding/json"
	"math"
	"slices"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/document"
	"github.com/execstore/mongostore/internal/mongox"
	"github.com/execstore/mongostore/internal/rawbson"
	"github.com/execstore/mongostore/internal/texts"
)

// The document of an execution holds the right to deliver what it owes. The token of a lease is in
// the filter of every write under it, so that who was slow and lost it can change nothing any more.

// Lease is the right to deliver what one execution owes, until a time. It is plain
// data and may travel. One goroutine at a time may use it.
type Lease struct {
	// ExecutionID is the execution; Token fences every write under this lease.
	ExecutionID, Token string
	// DefinitionID is that of the execution when it was claimed.
	DefinitionID string
	// Until is when the lease ends, by Config.Clock. At that very instant it has ended.
	// Until somebody else claims, its holder's writes are honoured all the same.
	Until time.Time
	// Attempt counts the claims of the first entry, 1 the first: a holder that died
	// counts too.
	Attempt int
	// Spawns, Outbox and Timers are what to deliver, in this order and each in its own,
	// at most 100 of a kind: an execution with more is due again after Complete.
	Outbox []OutboxEntry
	Spawns []SpawnEntry
	Timers []Timer

	more    bool  // there is more than it carries
	untimed bool  // no timer that a relay delivers was armed when it was claimed
	compact bool  // its document had no space for an ordinary one
	single  bool  // its token stands in one document only
	version int64 // of the execution, when it was read

	failingSince time.Time // since when the handler of the first entry returns errors; zero: it does not
	stuckSince   time.Time // since when it is tried in vain; zero: not known
	deaths       int       // holders in a row that died, or lost the lease, before this one
	crashed      bool      // a lease before this one expired, whether or not that counted
	queued       bool      // a crash does not count against it yet
	excused      int       // earlier attempts that ended while they were queued

	split  bool   // the document also keeps the attempts of an entry that the lease does not carry
	passed *Lease // the spawns and events that its timer passes; nil: it passes none
}

// lease reads one document that is held, and apart what in it cannot be read.
func (s *Store) lease(id string, doc bson.Raw, now float64) (l *Lease, misfits []document.Misfit) {
	work := s.rules.Work(doc, now)
	l, misfits = s.leaseWith(id, doc, document.LeaseOf(doc), work)
	if work.Passed != nil {
		state, _ := document.PassedLease(doc)
		state.Token = l.Token
		l.passed, _ = s.leaseWith(id, doc, state, *work.Passed) // malformed events wait for their own turn
	}
	return l, misfits
}

// leaseWith makes a lease that carries work.
func (s *Store) leaseWith(id string, doc bson.Raw, held document.Lease, work document.Work) (l *Lease, misfits []document.Misfit) {
	l = &Lease{
		ExecutionID: id, Token: held.Token, Until: document.Time(held.Until), Attempt: max(held.Attempts, 1),
		more: work.More, split: work.Split, untimed: work.NoTimers || !s.rules.Relayed.Has(document.Timers),
		deaths: held.Deaths, crashed: held.Crashed, queued: held.Queued, excused: held.Excused,
	}
	l.DefinitionID, _ = rawbson.Text(doc.Lookup("definition_id"))
	l.version, _ = rawbson.WholeNumber(doc.Lookup("version"))
	if held.Fails {
		l.failingSince = document.Time(held.Since)
	}
	if held.Stuck != 0 {
		l.stuckSince = document.Time(held.Stuck)
	}
	misfits = work.Misfits
	l.Spawns = readEach(id, document.Spawns, work.Spawns, &misfits, func(r *document.Reader, entry bson.Raw) SpawnEntry {
		e := readSpawnEntry(r, entry)
		if e.ParentID != id {
			r.Damaged("spawns.parent_id", "is not the execution that holds it")
		}
		return e
	})
	l.Outbox = readEach(id, document.Outbox, work.Outbox, &misfits, func(r *document.Reader, entry bson.Raw) OutboxEntry {
		e := s.readOutboxEntry(r, entry)
		if e.codec == nil && !json.Valid(e.Event) {
			r.Damaged("outbox.event", "is not JSON")
		}
		return e
	})
	for _, t := range work.Timers {
		path := decodePath(t.Field)
		if !slices.Contains(pathNames(path), t.Field) {
			damage := document.Damage{Field: "timers." + t.Field, Reason: "is a key that no path encodes to"}
			misfits = append(misfits, document.Misfit{Damage: damage, Kind: document.Timers, Name: t.Field})
			continue
		}
		l.Timers = append(l.Timers, Timer{ExecutionID: id, Path: path, FireAt: document.Time(t.At), carried: t.Carried})
	}
	l.sign()
	return l, misfits
}

// readEach reads entries of a kind, and adds those that cannot be read to the misfits.
func readEach[E any](id string, kind document.Kind, values []bson.RawValue, misfits *[]document.Misfit, read func(*document.Reader, bson.Raw) E) (entries []E) {
	for _, v := range values {
		r := document.Read(id, nil)
		entry, ok := v.DocumentOK()
		if !ok {
			r.Damaged(kind.Field(), "holds "+rawbson.TypeName(v)+", not a document")
		}
		if e := read(r, entry); r.Damage == nil {
			entries = append(entries, e)
		} else {
			*misfits = append(*misfits, document.Misfit{Damage: *r.Damage, Kind: kind, Value: v})
		}
	}
	return entries
}

// sign gives the entries their token and their attempt. Only the first one was tried before.
func (l *Lease) sign() {
	attempt := l.Attempt
	for i := range l.Spawns {
		l.Spawns[i].Token, l.Spawns[i].Attempt, attempt = l.Token, attempt, 1
	}
	for i := range l.Outbox {
		l.Outbox[i].Token, l.Outbox[i].Attempt, attempt = l.Token, attempt, 1
	}
	for i := range l.Timers {
		l.Timers[i].Token, l.Timers[i].Attempt, attempt = l.Token, attempt, 1
	}
}

// entries gives all entries in the order of delivery: children, events, timers. So a child exists
// before the event for it.
func (l *Lease) entries() []Entry {
	all := make([]Entry, 0, l.size())
	for _, e := range l.Spawns {
		all = append(all, e)
	}
	for _, e := range l.Outbox {
		all = append(all, e)
	}
	for _, e := range l.Timers {
		all = append(all, e)
	}
	return all
}

// charged is how many attempts before this one may count against the first entry.
func (l *Lease) charged() int { return max(l.Attempt-1-l.excused, 0) }

// size is the number of entries.
func (l *Lease) size() int { return len(l.Spawns) + len(l.Outbox) + len(l.Timers) }

// onlyEvents reports whether a few events are all that the execution owed when it was claimed.
func (l *Lease) onlyEvents() bool {
	return !l.more && len(l.Spawns)+len(l.Timers) == 0 && len(l.Outbox) <= document.QuickEntries
}

func (l *Lease) valid() error {
	if l == nil {
		return invalid("Lease", "is nil")
	}
	if err := validText("Lease.ExecutionID", l.ExecutionID); err != nil {
		return err
	}
	return validText("Lease.Token", l.Token)
}

// Complete acks every entry that l carries and frees it, in one update; what was
// acked before is no error, and a timer that was armed again after that ack stays. An
// entry that was buried and requeued meanwhile is acked too: take what you bury out of
// l. If somebody without the Token has buried an entry meanwhile, its dead letter is
// removed, because it was delivered. A lease that has ended but that nobody took is honoured.
// Returns ErrLeaseLost, and nothing is changed, if the token does not hold it.
// Returns ErrInvalid if l has no id or no token, or ctx has an open transaction.
func (s *Store) Complete(ctx context.Context, l *Lease) error {
	return s.under(ctx, "complete", l, func(float64) handover { return handover{acked: keysOf(l.entries()), lease: document.NoLease} })
}

// Release frees l as if it had never been claimed: the attempt does not count.
// Returns ErrLeaseLost, and nothing is changed, if the token does not hold it.
// Returns ErrInvalid if l has no id or no token, or ctx has an open transaction.
func (s *Store) Release(ctx context.Context, l *Lease) error {
	return s.under(ctx, "release", l, func(now float64) handover { return released(s.rulesFor(l), now, nil) })
}

// Retry gives l up and keeps the execution back for the given time, rounded to the
// microsecond; 0 and less make it due at once. The attempt counts. cause, which may
// be nil, stays beside the count for operators.
// Returns ErrLeaseLost, and nothing is changed, if the token does not hold it.
// Returns ErrInvalid if l has no id or no token, after is beyond the year 9999, or ctx
// has an open transaction.
func (s *Store) Retry(ctx context.Context, l *Lease, after time.Duration, cause error) error {
	if now, err := s.soundNow(); err == nil && !document.FitsSeconds(now+after.Seconds()) {
		return invalid("after", "reaches beyond the year 9999")
	}
	return s.under(ctx, "retry", l, func(now float64) handover { return retried(s.rulesFor(l), now, after, cause, nil, keysOf(l.entries())) })
}

// released is the handover that acks some entries and leaves the rest as if it had not been claimed.
func released(rules *document.Rules, now float64, acked []document.Key) handover {
	return handover{acked: acked, lease: rules.Released(now), released: true}
}

// retried is the handover that acks some entries and backs off for those that may have failed.
func retried(rules *document.Rules, now float64, after time.Duration, cause error, acked, failed []document.Key) handover {
	until := now + math.Max(after.Seconds(), 0)
	return handover{
		acked: acked, lease: rules.Retried(now, until, texts.OfError(cause), failed),
		compact: document.RetriedCompact(now, until, len(acked) > 0),
	}
}

// retriedPassable is retried for an event or a spawn whose backoff does not hold back timers.
func retriedPassable(rules *document.Rules, now float64, after time.Duration, cause error, acked, failed []document.Key) handover {
	until := now + math.Max(after.Seconds(), 0)
	return handover{
		acked: acked, lease: rules.RetriedPassable(now, until, texts.OfError(cause), failed), splits: true,
		compact: document.RetriedCompact(now, until, len(acked) > 0),
	}
}

// under does one update that the token of l must hold.
func (s *Store) under(ctx context.Context, what string, l *Lease, made func(now float64) handover) error {
	if err := l.valid(); err != nil {
		return err
	}
	ctx, err := refuseTransaction(ctx)
	if err != nil {
		return err
	}
	now, err := s.soundNow()
	if err != nil {
		return err
	}
	lost, err := s.handOver(ctx, []*Lease{l}, []handover{made(now)}, now)
	if err == nil && len(lost) > 0 {
		err = &LeaseLostError{IDs: []string{l.ExecutionID}}
	}
	s.wakeRelays(l.ExecutionID, nil, now)
	return wrapErr(what+" the lease of", l.ExecutionID, err)
}

// Extend makes l last for d from now, and never shortens it: l.Until moves to the
// later end. A lease that has ended but that nobody took is extended too.
// Returns ErrLeaseLost, and nothing is changed, if the token does not hold it.
// Returns ErrInvalid if l has no id or no token, d is not positive or reaches beyond
// the year 9999, or ctx has an open transaction.
func (s *Store) Extend(ctx context.Context, l *Lease, d time.Duration) error {
	if err := l.valid(); err != nil {
		return err
	}
	until, err := s.leaseEnd("LeaseFor", d)
	if err != nil {
		return err
	}
	ctx, err = refuseTransaction(ctx)
	if err != nil {
		return err
	}
	lost, err := s.extend(ctx, []*Lease{l}, until)
	if err == nil && len(lost) > 0 {
		err = &LeaseLostError{IDs: []string{l.ExecutionID}}
	}
	if end := document.Time(until); err == nil && end.After(l.Until) {
		l.Until = end
	}
	return wrapErr("extend the lease of", l.ExecutionID, err)
}

// leaseEnd is d, which field gives, from now.
func (s *Store) leaseEnd(field string, d time.Duration) (float64, error) {
	now, err := s.soundNow()
	switch {
	case err != nil:
		return 0, err
	case d <= 0:
		return 0, invalid(field, "is not positive")
	case !document.FitsSeconds(now + d.Seconds()):
		return 0, invalid(field, "reaches beyond the year 9999")
	}
	return now + d.Seconds(), nil
}

// extend moves the ends of many leases, in one update as a rule, and names those that are lost.
func (s *Store) extend(ctx context.Context, leases []*Lease, until float64) (lost []*Lease, err error) {
	for _, some := range mongox.SplitBatches(leases, func(l *Lease) int { return idSize(l.ExecutionID) }) {
		gone, err := s.extendBatch(ctx, some, until)
		if err != nil {
			return nil, err
		}
		lost = append(lost, gone...)
	}
	return lost, nil
}

func (s *Store) extendBatch(ctx context.Context, leases []*Lease, until float64) (lost []*Lease, err error) {
	ids, tokens := make([]string, len(leases)), make([]string, len(leases))
	for i, l := range leases {
		ids[i], tokens[i] = l.ExecutionID, l.Token
	}
	slices.Sort(tokens)
	held := document.HeldByAny(ids, slices.Compact(tokens))
	bounded, cancel := s.bounded(ctx)
	res, err := s.executions.UpdateMany(bounded, held, document.Extend(until))
	cancel()
	if err != nil || res.MatchedCount == int64(len(leases)) {
		return nil, err
	}
	docs, err := s.find(ctx, document.Query{Filter: held, Fields: document.TokenOnly})
	if err != nil {
		return nil, err
	}
	by := make(map[string]string, len(docs))
	for _, doc := range docs {
		id, _ := doc.Lookup("_id").StringValueOK()
		by[id] = document.LeaseOf(doc).Token
	}
	for _, l := range leases {
		if by[l.ExecutionID] != l.Token {
			lost = append(lost, l)
		}
	}
	return lost, nil
}

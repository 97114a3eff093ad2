package mongostore

import (
	"bytes"
	"context"
	"strconv"
	"strings"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/cursor"
	"github.com/execstore/mongostore/internal/document"
	"github.com/execstore/mongostore/internal/rawbson"
)

// Inspection is one whole document, for operators and tests.
type Inspection struct {
	// Summary is its row; Summary.Err tells of damage anywhere in the document, and
	// what could be read is there all the same.
	Summary Summary
	// Data is the snapshot as the codec made it: JSON, unless Config.Codec is another.
	Data []byte
	// Outbox, Spawns and Timers are what it owes, in order.
	Outbox []OutboxEntry
	Spawns []SpawnEntry
	Timers []Timer
	// Dead are the entries that were given up, in the order of burial.
	Dead []DeadLetter
	// Trace are the kept steps, oldest first; ReadTrace decodes them by json tags too.
	Trace []bson.Raw
	// Processed counts the event ids kept; Bytes is the size of the document.
	Processed, Bytes int
	// LeasedUntil is the end of the lease that somebody holds, also when it has passed;
	// zero: free, or backing off.
	LeasedUntil time.Time
	// Stuck describes its failing or long-running entry, as Store.Stuck does; nil if it has none.
	Stuck *Stuck
}

// Inspect reads one whole document, in one round trip. It reads what a damaged one
// still tells, with Summary.Err set, and also what AppendTrace made before any
// commit, with Version 0.
// Returns ErrNotFound if there is nothing under id.
// Returns ErrInvalid if id is not valid.
func (s *Store) Inspect(ctx context.Context, id string) (*Inspection, error) {
	doc, err := s.read(outside(ctx), "inspect", id, bson.D{})
	if err != nil {
		return nil, err
	}
	return s.inspection(id, doc), nil
}

func (s *Store) inspection(id string, doc bson.Raw) *Inspection {
	r := document.Read(id, doc)
	in := &Inspection{Summary: Summary{ID: id}, Bytes: len(doc)}
	if !r.IsStub() {
		in.Summary = summarize(r)
		in.Data, _ = r.Snapshot()
	}
	for _, entry := range r.Documents("outbox") {
		in.Outbox = append(in.Outbox, s.readOutboxEntry(r, entry))
	}
	for _, entry := range r.Documents("spawns") {
		in.Spawns = append(in.Spawns, readSpawnEntry(r, entry))
	}
	in.Timers = timersOf(id, r.Armed())
	for _, step := range r.Documents("trace") {
		in.Trace = append(in.Trace, bytes.Clone(step))
	}
	for _, l := range s.lettersOf(doc) {
		in.Dead = append(in.Dead, l.letter)
	}
	in.Processed = len(r.Values("processed"))
	if lease := document.LeaseOf(doc); lease.Ends && lease.Token != "" {
		in.LeasedUntil = document.Time(lease.Until)
	}
	in.Stuck = s.stuckOn(id, doc)
	if in.Summary.Err == nil {
		in.Summary.Err = damageOf(r)
	}
	return in
}

// Stats counts what executions owe.
type Stats struct {
	// Pending counts executions that owe something, now or later, leased and backing
	// off included.
	Pending int64
	// Due counts those that a claim could take now.
	Due int64
	// Leased counts those that somebody holds now.
	Leased int64
	// BackingOff counts those that nobody holds, and that are kept back for a while after a
	// failure.
	BackingOff int64
	// Dead counts dead letters, not executions.
	Dead int64
	// OldestDue is since when the longest of Due could be claimed; zero: none is due.
	OldestDue time.Time
	// LongRunning counts those of Leased whose current handler call has run for
	// RelayConfig.StuckAfter or longer, and may hang. Stuck lists them.
	LongRunning int64
}

// Stats counts, by the clock of the store. It costs what is pending and what is dead,
// not what is stored. Two round trips, so the counts are of almost one moment.
func (s *Store) Stats(ctx context.Context) (Stats, error) {
	ctx = outside(ctx)
	st, err := s.countOwing(ctx, s.rules.CountOwing(s.now()))
	if err != nil {
		return st, err
	}
	dead, err := s.aggregateOne(ctx, document.CountDead)
	if err != nil {
		return st, wrapErr("count dead letters", "", err)
	}
	st.Dead, _ = rawbson.WholeNumber(dead.Lookup("dead"))
	return st, nil
}

// countOwing reads what the stages of CountOwing count.
func (s *Store) countOwing(ctx context.Context, stages mongo.Pipeline) (st Stats, err error) {
	owing, err := s.aggregateOne(ctx, stages)
	if err != nil {
		return st, wrapErr("count what is due", "", err)
	}
	st.Pending, _ = rawbson.WholeNumber(owing.Lookup("pending"))
	st.Due, _ = rawbson.WholeNumber(owing.Lookup("due"))
	st.Leased, _ = rawbson.WholeNumber(owing.Lookup("leased"))
	st.BackingOff, _ = rawbson.WholeNumber(owing.Lookup("backing"))
	st.LongRunning, _ = rawbson.WholeNumber(owing.Lookup("running"))
	if oldest, ok := document.ReadSeconds(owing.Lookup("oldest")); ok {
		st.OldestDue = document.Time(oldest)
	}
	return st, nil
}

// aggregateOne gives the one document of an aggregation, an empty one if there is none.
func (s *Store) aggregateOne(ctx context.Context, stages mongo.Pipeline) (bson.Raw, error) {
	ctx, cancel := s.bounded(ctx)
	defer cancel()
	cursor, err := s.executions.Aggregate(ctx, stages)
	if err != nil {
		return nil, err
	}
	docs, err := rawbson.ReadAll(ctx, cursor)
	if err != nil || len(docs) == 0 {
		return rawbson.Empty, err
	}
	return docs[0], nil
}

// Stuck describes an execution whose first entry was tried and is not delivered: an attempt has
// failed, or the current one is long-running.
type Stuck struct {
	// Entry is the first that the execution owes; it holds back all after it. It has no Token, so
	// Bury gives it up whoever holds the lease. With RelayConfig.TimersPassBackoff it is still the
	// event or spawn that timers pass, except while the handler of such a timer is long-running.
	Entry Entry
	// Attempts is how often it was tried, counting the attempt that is under way.
	Attempts int
	// LastError is the last error that its handler returned. It is empty if there was none: the
	// processes that tried it crashed or lost their leases, or the first attempt is still running.
	LastError string
	// Since is when the first of these attempts failed, or when its lease ran out; zero: not known,
	// or none has failed.
	Since time.Time
	// RetryAt is when it can be tried next; zero: it is being tried now, or can be at once.
	RetryAt time.Time
	// LeasedUntil is the end of the lease of who tries it now; zero: nobody.
	LeasedUntil time.Time
	// RunningSince is when the current handler call began, by Config.Clock, once it has run for
	// RelayConfig.StuckAfter; otherwise it is zero. The handler may hang. If its own entry is gone
	// already, by Changes.Acks or Bury, Entry is the next one, which waits for it.
	RunningSince time.Time
	// EntryGone is true if the entry of a long-running handler is gone and no other is due. Entry is
	// then an OutboxEntry with only ExecutionID set, which names no stored entry.
	EntryGone bool
}

// StuckOptions say which page to read.
type StuckOptions struct {
	// Limit is the most items on a page. 0 is 100; negative is refused.
	Limit int
	// Cursor is the Next of the page before; empty: the first page.
	Cursor string
}

// StuckPage is one page of what is stuck, the longest first.
type StuckPage struct {
	Items []Stuck
	// Next is the cursor of the next page; empty: this is the last.
	Next string
}

// Stuck gives one page of the executions whose first entry was tried and is not delivered, the
// longest stuck first: those with a failed attempt, and those with a long-running one (see
// Stuck.RunningSince). What is stuck throughout appears exactly once over the pages, except that a
// long-running first attempt moves to the end when it fails. A page
// costs what it returns, whatever else is owed or stored. What a process left that died
// appears when another one has taken it over; and what relays of commit 374b649 have tried,
// when a later one has.
// Returns ErrInvalid if Limit is negative or the cursor is not from here.
func (s *Store) Stuck(ctx context.Context, opts StuckOptions) (*StuckPage, error) {
	limit, err := validLimit("StuckOptions.Limit", opts.Limit)
	if err != nil {
		return nil, err
	}
	last, reason := decodePlace(opts.Cursor)
	if reason != "" {
		return nil, invalid("StuckOptions.Cursor", reason)
	}
	page := &StuckPage{}
	for want := limit + 1; ; want = max(limit+1-len(page.Items), defaultLimit) { // many that only look stuck: no more small steps
		docs, err := s.find(outside(ctx), document.LongestStuck(last.since, last.id, want))
		if err != nil {
			return nil, wrapErr("read what is stuck", "", err)
		}
		for _, doc := range docs {
			r := document.ReadFound(doc)
			if found := s.stuckOn(r.ID, doc); found != nil {
				if len(page.Items) == limit {
					page.Next = last.encode()
					return page, nil
				}
				page.Items = append(page.Items, *found)
			}
			last.id = r.ID
			last.since, _ = r.Seconds("stuck_at")
		}
		if len(docs) < want {
			return page, nil
		}
	}
}

// stuckOn describes the failing or long-running entry of an execution; nil if it has none.
func (s *Store) stuckOn(id string, doc bson.Raw) *Stuck {
	held, now := document.LeaseOf(doc), s.now()
	began, running := document.RunningSince(doc, now)
	if held.Attempts == 0 && !running {
		return nil
	}
	rules := &s.rules
	if passed, ok := document.PassedLease(doc); ok && running {
		rules = rules.OnlyTimers()
	} else if ok {
		held = passed
	}
	first := s.firstEntry(id, doc, rules.Pending(doc, now))
	key, err := keyOf(first) // fails if there is none
	var found *Stuck
	switch {
	case err == nil && held.IsStuckOn(key.Key, now):
		found = &Stuck{Entry: first, Attempts: held.Attempts, LastError: held.Cause}
		if held.Stuck != 0 {
			found.Since = document.Time(held.Stuck)
		}
	case !running:
		return nil
	case first == nil:
		found = &Stuck{Entry: OutboxEntry{ExecutionID: id}, Attempts: 1, EntryGone: true}
	default: // any failures in the lease are those of an earlier entry
		found = &Stuck{Entry: first, Attempts: 1}
	}
	if running {
		found.RunningSince = document.Time(began)
	}
	switch {
	case held.Holds(now):
		found.LeasedUntil = document.Time(held.Until)
	case held.Token == "" && held.Ends && held.Until > now:
		found.RetryAt = document.Time(held.Until)
	case held.RetryAt > now:
		found.RetryAt = document.Time(held.RetryAt)
	}
	return found
}

// firstEntry returns the first due entry of a document, without a token; nil if there is none.
func (s *Store) firstEntry(id string, doc bson.Raw, work document.Work) Entry {
	l, _ := s.leaseWith(id, doc, document.Lease{}, work)
	l.Attempt = 0
	l.sign()
	if entries := l.entries(); len(entries) > 0 {
		return entries[0]
	}
	return nil
}

// stuckPlace is where a page of Stuck ends. Without an id it is before the first.
type stuckPlace struct {
	since float64
	id    string
}

// stuckDigest tells the cursors of Stuck from those of listings.
var stuckDigest = cursor.Digest("stuck")

func (p stuckPlace) encode() string {
	return cursor.Encode(strconv.FormatFloat(p.since, 'g', -1, 64)+" "+p.id, stuckDigest)
}

func decodePlace(text string) (p stuckPlace, reason string) {
	after, reason := cursor.Decode(text, stuckDigest)
	if reason != "" || after == "" {
		return p, reason
	}
	since, id, _ := strings.Cut(after, " ")
	at, err := strconv.ParseFloat(since, 64)
	if err != nil || !document.FitsSeconds(at) || id == "" {
		return p, "is not a cursor that Stuck gave"
	}
	return stuckPlace{at, id}, ""
}

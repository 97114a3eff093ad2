package mongostore

import (
	"context"
	"strconv"
	"strings"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/cursor"
	"github.com/execstore/mongostore/internal/document"
)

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

package mongostore

import (
	"bytes"
	"context"
	"strconv"
	"strings"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/base/cursor"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/storage/document"
)

// Inspection is the full content of an execution's document, for operators and tests.
type Inspection struct {
	// Summary is the execution as List returns it. Summary.Err reports damage anywhere in the document; the
	// readable parts are still filled in.
	Summary Summary
	// Data is the encoded snapshot: JSON, unless Config.Codec sets another codec.
	Data []byte
	// Outbox, Spawns and Timers are the pending entries, in order.
	Outbox []OutboxEntry
	Spawns []SpawnEntry
	Timers []Timer
	// Dead holds the dead letters, oldest first.
	Dead []DeadLetter
	// Trace holds the execution's history as raw BSON steps, oldest first. ReadTrace returns them decoded.
	Trace []bson.Raw
	// TraceTimes holds, for each step of Trace, when it was committed or appended, by the writer's Config.Clock and
	// to the millisecond. A time is zero if it is unknown: at most the latest 256 are kept, older steps have none, and the Python library
	// harel stores none.
	TraceTimes []time.Time
	// Processed is the number of event IDs kept for deduplication, also outside the document. Bytes is the size of the document.
	Processed, Bytes int
	// LeasedUntil is when the lease ends; the time may be in the past. It is zero if the execution is not
	// leased, which includes waiting for a retry.
	LeasedUntil time.Time
	// Stuck describes the failing or long-running entry, as Store.Stuck does, or is nil if there is none.
	Stuck *Stuck
}

// Inspect reads an execution's whole document in one round trip. For a damaged document it returns the
// readable parts and sets Summary.Err. An execution that has a trace but was never committed has Version 0.
//
// Returns ErrNotFound if there is no document with this ID. Returns ErrInvalid if id is not valid.
func (s *Store) Inspect(ctx context.Context, id string) (*Inspection, error) {
	doc, err := s.readExecutionFields(withoutSession(ctx), s.durableReader, "inspect", id, bson.D{})
	if err != nil {
		return nil, err
	}
	return s.newInspection(id, doc), nil
}

func (s *Store) newInspection(id string, doc bson.Raw) *Inspection {
	r := document.Read(id, doc)
	in := &Inspection{Summary: Summary{ID: id}, Bytes: len(doc)}
	if !r.IsStub() {
		in.Summary = decodeSummary(r)
		in.Data, _ = r.Snapshot()
	}
	for _, entry := range r.Documents("outbox") {
		in.Outbox = append(in.Outbox, s.readOutboxEntry(r, entry))
	}
	for _, entry := range r.Documents("spawns") {
		in.Spawns = append(in.Spawns, readSpawnEntry(r, entry))
	}
	in.Timers = decodeTimers(id, r.Timers())
	for _, step := range r.Documents("trace") {
		in.Trace = append(in.Trace, bytes.Clone(step))
	}
	in.TraceTimes = document.TraceTimes(doc, in.Trace)
	for _, l := range s.readDeadLetters(doc) {
		in.Dead = append(in.Dead, l.letter)
	}
	in.Processed = len(r.Values("processed")) + int(r.MovedIDs().Count)
	if lease := document.LeaseOf(doc); lease.HasUntil && lease.Token != "" {
		in.LeasedUntil = document.Time(lease.Until)
	}
	in.Stuck = s.describeStuckEntry(id, doc)
	if in.Summary.Err == nil {
		in.Summary.Err = errorIfDocumentDamaged(r)
	}
	return in
}

// Stats holds counts of a store's pending work.
type Stats struct {
	// Pending is the number of executions with pending entries, whether due now or later. It includes
	// executions that are leased, backing off or paused. A dead letter is not pending.
	Pending int64
	// Due is the number of executions that could be claimed now.
	Due int64
	// Leased is the number of executions under an unexpired lease.
	Leased int64
	// BackingOff is the number of unleased executions that are waiting for a retry after a failure.
	BackingOff int64
	// Dead is the number of dead letters, not of executions.
	Dead int64
	// OldestDue is the earliest due time of any claimable execution, or zero if none is due.
	OldestDue time.Time
	// LongRunning is the number of leased executions whose current handler call has run for at least
	// RelayConfig.StuckAfter and may be hanging. Store.Stuck lists them.
	LongRunning int64
	// Paused is the number of paused executions, with or without pending entries. They are neither Due nor
	// BackingOff.
	Paused int64
}

// Stats counts pending work and dead letters, using Config.Clock. It reads only the executions that have
// either, not the whole collection. It takes two round trips, so the counts are not an atomic snapshot.
func (s *Store) Stats(ctx context.Context) (Stats, error) {
	return s.countPendingAndDead(withoutSession(ctx), s.documentRules.CountPending(s.now()))
}

func (s *Store) countPendingAndDead(ctx context.Context, countPending mongo.Pipeline) (Stats, error) {
	st, err := s.runPendingStatsPipeline(ctx, countPending)
	if err != nil {
		return st, err
	}
	dead, err := s.aggregateFirstResult(ctx, document.CountDead)
	if err != nil {
		return st, wrapDriverError("count dead letters", "", err)
	}
	st.Dead, _ = rawbson.WholeNumber(dead.Lookup("dead"))
	return st, nil
}

// runPendingStatsPipeline runs an aggregation that counts pending executions. It leaves Stats.Dead zero.
func (s *Store) runPendingStatsPipeline(ctx context.Context, stages mongo.Pipeline) (st Stats, err error) {
	counts, err := s.aggregateFirstResult(ctx, stages)
	if err != nil {
		return st, wrapDriverError("count pending executions", "", err)
	}
	st.Pending, _ = rawbson.WholeNumber(counts.Lookup("pending"))
	st.Due, _ = rawbson.WholeNumber(counts.Lookup("due"))
	st.Leased, _ = rawbson.WholeNumber(counts.Lookup("leased"))
	st.BackingOff, _ = rawbson.WholeNumber(counts.Lookup("backing"))
	st.LongRunning, _ = rawbson.WholeNumber(counts.Lookup("running"))
	st.Paused, _ = rawbson.WholeNumber(counts.Lookup("paused"))
	if oldest, ok := document.ReadSeconds(counts.Lookup("oldest")); ok {
		st.OldestDue = document.Time(oldest)
	}
	return st, nil
}

// aggregateFirstResult returns the first result of an aggregation, or an empty document if there is none.
func (s *Store) aggregateFirstResult(ctx context.Context, stages mongo.Pipeline) (bson.Raw, error) {
	ctx, cancel := s.withOpTimeout(ctx)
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

// Stuck describes an execution whose deliveries are blocked, because the handler of its next event, spawn or
// timer has failed or has been running for a long time.
type Stuck struct {
	// Entry is the execution's first pending entry, which blocks the entries behind it. Its Token is empty,
	// so Bury skips the lease check and accepts the entry whoever holds the lease.
	//
	// With RelayConfig.TimersPassBackoff, a timer can fire while a failed event or spawn waits for its retry.
	// Entry is then still the event or spawn, unless that timer's handler is long-running.
	Entry Entry
	// Attempts is the number of delivery attempts, including any attempt in progress.
	Attempts int
	// LastError is the last error that the entry's handler returned. It is empty if there was none: the
	// processes that tried the entry crashed or lost their leases, or the first attempt is still running.
	LastError string
	// Since is when the first attempt failed or its lease expired, or zero if unknown or none has failed.
	Since time.Time
	// RetryAt is when the backoff ends. It is zero if an attempt is running or can start immediately, or if the
	// execution is paused.
	RetryAt time.Time
	// PausedAt is when the execution was paused, or zero if it is not paused.
	PausedAt time.Time
	// LeasedUntil is the end of the current lease, or zero if the execution is not leased.
	LeasedUntil time.Time
	// RunningSince is when a handler call that may be hanging began, by Config.Clock. It is zero until the
	// call has run for RelayConfig.StuckAfter. If the handler's own entry was already acked or dead-lettered,
	// Entry is the next entry, which is waiting for the handler to return.
	RunningSince time.Time
	// EntryGone is true if there is no entry to report: a handler is still running, but its entry was removed
	// and no other is due. Entry is then a placeholder, an OutboxEntry with only ExecutionID set.
	EntryGone bool
}

// StuckOptions configures [Store.Stuck].
type StuckOptions struct {
	// Limit is the maximum number of items on a page. The default is 100. It must not be negative.
	Limit int
	// Cursor is the Next of the previous page, or empty for the first page.
	Cursor string
}

// StuckPage is one page of stuck executions, longest stuck first.
type StuckPage struct {
	Items []Stuck
	// Next is the cursor of the next page, or empty on the last page.
	Next string
}

// Stuck returns one page of the executions that are blocked by a failing or long-running handler (see
// Stuck.RunningSince), longest stuck first. The cost of a page depends only on its size. A crash is listed only after
// another process has claimed the execution.
//
// Returns ErrInvalid if Limit is negative or the cursor did not come from Stuck.
//
// See docs/store/commits.md#stuck-executions.
func (s *Store) Stuck(ctx context.Context, opts StuckOptions) (*StuckPage, error) {
	return s.readStuckPage(ctx, opts, nil)
}

// readStuckPage implements Stuck. The parameter fields, if not nil, replaces the default projection.
func (s *Store) readStuckPage(ctx context.Context, opts StuckOptions, fields any) (*StuckPage, error) {
	limit, err := validateAndDefaultLimit("StuckOptions.Limit", opts.Limit)
	if err != nil {
		return nil, err
	}
	last, reason := decodeTimeCursor(opts.Cursor, stuckCursorFilterHash, "Stuck")
	if reason != "" {
		return nil, invalidFieldError("StuckOptions.Cursor", reason)
	}
	page := &StuckPage{}
	// The query can also return executions that are not stuck, so repeat it until the page is full. Repeats
	// read at least defaultPageSize documents, to avoid many small queries.
	for want := limit + 1; ; want = max(limit+1-len(page.Items), defaultPageSize) {
		docs, err := s.findExecutionDocs(withoutSession(ctx), document.StuckQuery(last.seconds, last.executionID, want).WithFields(fields))
		if err != nil {
			return nil, wrapDriverError("list stuck executions", "", err)
		}
		for _, doc := range docs {
			r := document.ReadFound(doc)
			if found := s.describeStuckEntry(r.ID, doc); found != nil {
				if len(page.Items) == limit {
					page.Next = last.encode(stuckCursorFilterHash)
					return page, nil
				}
				page.Items = append(page.Items, *found)
			}
			last.executionID = r.ID
			last.seconds, _ = r.Seconds("stuck_at")
		}
		if len(docs) < want {
			return page, nil
		}
	}
}

// describeStuckEntry describes the failing or long-running entry of an execution, or returns nil if it has none.
func (s *Store) describeStuckEntry(id string, doc bson.Raw) *Stuck {
	lease := document.LeaseOf(doc)
	now := s.now()
	began, running := document.RunningSince(doc, now)
	if lease.Attempts == 0 && !lease.HasFailed && !running {
		return nil
	}
	rules := &s.documentRules
	if passed, ok := document.PassedLease(doc); ok && running {
		rules = rules.OnlyTimers()
	} else if ok {
		lease = passed
	}
	first := s.firstDueEntry(id, doc, rules.ReadPending(doc, now))
	key, err := entryKeyOf(first) // fails if first is nil
	var found *Stuck
	switch {
	case err == nil && lease.IsStuckOn(key.Key, now):
		found = &Stuck{Entry: first, Attempts: lease.Attempts, LastError: lease.Cause}
		if lease.StuckSince != 0 {
			found.Since = document.Time(lease.StuckSince)
		}
	case !running:
		return nil
	case first == nil:
		found = &Stuck{Entry: OutboxEntry{ExecutionID: id}, Attempts: 1, EntryGone: true}
	default: // the handler is on its first attempt; any stored failures are those of an earlier entry
		found = &Stuck{Entry: first, Attempts: 1}
	}
	if running {
		found.RunningSince = document.Time(began)
	}
	found.PausedAt = pausedAt(doc)
	switch {
	case lease.IsHeld(now):
		found.LeasedUntil = document.Time(lease.Until)
	case !found.PausedAt.IsZero():
	case lease.Token == "" && lease.HasUntil && lease.Until > now:
		found.RetryAt = document.Time(lease.Until)
	case lease.RetryAt > now:
		found.RetryAt = document.Time(lease.RetryAt)
	}
	return found
}

// firstDueEntry returns the entry to deliver next, or nil if none is due. The entry has no lease token.
func (s *Store) firstDueEntry(id string, doc bson.Raw, work document.Work) Entry {
	l, _ := s.newLease(id, doc, document.Lease{}, work)
	l.Attempt = 0
	l.setEntryTokensAndAttempts()
	if entries := l.entries(); len(entries) > 0 {
		return entries[0]
	}
	return nil
}

var stuckCursorFilterHash = cursor.Digest("stuck")

// timeCursor is the position of the last execution on a page that is ordered by a time and then by ID. The zero
// value is the start.
type timeCursor struct {
	seconds     float64
	executionID string
}

func (p timeCursor) encode(filterHash []byte) string {
	return cursor.Encode(strconv.FormatFloat(p.seconds, 'g', -1, 64)+" "+p.executionID, filterHash)
}

func decodeTimeCursor(text string, filterHash []byte, listing string) (p timeCursor, reason string) {
	after, reason := cursor.Decode(text, filterHash)
	if reason != "" || after == "" {
		return p, reason
	}
	seconds, id, _ := strings.Cut(after, " ")
	at, err := strconv.ParseFloat(seconds, 64)
	if err != nil || !document.FitsSeconds(at) || id == "" {
		return p, "must be a cursor returned by " + listing
	}
	return timeCursor{at, id}, ""
}

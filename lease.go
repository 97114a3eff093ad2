package mongostore

import (
	"context"
	"encoding/json"
	"errors"
	"math"
	"slices"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/base/texts"
	"github.com/execstore/mongostore/internal/storage/document"
)

// A lease is stored in its execution's document. Every write under a lease filters on the lease token, so a
// slow holder that has lost the lease cannot change anything.

// Lease is the exclusive, time-limited right to deliver the pending entries of one execution. [Store.Claim] returns
// leases. A Lease is plain data and may be passed between processes. It is not safe for concurrent use.
type Lease struct {
	// ExecutionID is the leased execution. Token identifies the lease: a write under the lease succeeds only
	// while the document still has this token.
	ExecutionID, Token string
	// DefinitionID is the execution's definition ID at the time of the claim.
	DefinitionID string
	// Until is when the lease expires, by Config.Clock; at that instant it has already expired. The holder's
	// writes still succeed after that, until another claim takes the execution.
	Until time.Time
	// Attempt numbers the attempts to deliver the lease's first entry, from 1. Crashed attempts count too.
	Attempt int
	// Spawns, Outbox and Timers are the entries to deliver, in that order and each in slice order. A lease
	// carries at most 100 of each kind; an execution with more is due again after Complete.
	Outbox []OutboxEntry
	Spawns []SpawnEntry
	Timers []Timer

	hasMoreDueEntries        bool  // the execution has more due entries than the lease carries
	hadNoTimersAtClaim       bool  // at claim time the execution had no timer that a relay would deliver
	hasAllTimers             bool  // Timers holds every timer that was stored at claim time, and observed.Timers is set
	omitsOptionalLeaseFields bool  // optional lease fields were left out because the document is near 16 MiB
	wasClaimedIndividually   bool  // the execution was claimed on its own, so no other document has this lease token
	executionVersion         int64 // version of the execution when it was read

	handover *handover         // nil unless the write that took the lease has supplied the execution
	observed document.Observed // the stored values that the filters of the claim and the completion expect to be unchanged

	failingSince             time.Time // when the first entry's handler began returning errors; zero if it has not
	stuckSince               time.Time // when the first entry's first attempt failed or expired; zero if unknown
	consecutiveCrashes       int       // how many consecutive earlier holders crashed or lost the lease
	previousLeaseExpired     bool      // an earlier lease on the execution expired, whether or not that counted as a crash
	handlerNotYetStarted     bool      // the stored lease says that no handler has started, so a crash now is not a failed attempt
	claimsWithoutHandlerCall int       // earlier claims that ended before the handler started, and so do not count as attempts
	postponements            int       // earlier handler calls that were postponed, and so do not count as attempts
	finalAttemptEntryID      string    // EntryID of the entry whose last allowed attempt has started, if any; see document.Lease.FinalID

	hasSeparateTimerBackoff bool // timers have their own attempt count and retry time, so a failed event does not delay them
	// entriesInBackoffBypassedByTimer is nil unless this lease delivers a timer while a failed event or spawn waits for
	// its retry (RelayConfig.TimersPassBackoff). It then holds the failed entry and those queued behind it.
	// It is a Lease because these entries have their own attempt count.
	entriesInBackoffBypassedByTimer *Lease
}

// decodeLease builds a Lease from a document, and returns its malformed entries separately.
func (s *Store) decodeLease(id string, doc bson.Raw, now float64) (l *Lease, malformed []document.MalformedEntry) {
	work := s.documentRules.ReadWork(doc, now)
	l, malformed = s.newLease(id, doc, document.LeaseOf(doc), work)
	if work.Passed != nil {
		state, _ := document.PassedLease(doc)
		state.Token = l.Token
		l.entriesInBackoffBypassedByTimer, _ = s.newLease(id, doc, state, *work.Passed) // ignore malformed entries here; a later claim dead-letters them
	}
	return l, malformed
}

func (s *Store) newLease(id string, doc bson.Raw, stored document.Lease, work document.Work) (l *Lease, malformed []document.MalformedEntry) {
	l = &Lease{
		ExecutionID: id, Token: stored.Token, Until: document.Time(stored.Until), Attempt: max(stored.Attempts, 1),
		hasMoreDueEntries: work.More, hasSeparateTimerBackoff: work.Split, hadNoTimersAtClaim: work.NoTimers || !s.documentRules.Relayed.Has(document.Timers),
		hasAllTimers: work.AllTimersDue, observed: work.Observed, finalAttemptEntryID: stored.FinalID, postponements: stored.Postponed,
		consecutiveCrashes: stored.Crashes, previousLeaseExpired: stored.Crashed, handlerNotYetStarted: stored.Queued, claimsWithoutHandlerCall: stored.Excused,
	}
	l.DefinitionID, _ = rawbson.OptionalString(doc.Lookup("definition_id"))
	l.executionVersion, _ = rawbson.WholeNumber(doc.Lookup("version"))
	if stored.HasFailed {
		l.failingSince = document.Time(stored.FailingSince)
	}
	if stored.StuckSince != 0 {
		l.stuckSince = document.Time(stored.StuckSince)
	}
	malformed = work.Malformed
	l.Spawns = decodeEntries(id, document.Spawns, work.Spawns, &malformed, func(r *document.Reader, entry bson.Raw) SpawnEntry {
		e := readSpawnEntry(r, entry)
		if e.ParentID != id {
			r.SetDamage("spawns.parent_id", "is not the execution that holds it")
		}
		return e
	})
	l.Outbox = decodeEntries(id, document.Outbox, work.Outbox, &malformed, func(r *document.Reader, entry bson.Raw) OutboxEntry {
		e := s.readOutboxEntry(r, entry)
		if e.codec == nil && !json.Valid(e.Event) {
			r.SetDamage("outbox.event", "is not JSON")
		}
		return e
	})
	for _, t := range work.Timers {
		path := decodeTimerPath(t.Field)
		if !slices.Contains(possibleFieldNamesOfTimer(path), t.Field) {
			damage := document.Damage{Field: "timers." + t.Field, Reason: "is a key that no path encodes to"}
			malformed = append(malformed, document.MalformedEntry{Damage: damage, Kind: document.Timers, Name: t.Field})
			continue
		}
		l.Timers = append(l.Timers, Timer{ExecutionID: id, Path: path, FireAt: document.Time(t.At), metadataJSON: t.Carried})
	}
	l.setEntryTokensAndAttempts()
	return l, malformed
}

// decodeEntries decodes stored entries of one kind, and appends the unreadable ones to malformed.
func decodeEntries[E any](id string, kind document.Kind, values []bson.RawValue, malformed *[]document.MalformedEntry, read func(*document.Reader, bson.Raw) E) (entries []E) {
	for _, v := range values {
		r := document.Read(id, nil)
		entry, ok := v.DocumentOK()
		if !ok {
			r.SetDamage(kind.Field(), "holds "+rawbson.TypeName(v)+", not a document")
		}
		e := read(r, entry)
		if r.Damage == nil {
			entries = append(entries, e)
		} else {
			*malformed = append(*malformed, document.MalformedEntry{Damage: *r.Damage, Kind: kind, Value: v})
		}
	}
	return entries
}

// setEntryTokensAndAttempts sets Token and Attempt on every entry. Delivery is in order and stops at a failure, so only
// the first entry counts as retried. That entry gets the lease's attempt number; the others get 1.
func (l *Lease) setEntryTokensAndAttempts() {
	attempt := l.Attempt
	for i := range l.Spawns {
		l.Spawns[i].Token = l.Token
		l.Spawns[i].Attempt = attempt
		attempt = 1
	}
	for i := range l.Outbox {
		l.Outbox[i].Token = l.Token
		l.Outbox[i].Attempt = attempt
		attempt = 1
	}
	for i := range l.Timers {
		l.Timers[i].Token = l.Token
		l.Timers[i].Attempt = attempt
		attempt = 1
	}
}

// entries returns all entries in delivery order: spawns, events, timers. Spawns come first so that a child
// exists before an event is delivered to it.
func (l *Lease) entries() []Entry {
	all := make([]Entry, 0, l.numEntries())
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

func (l *Lease) earlierAttemptsThatRanHandler() int {
	return max(l.Attempt-1-l.claimsWithoutHandlerCall, 0)
}

// isRetry reports whether the first entry was claimed before. Attempt alone does not show that, because a postponed
// attempt (see runner.Postpone) sets failingSince without increasing Attempt.
func (l *Lease) isRetry() bool { return l.Attempt > 1 || !l.failingSince.IsZero() }

func (l *Lease) numEntries() int { return len(l.Spawns) + len(l.Outbox) + len(l.Timers) }

// onlyFewEventsWereDue reports whether the only work due at claim time was a few events.
func (l *Lease) onlyFewEventsWereDue() bool {
	return !l.hasMoreDueEntries && len(l.Spawns)+len(l.Timers) == 0 && len(l.Outbox) <= document.MaxFastPathEntries
}

func (l *Lease) validate() error {
	if l == nil {
		return invalidFieldError("Lease", "must not be nil")
	}
	if err := validateRequiredText("Lease.ExecutionID", l.ExecutionID); err != nil {
		return err
	}
	return validateRequiredText("Lease.Token", l.Token)
}

// Complete acknowledges (removes) every entry in l and frees the lease, in one update. Call it once all these entries
// are delivered. Entries that were already acked are ignored. If a timer was acked and then set again, the new timer is
// kept. An expired lease can still be completed if no other claim has taken it.
//
// If you dead-letter an entry with [Store.Bury], remove it from l first. Otherwise, if someone calls Requeue in
// between, Complete deletes the requeued entry although it was never delivered. If another caller has buried an entry
// of l without the lease token, Complete treats that entry as delivered and removes its dead letter.
//
// Returns ErrLeaseLost, and changes nothing, if l.Token no longer holds the lease; unacked entries are then delivered
// again. Returns ErrInvalid if l has no ExecutionID or Token, or if ctx has an open transaction.
//
// Returns ErrUnknownOutcome if the update may have been applied, but the store cannot confirm it, for example because the
// reply was lost after l.Until. The error may also match its cause, such as ErrLeaseLost. It is safe to repeat the call.
func (s *Store) Complete(ctx context.Context, l *Lease) error {
	return s.finishLease(ctx, "complete", l, func(float64) leaseFinishUpdate {
		return leaseFinishUpdate{ackedKeys: storedKeysOfEntries(l.entries()), newLeaseExpr: document.NoLease}
	})
}

// Release frees l as if it had never been claimed: no entry is acked, and the attempt does not count.
//
// Returns ErrLeaseLost, and changes nothing, if l.Token no longer holds the lease. Returns ErrInvalid if l has no
// ExecutionID or Token, or if ctx has an open transaction. May return ErrUnknownOutcome, as [Store.Complete] does.
func (s *Store) Release(ctx context.Context, l *Lease) error {
	return s.finishLease(ctx, "release", l, func(now float64) leaseFinishUpdate {
		return newReleaseUpdate(s.documentRulesForFinishingLease(l), now, nil)
	})
}

// Retry frees l and delays the execution's next claim by after, rounded to the microsecond. If after is zero or
// negative, the execution is due at once. The attempt counts. cause, which may be nil, is stored with the attempt count
// for operators.
//
// Retry acks no entry. First ack the entries of l that you have delivered, for example with [Store.AckOutbox], or they
// are delivered again.
//
// Returns ErrLeaseLost, and changes nothing, if l.Token no longer holds the lease. Returns ErrInvalid if l has no
// ExecutionID or Token, the delay ends after the year 9999, or ctx has an open transaction. May return
// ErrUnknownOutcome, as [Store.Complete] does.
func (s *Store) Retry(ctx context.Context, l *Lease, after time.Duration, cause error) error {
	if now, err := s.validatedNowSeconds(); err == nil && !document.FitsSeconds(now+after.Seconds()) {
		return invalidFieldError("after", "must not extend beyond the year 9999")
	}
	return s.finishLease(ctx, "retry", l, func(now float64) leaseFinishUpdate {
		return newRetryUpdate(s.documentRulesForFinishingLease(l), now, after, cause, nil, storedKeysOfEntries(l.entries()))
	})
}

// newReleaseUpdate returns an update that frees a lease and removes the entries in acked. Taking the lease
// counted as a delivery attempt; the update undoes that count.
func newReleaseUpdate(rules *document.Rules, now float64, acked []document.Key) leaseFinishUpdate {
	return leaseFinishUpdate{ackedKeys: acked, newLeaseExpr: rules.ReleasedLease(now), isRelease: true}
}

// newRetryUpdate describes an update that acks some entries and starts a backoff for the failed ones.
func newRetryUpdate(rules *document.Rules, now float64, after time.Duration, cause error, acked, failed []document.Key) leaseFinishUpdate {
	until := now + math.Max(after.Seconds(), 0)
	return leaseFinishUpdate{
		ackedKeys: acked, newLeaseExpr: rules.RetryLease(now, until, texts.ErrorText(cause), failed),
		smallerLeaseExprIfDocNearlyFull: document.CompactRetryLease(now, until, len(acked) > 0),
	}
}

// newRetryUpdateLettingTimersFire is like newRetryUpdate, but timers may fire during the backoff.
func newRetryUpdateLettingTimersFire(rules *document.Rules, now float64, after time.Duration, cause error, acked, failed []document.Key) leaseFinishUpdate {
	until := now + math.Max(after.Seconds(), 0)
	return leaseFinishUpdate{
		ackedKeys: acked, newLeaseExpr: rules.PassableRetryLease(now, until, texts.ErrorText(cause), failed), allowsTimersDuringBackoff: true,
		smallerLeaseExprIfDocNearlyFull: document.CompactRetryLease(now, until, len(acked) > 0),
	}
}

// finishLease implements Complete, Release and Retry. op names the operation in errors.
func (s *Store) finishLease(ctx context.Context, op string, l *Lease, makeUpdate func(now float64) leaseFinishUpdate) error {
	if err := l.validate(); err != nil {
		return err
	}
	ctx, err := rejectTransaction(ctx)
	if err != nil {
		return err
	}
	now, err := s.validatedNowSeconds()
	if err != nil {
		return err
	}
	op += " the lease of"
	if err := ctx.Err(); err != nil { // the driver's error would not prove that nothing was sent
		return wrapDriverError(op, l.ExecutionID, err)
	}
	update := makeUpdate(now)
	update.unconfirmed = new(bool)
	lost, err := s.finishLeases(ctx, []*Lease{l}, []leaseFinishUpdate{update}, now)
	if err == nil && len(lost) > 0 {
		err = &LeaseLostError{IDs: []string{l.ExecutionID}}
	}
	s.wakeRelays(l.ExecutionID, nil, now)
	// Entries that are still pending prove that a Complete was not applied. A Release or Retry leaves no such proof once
	// another claim has taken the execution.
	isDisproved := errors.Is(err, ErrLeaseLost) && len(update.ackedKeys) > 0
	if err != nil && *update.unconfirmed && !isDisproved && !errors.Is(err, ErrUnknownOutcome) {
		return &opError{op: op, executionID: l.ExecutionID, sentinel: ErrUnknownOutcome, cause: err}
	}
	return wrapDriverError(op, l.ExecutionID, err)
}

// Extend makes l last for d from now, and updates l.Until. It never shortens a lease. An expired lease can
// still be extended if no other claim has taken it.
//
// Returns ErrLeaseLost, and changes nothing, if l.Token no longer holds the lease. Returns ErrInvalid if l
// has no ExecutionID or Token, d is not positive or ends after the year 9999, or ctx has an open transaction.
func (s *Store) Extend(ctx context.Context, l *Lease, d time.Duration) error {
	if err := l.validate(); err != nil {
		return err
	}
	until, err := s.computeLeaseExpiry("LeaseFor", d)
	if err != nil {
		return err
	}
	ctx, err = rejectTransaction(ctx)
	if err != nil {
		return err
	}
	lost, err := s.extendLeases(ctx, []*Lease{l}, until)
	if err == nil && len(lost) > 0 {
		err = &LeaseLostError{IDs: []string{l.ExecutionID}}
	}
	if end := document.Time(until); err == nil && end.After(l.Until) {
		l.Until = end
	}
	return wrapDriverError("extend the lease of", l.ExecutionID, err)
}

// computeLeaseExpiry returns now plus d, in Unix seconds. If d is invalid, the error names the given field.
func (s *Store) computeLeaseExpiry(field string, d time.Duration) (float64, error) {
	now, err := s.validatedNowSeconds()
	switch {
	case err != nil:
		return 0, err
	case d <= 0:
		return 0, invalidFieldError(field, "must be positive")
	case !document.FitsSeconds(now + d.Seconds()):
		return 0, invalidFieldError(field, "must not extend beyond the year 9999")
	}
	return now + d.Seconds(), nil
}

// extendLeases extends many leases, usually in one update, and returns the leases that were lost.
func (s *Store) extendLeases(ctx context.Context, leases []*Lease, until float64) (lost []*Lease, err error) {
	for _, batch := range mongox.SplitBatches(leases, func(l *Lease) int { return estimateIDBytes(l.ExecutionID) }) {
		batchLost, err := s.extendLeaseBatch(ctx, batch, until)
		if err != nil {
			return nil, err
		}
		lost = append(lost, batchLost...)
	}
	return lost, nil
}

// heldFilter matches each execution of the given leases whose document still has the token of any of those leases.
func heldFilter(leases []*Lease) bson.D {
	tokens := make([]string, len(leases))
	for i, l := range leases {
		tokens[i] = l.Token
	}
	slices.Sort(tokens)
	return document.HeldByAny(executionIDs(leases), slices.Compact(tokens))
}

func (s *Store) extendLeaseBatch(ctx context.Context, leases []*Lease, until float64) (lost []*Lease, err error) {
	res, err := s.updateExecutions(ctx, len(leases), func(from, to int) (bson.D, any) {
		return heldFilter(leases[from:to]), document.ExtendUpdate(until)
	})
	if err != nil || res.MatchedCount == int64(len(leases)) {
		return nil, err
	}
	docs, err := s.findByIDs(ctx, s.latestReader, document.Query{Filter: heldFilter(leases), Fields: document.TokenOnly})
	if err != nil {
		return nil, err
	}
	tokenByID := make(map[string]string, len(docs))
	for _, doc := range docs {
		tokenByID[rawbson.String(doc.Lookup("_id"))] = document.LeaseOf(doc).Token
	}
	for _, l := range leases {
		if tokenByID[l.ExecutionID] != l.Token {
			lost = append(lost, l)
		}
	}
	return lost, nil
}

package mongostore

import (
	"cmp"
	"context"
	"math"
	"slices"
	"sync/atomic"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/storage/document"
)

// This file is for callers that deliver events, spawns and timers themselves instead of running a Relay.
// PendingOutbox, PendingSpawns and DueTimers (the "sweeps") read the oldest pending entries, at a cost
// proportional to the result. They take no leases, so do not use them beside a Relay: two handlers could then
// work on one execution at once.

// PendingOutbox returns up to limit events awaiting delivery, lowest sequence numbers first. A limit of 0 means 100.
// Damaged documents are skipped and reported to Config.OnDamaged.
//
// Deliver each event, and then remove it with [Store.AckOutbox]. PendingOutbox takes no lease, so another caller or a
// Relay may deliver the same event concurrently.
//
// PendingOutbox takes one round trip in the steady state. On a standalone server with a majority write concern (the
// default), a second round trip waits until the entries are journaled. That wait needs the update privilege, and is
// skipped without it.
//
// Returns ErrInvalid if limit is negative.
func (s *Store) PendingOutbox(ctx context.Context, limit int) ([]OutboxEntry, error) {
	return readOldestPendingEntries(ctx, s, document.Outbox, limit, s.readOutboxEntry, func(e OutboxEntry) int64 { return e.Seq })
}

// PendingSpawns returns up to limit pending requests to create a child execution, lowest sequence numbers
// first. A limit of 0 means 100. It skips damaged documents and waits for the journal as PendingOutbox does.
//
// Returns ErrInvalid if limit is negative.
func (s *Store) PendingSpawns(ctx context.Context, limit int) ([]SpawnEntry, error) {
	return readOldestPendingEntries(ctx, s, document.Spawns, limit, readSpawnEntry, func(e SpawnEntry) int64 { return e.Seq })
}

// entriesPerDocEstimate predicts how many documents a query must read to find a given number of pending
// entries. It uses the previous query's average number of entries per document.
type entriesPerDocEstimate struct{ entriesPerDocument atomic.Uint64 }

func (sw *entriesPerDocEstimate) documentsNeeded(entries int) int {
	average := max(math.Float64frombits(sw.entriesPerDocument.Load()), 1)
	return min(int(math.Ceil(float64(entries)/average)), entries) + 1
}

func (sw *entriesPerDocEstimate) updateAverage(entries, documents int) {
	if documents > 0 {
		sw.entriesPerDocument.Store(math.Float64bits(float64(entries) / float64(documents)))
	}
}

// readOldestPendingEntries returns up to limit pending entries of one kind, lowest sequence numbers first. It
// repeats its query with more documents until no unread document can hold an older entry. Malformed entries
// are skipped, and do not count towards the limit.
func readOldestPendingEntries[E any](ctx context.Context, s *Store, kind document.Kind, limit int, read func(*document.Reader, bson.Raw) E, seq func(E) int64) ([]E, error) {
	limit, err := validateAndDefaultLimit("limit", limit)
	if err != nil {
		return nil, err
	}
	depth := limit // maximum number of entries fetched per document
	for documents := s.entriesPerDocByKind[kind].documentsNeeded(limit); ; {
		docs, err := s.findExecutionDocs(withoutSession(ctx), document.PendingQuery(kind, depth, documents))
		if err != nil {
			return nil, wrapDriverError("read pending "+kind.Field(), "", err)
		}
		found := decodeEntriesFromDocs(kind, docs, depth, read, seq)
		slices.SortFunc(found.entries, func(a, b E) int { return cmp.Compare(seq(a), seq(b)) })
		complete := len(docs) < documents || found.undamagedDocCount > limit
		switch {
		case found.perDocEntryLimitWasTooLow && depth < maxQueryLimit:
			depth *= 2
		case complete || len(found.entries) >= limit && seq(found.entries[limit-1]) <= found.minSeqOfUnfetchedDocs:
			s.entriesPerDocByKind[kind].updateAverage(len(found.entries), len(docs)-found.unreadableDocCount)
			for _, damage := range found.damageErrors {
				s.reportDamage(damage)
			}
			return awaitEntriesDurable(ctx, s, found.entries[:min(limit, len(found.entries))])
		default:
			documents = min(2*documents, limit+1+len(docs)-found.undamagedDocCount)
		}
	}
}

// awaitEntriesDurable returns the entries once they are on disk. Otherwise a server crash could roll back an
// entry that was already delivered. For a read-only user it cannot wait, because waiting takes a write.
func awaitEntriesDurable[E any](ctx context.Context, s *Store, entries []E) ([]E, error) {
	if len(entries) == 0 {
		return entries, nil
	}
	ctx, cancel := s.withOpTimeout(withoutSession(ctx))
	defer cancel()
	ahead, err := s.executions.MayReadUnjournaled(ctx)
	if ahead {
		err = s.awaitWritesDurable(ctx)
	}
	if err != nil && !mongox.HasCode(err, mongox.CodeUnauthorized) {
		return nil, wrapDriverError("wait for the journal", "", err)
	}
	return entries, nil
}

// pendingEntryBatch holds the entries decoded from the documents that one document.PendingQuery returned.
type pendingEntryBatch[E any] struct {
	entries                   []E
	minSeqOfUnfetchedDocs     int64   // the documents not yet fetched contain no sequence number below this value
	unreadableDocCount        int     // number of documents without a readable entry
	undamagedDocCount         int     // number of documents without damage
	perDocEntryLimitWasTooLow bool    // valid entries may be missing, because malformed ones used up the query's per-document limit
	damageErrors              []error // errors for the malformed entries and damaged documents that were skipped
}

func decodeEntriesFromDocs[E any](kind document.Kind, docs []bson.Raw, maxEntriesPerDoc int, read func(*document.Reader, bson.Raw) E, seq func(E) int64) (f pendingEntryBatch[E]) {
	for _, doc := range docs {
		docReader := document.ReadFound(doc)
		before := len(f.entries)
		lowest := int64(math.MaxInt64)
		damaged := false
		for _, raw := range docReader.Documents(kind.Field()) {
			r := document.ReadFound(doc)
			e := read(r, raw)
			if err := errorIfDocumentDamaged(r); err != nil {
				f.damageErrors = append(f.damageErrors, err)
				damaged = true
				continue
			}
			f.entries = append(f.entries, e)
			lowest = min(lowest, seq(e))
		}
		f.damageErrors = append(f.damageErrors, errorIfDocumentDamaged(docReader))
		damaged = damaged || docReader.Damage != nil
		f.perDocEntryLimitWasTooLow = f.perDocEntryLimitWasTooLow || damaged && len(docReader.Values(kind.Field())) >= maxEntriesPerDoc
		switch {
		case len(f.entries) == before:
			f.unreadableDocCount++
		case !damaged: // documents arrive in order of their oldest entry, so later ones have none older; damage can break that order
			f.minSeqOfUnfetchedDocs = max(f.minSeqOfUnfetchedDocs, lowest)
			f.undamagedDocCount++
		}
	}
	return f
}

// AckOutbox removes delivered events. Each event is identified by its execution ID and sequence number.
// Events that are already gone are ignored. An entry with a Token is removed only while that lease is held. A
// lost lease does not stop the removal of the other entries. AckOutbox joins an open transaction in ctx.
//
// AckOutbox does not remove dead letters; use Discard. There is one exception. Bury needs no lease, so
// another caller can dead-letter an event that you have leased. An ack with your Token removes that dead
// letter.
//
// Returns ErrLeaseLost with the affected executions, or ErrInvalid if an entry has no ExecutionID.
func (s *Store) AckOutbox(ctx context.Context, entries ...OutboxEntry) error {
	return validateAndAckEntries(ctx, s, document.Outbox, entries)
}

// AckSpawn removes requests to create a child execution, once the child exists. It works like AckOutbox.
//
// Returns ErrLeaseLost with the affected executions, or ErrInvalid if an entry has no ParentID.
func (s *Store) AckSpawn(ctx context.Context, entries ...SpawnEntry) error {
	return validateAndAckEntries(ctx, s, document.Spawns, entries)
}

func validateAndAckEntries[E Entry](ctx context.Context, s *Store, kind document.Kind, entries []E) error {
	keys, err := validateEntryKeys(entries)
	if err != nil {
		return err
	}
	return s.ackEntries(ctx, kind, keys...)
}

// ackEntries removes events or spawns. The update is idempotent, so it is resent once after a lost reply.
func (s *Store) ackEntries(ctx context.Context, kind document.Kind, keys ...entryKey) error {
	if len(keys) == 0 {
		return nil
	}
	inTransaction, err := hasOpenTransaction(ctx)
	if err != nil {
		return err
	}
	for _, key := range keys {
		s.leaseScopeFor(ctx, key.executionID).invalidateCache()
	}
	acks := groupAcksByExecutionAndLease(keys)
	lost, err := s.sendAcks(ctx, acks, inTransaction)
	if writeMayHaveApplied(err) && !inTransaction && ctx.Err() == nil {
		lost, err = s.sendAcks(ctx, acks, inTransaction)
	}
	if err == nil && len(lost) > 0 {
		err = &LeaseLostError{IDs: lost}
	}
	return wrapDriverError("ack "+kind.Field(), keys[0].executionID, err)
}

type acksForExecutionAndLease struct {
	firstEntryKey entryKey // any entry of the group; supplies the execution ID and the lease token
	keys          []document.Key
}

func groupAcksByExecutionAndLease(keys []entryKey) (all []*acksForExecutionAndLease) {
	type target struct{ execution, token string }
	groups := map[target]*acksForExecutionAndLease{}
	for _, key := range keys {
		t := target{key.executionID, key.leaseToken}
		if groups[t] == nil {
			groups[t] = &acksForExecutionAndLease{firstEntryKey: key}
			all = append(all, groups[t])
		}
		groups[t].keys = append(groups[t].keys, key.Key)
	}
	return all
}

// sendAcks removes the acknowledged entries, and returns the IDs of the executions whose lease was lost.
func (s *Store) sendAcks(ctx context.Context, groups []*acksForExecutionAndLease, inTransaction bool) (lost []string, err error) {
	ctx, cancel := s.withOpTimeout(ctx)
	defer cancel()
	// BadValue means that a damaged document has no array of entries, so there is nothing to remove. In a
	// transaction the error must still be returned, because the server has aborted the transaction.
	isIgnorable := func(err error) bool {
		return mongox.HasCode(err, mongox.CodeBadValue) && !isOutcomeUnknown(err) && !inTransaction
	}
	var plain []mongo.WriteModel // acks without a lease token cannot lose a lease, so one bulk write sends them all
	for _, a := range groups {
		filter := a.firstEntryKey.executionFilter()
		update := any(document.PullUpdate(a.keys))
		if a.firstEntryKey.leaseToken != "" {
			update = document.AckUpdate(a.keys, false)
		} else if len(groups) > 1 {
			plain = append(plain, mongo.NewUpdateOneModel().SetFilter(filter).SetUpdate(update))
			continue
		}
		res, err := s.executions.UpdateOne(ctx, filter, update)
		switch {
		case isIgnorable(err):
		case err != nil:
			return nil, err
		case a.firstEntryKey.leaseToken != "" && res.MatchedCount == 0:
			lost = append(lost, a.firstEntryKey.executionID)
		}
	}
	if len(plain) > 0 {
		_, err = s.executions.BulkWrite(ctx, plain, options.BulkWrite().SetOrdered(false))
	}
	if isIgnorable(err) {
		err = nil
	}
	return lost, err
}

// DueTimers returns up to limit timers that fire at or before now, earliest first. A limit of 0 means 100.
// Damaged documents are skipped and reported to Config.OnDamaged. Timers written by the Python library harel
// are found only after Adopt has run. DueTimers waits for the journal as PendingOutbox does.
//
// DueTimers removes nothing. After delivering a timer, either call DeleteTimer or ack the timer in a commit.
// Do not do both: DeleteTimer would remove a timer that the commit has armed for the same time.
//
// Returns ErrInvalid if limit is negative.
func (s *Store) DueTimers(ctx context.Context, now time.Time, limit int) ([]Timer, error) {
	limit, err := validateAndDefaultLimit("limit", limit)
	if err != nil {
		return nil, err
	}
	ctx = withoutSession(ctx)
	at := document.Seconds(now)
	canRepair := true
	var due []Timer
	from := math.Inf(-1)
	documents := s.entriesPerDocByKind[document.Timers].documentsNeeded(limit)
	for {
		docs, err := s.findExecutionDocs(ctx, document.DueTimersQuery(from, at, limit, documents))
		if err != nil {
			return nil, wrapDriverError("read due timers", "", err)
		}
		found := s.decodeDueTimers(docs, from)
		valid := len(docs) - found.unreadableDocCount - len(found.idsWithStaleEarliestTimer)
		if len(found.idsWithStaleEarliestTimer) > 0 {
			canRepair = canRepair && s.recomputeTimerAt(ctx, found.idsWithStaleEarliestTimer, at) == nil
		}
		due = earliestTimers(append(due, found.due...), limit)
		complete := len(docs) < documents || valid > limit
		if complete || len(due) == limit && document.Seconds(due[limit-1].FireAt) <= found.minFireTimeOfUnfetchedDocs {
			s.entriesPerDocByKind[document.Timers].updateAverage(len(found.due), valid)
			return awaitEntriesDurable(ctx, s, due)
		}
		if !canRepair { // documents whose timer_at could not be corrected will match again, so fetch more to get past them
			found.unreadableDocCount += len(found.idsWithStaleEarliestTimer)
		}
		from = found.minFireTimeOfUnfetchedDocs // resume at the last fire time seen, inclusive
		documents = limit + 1 + 2*found.unreadableDocCount
	}
}

// dueTimerBatch holds the due timers decoded from one batch of documents. The query sorts the documents by
// their earliest timer.
type dueTimerBatch struct {
	due                        []Timer
	minFireTimeOfUnfetchedDocs float64         // the documents not yet fetched contain no timer that fires before this time
	idsWithStaleEarliestTimer  []bson.RawValue // IDs of documents whose timer_at refers to a removed timer
	unreadableDocCount         int             // number of documents with an invalid _id
}

func (s *Store) decodeDueTimers(docs []bson.Raw, from float64) dueTimerBatch {
	found := dueTimerBatch{minFireTimeOfUnfetchedDocs: from}
	for _, doc := range docs {
		r := document.ReadFound(doc)
		if r.Damage != nil {
			found.unreadableDocCount++
			s.reportDamage(errorIfDocumentDamaged(r))
			continue
		}
		at, ok := document.ReadSeconds(doc.Lookup("timer_at"))
		if !ok {
			at = from
		}
		found.minFireTimeOfUnfetchedDocs = max(found.minFireTimeOfUnfetchedDocs, at)
		due := decodeTimers(r.ID, r.DueTimers())
		if len(due) == 0 || document.Seconds(due[0].FireAt) > at+document.TimeTolerance {
			found.idsWithStaleEarliestTimer = append(found.idsWithStaleEarliestTimer, doc.Lookup("_id"))
		}
		found.due = append(found.due, due...)
		s.reportDamage(errorIfDocumentDamaged(r))
	}
	return found
}

// earliestTimers returns up to limit timers, earliest first. It removes duplicates, because the input
// combines several queries, which may have returned the same document.
func earliestTimers(timers []Timer, limit int) []Timer {
	slices.SortFunc(timers, func(a, b Timer) int {
		return cmp.Or(a.FireAt.Compare(b.FireAt), cmp.Compare(a.ExecutionID, b.ExecutionID), cmp.Compare(a.Path, b.Path))
	})
	timers = slices.Compact(timers)
	return timers[:min(limit, len(timers))]
}

// recomputeTimerAt corrects the timer_at field (a document's earliest fire time) after a timer was removed.
// It forces the _id index, because with the timer_at index each batch would scan every due document.
func (s *Store) recomputeTimerAt(ctx context.Context, ids []bson.RawValue, now float64) error {
	ctx, cancel := s.withOpTimeout(ctx)
	defer cancel()
	for _, batch := range mongox.SplitBatches(ids, func(id bson.RawValue) int { return estimateIDBytes("") + len(id.Value) }) {
		if _, err := s.updateExecutions(ctx, len(batch), func(from, to int) (bson.D, any) {
			return document.RecomputeTimerAt(batch[from:to], now)
		}); err != nil {
			return err
		}
	}
	return nil
}

// DeleteTimer removes a timer if it is still set to fire at t.FireAt. It is not an error if the timer is gone
// or has been re-armed for another time. If t has a Token, that lease must be held, and the timer is
// acknowledged as if it were listed in Changes.Acks. DeleteTimer joins an open transaction in ctx.
//
// Returns ErrLeaseLost if t has a Token and its lease was lost. Returns ErrInvalid if t has no ExecutionID or
// its time is out of range.
func (s *Store) DeleteTimer(ctx context.Context, t Timer) error {
	key, err := entryKeyOf(t)
	if err != nil {
		return prefixErrorField("Timer", err)
	}
	if !document.FitsTime(t.FireAt) {
		return invalidFieldError("Timer.FireAt", "must be in the years 1 to 9999")
	}
	if err = s.deleteTimerWithRetry(ctx, key); err == nil {
		s.leaseScopeFor(ctx, key.executionID).markEntryRemoved(key.Key)
	}
	return err
}

func (s *Store) deleteTimerWithRetry(ctx context.Context, key entryKey) error {
	inTransaction, err := hasOpenTransaction(ctx)
	if err != nil {
		return err
	}
	err = s.deleteTimerOnce(ctx, key)
	if writeMayHaveApplied(err) && !inTransaction && ctx.Err() == nil {
		err = s.deleteTimerOnce(ctx, key) // the update is idempotent, so it is safe to resend
	}
	return wrapDriverError("delete a timer of", key.executionID, err)
}

func (s *Store) deleteTimerOnce(ctx context.Context, key entryKey) error {
	ctx, cancel := s.withOpTimeout(ctx)
	defer cancel()
	if key.Leased {
		return s.ackLeasedTimer(ctx, key)
	}
	for _, name := range key.Names {
		stillThere, update := key.DeleteTimer(name)
		res, err := s.executions.UpdateOne(ctx, append(key.executionFilter(), stillThere), update)
		if err != nil || res.MatchedCount > 0 {
			return err
		}
	}
	return nil
}

func (s *Store) ackLeasedTimer(ctx context.Context, key entryKey) error {
	keys := []document.Key{key.Key}
	res, err := s.executions.UpdateOne(ctx, key.executionFilter(), document.AckUpdate(keys, true))
	if isDocumentFull(err) {
		res, err = s.executions.UpdateOne(ctx, key.executionFilter(), document.AckUpdate(keys, false))
	}
	if err == nil && res.MatchedCount == 0 {
		return &LeaseLostError{IDs: []string{key.executionID}}
	}
	return err
}

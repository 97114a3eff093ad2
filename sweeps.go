package mongostore

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"slices"
	"sync/atomic"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/document"
	"github.com/execstore/mongostore/internal/mongox"
)

// The sweeps (PendingOutbox, PendingSpawns, DueTimers) and their acks are for callers that write their own
// relay. A sweep reads pending entries oldest first, at a cost proportional to its result. Sweeps take no
// leases, so using them alongside a Relay breaks its guarantee of one handler at a time per execution.

// PendingOutbox returns up to limit events awaiting delivery, lowest sequence numbers first. A limit of 0
// means 100. Damaged documents are skipped and reported to Config.OnDamaged.
//
// PendingOutbox takes one round trip in the steady state. On a standalone server with a majority write
// concern (the default), a second round trip waits until the entries are journaled. That wait needs the
// update privilege, and is skipped without it.
//
// Returns ErrInvalid if limit is negative.
func (s *Store) PendingOutbox(ctx context.Context, limit int) ([]OutboxEntry, error) {
	return sweepPending(ctx, s, document.Outbox, limit, s.readOutboxEntry, func(e OutboxEntry) int64 { return e.Seq })
}

// PendingSpawns returns up to limit spawns awaiting creation, lowest sequence numbers first. A limit of 0
// means 100. Damaged documents and round trips are as in PendingOutbox.
//
// Returns ErrInvalid if limit is negative.
func (s *Store) PendingSpawns(ctx context.Context, limit int) ([]SpawnEntry, error) {
	return sweepPending(ctx, s, document.Spawns, limit, readSpawnEntry, func(e SpawnEntry) int64 { return e.Seq })
}

// sweepEstimate remembers the average number of entries per document in the last query for pending entries,
// so that the next query reads about as many documents as it needs.
type sweepEstimate struct{ entriesPerDocument atomic.Uint64 }

func (sw *sweepEstimate) documentsNeeded(entries int) int {
	average := max(math.Float64frombits(sw.entriesPerDocument.Load()), 1)
	return min(int(math.Ceil(float64(entries)/average)), entries) + 1
}

func (sw *sweepEstimate) record(entries, documents int) {
	if documents > 0 {
		sw.entriesPerDocument.Store(math.Float64bits(float64(entries) / float64(documents)))
	}
}

// sweepPending returns the limit pending entries with the lowest sequence numbers, reading more documents
// until no unread one can hold such an entry. A malformed entry is skipped and hides no other entry.
func sweepPending[E any](ctx context.Context, s *Store, kind document.Kind, limit int, read func(*document.Reader, bson.Raw) E, seq func(E) int64) ([]E, error) {
	limit, err := resolveLimit("limit", limit)
	if err != nil {
		return nil, err
	}
	depth := limit // maximum number of entries fetched per document
	for documents := s.sweeps[kind].documentsNeeded(limit); ; {
		docs, err := s.find(withoutSession(ctx), document.PendingQuery(kind, depth, documents))
		if err != nil {
			return nil, wrapErr("read pending "+kind.Field(), "", err)
		}
		found := readEntries(kind, docs, depth, read, seq)
		slices.SortFunc(found.entries, func(a, b E) int { return cmp.Compare(seq(a), seq(b)) })
		complete := len(docs) < documents || found.undamaged > limit
		switch {
		case found.truncated && depth < maxLimit:
			depth *= 2
		case complete || len(found.entries) >= limit && seq(found.entries[limit-1]) <= found.bound:
			s.sweeps[kind].record(len(found.entries), len(docs)-found.unreadable)
			for _, damage := range found.damage {
				s.reportDamage(damage)
			}
			return durableEntries(ctx, s, found.entries[:min(limit, len(found.entries))])
		default:
			documents = min(2*documents, limit+1+len(docs)-found.undamaged)
		}
	}
}

// durableEntries waits until a server crash can no longer undo the entries, and returns them. It skips the
// wait for a read-only user, who lacks the privilege for it and cannot ack a delivery anyway.
func durableEntries[E any](ctx context.Context, s *Store, entries []E) ([]E, error) {
	if len(entries) == 0 {
		return entries, nil
	}
	ctx, cancel := s.withOpTimeout(withoutSession(ctx))
	defer cancel()
	ahead, err := s.executions.MayReadUnjournaled(ctx)
	if ahead {
		err = s.awaitWrites(ctx)
	}
	if err != nil && !mongox.HasCode(err, mongox.CodeUnauthorized) {
		return nil, wrapErr("wait for the journal", "", err)
	}
	return entries, nil
}

// foundEntries is the result of decoding a batch of documents sorted by their lowest sequence number.
type foundEntries[E any] struct {
	entries    []E
	bound      int64   // no later document has an entry with a lower sequence number
	unreadable int     // number of documents without a readable entry
	undamaged  int     // number of documents without damage
	truncated  bool    // a document with malformed entries may have valid ones beyond those fetched
	damage     []error // errors for the malformed entries and damaged documents that were skipped
}

func readEntries[E any](kind document.Kind, docs []bson.Raw, depth int, read func(*document.Reader, bson.Raw) E, seq func(E) int64) (f foundEntries[E]) {
	for _, doc := range docs {
		docReader := document.ReadFound(doc)
		before, lowest, damaged := len(f.entries), int64(math.MaxInt64), false
		for _, raw := range docReader.Documents(kind.Field()) {
			r := document.ReadFound(doc)
			e := read(r, raw)
			if err := damageOf(r); err != nil {
				f.damage = append(f.damage, err)
				damaged = true
				continue
			}
			f.entries = append(f.entries, e)
			lowest = min(lowest, seq(e))
		}
		f.damage = append(f.damage, damageOf(docReader))
		damaged = damaged || docReader.Damage != nil
		f.truncated = f.truncated || damaged && len(docReader.Values(kind.Field())) >= depth
		switch {
		case len(f.entries) == before:
			f.unreadable++
		case !damaged: // a damaged document's sort position may come from a malformed entry, so it says nothing about later documents
			f.bound = max(f.bound, lowest)
			f.undamaged++
		}
	}
	return f
}

// AckOutbox removes delivered events from their executions, identified by execution ID and sequence number.
// Events that are already gone are ignored. An entry with a Token is removed only while that lease is held;
// the other entries are removed even if a lease is lost. A dead letter is kept, unless another caller buried
// the entry while its Token held the lease; use Discard to remove any dead letter. AckOutbox joins an open
// transaction in ctx.
//
// Returns ErrLeaseLost with the affected executions, or ErrInvalid if an entry has no ExecutionID.
func (s *Store) AckOutbox(ctx context.Context, entries ...OutboxEntry) error {
	return ackAll(ctx, s, document.Outbox, entries)
}

// AckSpawn is like AckOutbox, for spawn entries whose child has been created.
//
// Returns ErrLeaseLost with the affected executions, or ErrInvalid if an entry has no ParentID.
func (s *Store) AckSpawn(ctx context.Context, entries ...SpawnEntry) error {
	return ackAll(ctx, s, document.Spawns, entries)
}

func ackAll[E Entry](ctx context.Context, s *Store, kind document.Kind, entries []E) error {
	keys, err := validKeys(entries)
	if err != nil {
		return err
	}
	return s.ack(ctx, kind, keys...)
}

// ack removes events or spawns. The update is idempotent, so it is resent once after a lost reply.
func (s *Store) ack(ctx context.Context, kind document.Kind, keys ...entryKey) error {
	if len(keys) == 0 {
		return nil
	}
	inTransaction, err := joinsTransaction(ctx)
	if err != nil {
		return err
	}
	for _, key := range keys {
		s.leaseScopeFor(ctx, key.execution).invalidateCache()
	}
	acks := groupAcks(keys)
	lost, err := s.ackOnce(ctx, acks, inTransaction)
	if mayHaveApplied(err) && !inTransaction && ctx.Err() == nil {
		lost, err = s.ackOnce(ctx, acks, inTransaction)
	}
	if err == nil && len(lost) > 0 {
		err = &LeaseLostError{IDs: lost}
	}
	return wrapErr("ack "+kind.Field(), keys[0].execution, err)
}

// ackGroup holds entries to ack that share an execution and a lease token.
type ackGroup struct {
	first entryKey // any entry of the group; supplies the execution ID and the lease token
	keys  []document.Key
}

func groupAcks(keys []entryKey) (all []*ackGroup) {
	type target struct{ execution, token string }
	groups := map[target]*ackGroup{}
	for _, key := range keys {
		t := target{key.execution, key.token}
		if groups[t] == nil {
			groups[t] = &ackGroup{first: key}
			all = append(all, groups[t])
		}
		groups[t].keys = append(groups[t].keys, key.Key)
	}
	return all
}

// ackOnce sends the acks, and returns the executions whose lease was lost. If the stored list of entries is
// not an array, there is nothing to remove and the error is ignored, unless it has aborted a transaction.
func (s *Store) ackOnce(ctx context.Context, groups []*ackGroup, inTransaction bool) (lost []string, err error) {
	ctx, cancel := s.withOpTimeout(ctx)
	defer cancel()
	isIgnorable := func(err error) bool {
		return mongox.HasCode(err, mongox.CodeBadValue) && !isOutcomeUnknown(err) && !inTransaction
	}
	var plain []mongo.WriteModel // acks without a token need no match count, so they share one bulk write
	for _, a := range groups {
		filter, update := a.first.executionFilter(), any(document.PullUpdate(a.keys))
		if a.first.token != "" {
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
		case a.first.token != "" && res.MatchedCount == 0:
			lost = append(lost, a.first.execution)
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

func addAcks(c *document.Contents, acks []Entry) error {
	for i, entry := range acks {
		key, err := keyOf(entry)
		switch {
		case err != nil:
		case key.execution != c.ID:
			err = invalid("", fmt.Sprintf("belongs to execution %q, not to %q", key.execution, c.ID))
		case key.token != "" && c.Acks.Token != "" && key.token != c.Acks.Token:
			err = invalid(".Token", "must be the same in all entries that have one")
		}
		if err != nil {
			return prefixFieldIndex("Changes.Acks", i, err)
		}
		c.Acks.Token = cmp.Or(key.token, c.Acks.Token)
		c.Acks.Keys = append(c.Acks.Keys, key.Key)
		if key.Kind == document.Timers {
			addTimerAck(c, key)
		} else {
			c.Acks.Seqs[key.Kind] = append(c.Acks.Seqs[key.Kind], key.Seq)
		}
	}
	return nil
}

// addTimerAck adds the ack of a fired timer to a commit, unless the commit arms or cancels the same path.
func addTimerAck(c *document.Contents, key entryKey) {
	acked := document.AckedTimer{Field: key.Names[0], At: key.At, Carried: key.Carried, Leased: key.Leased}
	if len(key.Names) > 1 {
		acked.HarelField = key.Names[1]
	}
	for _, op := range c.Timers {
		if op.Field == acked.Field {
			return
		}
	}
	for i, have := range c.Acks.Timers {
		if have.Field == acked.Field && have.At == acked.At {
			c.Acks.Timers[i].Carried, c.Acks.Timers[i].Leased = have.Carried || acked.Carried, have.Leased || acked.Leased
			return
		}
		c.Acks.Ambiguous = c.Acks.Ambiguous || have.Field == acked.Field
	}
	c.Acks.Timers = append(c.Acks.Timers, acked)
}

// DueTimers returns up to limit timers that fire at or before now, earliest first. A limit of 0 means 100.
// Damaged documents are skipped and reported to Config.OnDamaged. Timers armed by the Python library harel
// are found only after Adopt. Round trips are as in PendingOutbox.
//
// DueTimers removes nothing. After delivering a timer, either call DeleteTimer or ack the timer in a commit.
// Do not do both: DeleteTimer would remove a timer that the commit has armed for the same time.
//
// Returns ErrInvalid if limit is negative.
func (s *Store) DueTimers(ctx context.Context, now time.Time, limit int) ([]Timer, error) {
	limit, err := resolveLimit("limit", limit)
	if err != nil {
		return nil, err
	}
	ctx = withoutSession(ctx)
	at, canRepair := document.Seconds(now), true
	var due []Timer
	for from, documents := math.Inf(-1), s.sweeps[document.Timers].documentsNeeded(limit); ; {
		docs, err := s.find(ctx, document.DueTimersQuery(from, at, limit, documents))
		if err != nil {
			return nil, wrapErr("read due timers", "", err)
		}
		found := s.readDueTimers(docs, from)
		valid := len(docs) - found.unreadable - len(found.stale)
		if len(found.stale) > 0 {
			canRepair = canRepair && s.recomputeTimerAt(ctx, found.stale, at) == nil
		}
		due = earliestTimers(append(due, found.due...), limit)
		complete := len(docs) < documents || valid > limit
		if complete || len(due) == limit && document.Seconds(due[limit-1].FireAt) <= found.bound {
			s.sweeps[document.Timers].record(len(found.due), valid)
			return durableEntries(ctx, s, due)
		}
		if !canRepair { // a read-only user cannot correct a stale timer_at, and must read past such documents each time
			found.unreadable += len(found.stale)
		}
		from, documents = found.bound, limit+1+2*found.unreadable // the next query starts at the last timer_at seen, so documents with exactly that time are read again
	}
}

// foundTimers is the result of decoding a batch of documents sorted by their earliest timer.
type foundTimers struct {
	due        []Timer
	bound      float64         // no later document has a timer that fires earlier
	stale      []bson.RawValue // IDs of documents whose timer_at refers to a removed timer
	unreadable int             // number of documents with an invalid _id
}

func (s *Store) readDueTimers(docs []bson.Raw, from float64) foundTimers {
	found := foundTimers{bound: from}
	for _, doc := range docs {
		r := document.ReadFound(doc)
		if r.Damage != nil {
			found.unreadable++
			s.reportDamage(damageOf(r))
			continue
		}
		at, ok := document.ReadSeconds(doc.Lookup("timer_at"))
		if !ok {
			at = from
		}
		found.bound = max(found.bound, at)
		due := timersOf(r.ID, r.DueTimers())
		if len(due) == 0 || document.Seconds(due[0].FireAt) > at+document.TimeTolerance {
			found.stale = append(found.stale, doc.Lookup("_id"))
		}
		found.due = append(found.due, due...)
		s.reportDamage(damageOf(r))
	}
	return found
}

// earliestTimers returns the first limit timers by fire time, without duplicates. A document can be read
// twice if its timer_at was recomputed between two queries.
func earliestTimers(timers []Timer, limit int) []Timer {
	slices.SortFunc(timers, func(a, b Timer) int {
		return cmp.Or(a.FireAt.Compare(b.FireAt), cmp.Compare(a.ExecutionID, b.ExecutionID), cmp.Compare(a.Path, b.Path))
	})
	timers = slices.Compact(timers)
	return timers[:min(limit, len(timers))]
}

// recomputeTimerAt corrects timer_at, a document's earliest fire time, after a timer was removed. Without the
// index hint the server may choose the index on timer_at, and scan every due document for each batch.
func (s *Store) recomputeTimerAt(ctx context.Context, ids []bson.RawValue, now float64) error {
	ctx, cancel := s.withOpTimeout(ctx)
	defer cancel()
	for _, batch := range mongox.SplitBatches(ids, func(id bson.RawValue) int { return idSize("") + len(id.Value) }) {
		filter, update := document.RecomputeTimerAt(batch, now)
		if _, err := s.executions.UpdateMany(ctx, filter, update, options.UpdateMany().SetHint(document.OnlyID)); err != nil {
			return err
		}
	}
	return nil
}

// DeleteTimer removes a timer if it is still set to fire at t.FireAt. It is not an error if the timer is gone
// or has been re-armed for another time. If t has a Token, that lease must be held, and the call is an ack as
// in Changes.Acks. DeleteTimer joins an open transaction in ctx.
//
// Returns ErrLeaseLost if t has a Token and its lease was lost. Returns ErrInvalid if t has no ExecutionID or
// its time is out of range.
func (s *Store) DeleteTimer(ctx context.Context, t Timer) error {
	key, err := keyOf(t)
	if err != nil {
		return prefixField("Timer", err)
	}
	if !document.FitsTime(t.FireAt) {
		return invalid("Timer.FireAt", "must be between the years 1 and 9999")
	}
	if err = s.deleteTimer(ctx, key); err == nil {
		s.leaseScopeFor(ctx, key.execution).markRemoved(key.Key)
	}
	return err
}

func (s *Store) deleteTimer(ctx context.Context, key entryKey) error {
	inTransaction, err := joinsTransaction(ctx)
	if err != nil {
		return err
	}
	err = s.deleteTimerOnce(ctx, key)
	if mayHaveApplied(err) && !inTransaction && ctx.Err() == nil {
		err = s.deleteTimerOnce(ctx, key) // the update is idempotent, so it is safe to resend
	}
	return wrapErr("delete a timer of", key.execution, err)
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
		return &LeaseLostError{IDs: []string{key.execution}}
	}
	return err
}

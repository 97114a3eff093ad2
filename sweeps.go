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

// The sweeps are for a relay of one's own: what is pending, the oldest first, and its
// acknowledgement. They cost what they return. Used beside a Relay they void its promise of one
// worker at a time.

// PendingOutbox returns the emitted events that wait for delivery, those with the
// lowest numbers first, at most limit; 0 is 100. Documents that cannot be read are
// left out and told to Config.OnDamaged. One round trip in the steady state; on a standalone
// with a majority write concern, the default, a second one waits until the entries are in the
// journal. That wait needs the privilege to update, and is skipped without it.
// Returns ErrInvalid if limit is negative.
func (s *Store) PendingOutbox(ctx context.Context, limit int) ([]OutboxEntry, error) {
	return pending(ctx, s, document.Outbox, limit, s.readOutboxEntry, func(e OutboxEntry) int64 { return e.Seq })
}

// PendingSpawns returns the child executions that wait for their creation, those
// with the lowest numbers first, at most limit; 0 is 100. Documents that cannot be
// read are left out and told to Config.OnDamaged. Round trips are as in PendingOutbox.
// Returns ErrInvalid if limit is negative.
func (s *Store) PendingSpawns(ctx context.Context, limit int) ([]SpawnEntry, error) {
	return pending(ctx, s, document.Spawns, limit, readSpawnEntry, func(e SpawnEntry) int64 { return e.Seq })
}

// sweep remembers how many entries a document held the last time, so that the next one reads about
// as many documents as it needs.
type sweep struct{ perDocument atomic.Uint64 }

func (sw *sweep) documentsFor(entries int) int {
	average := max(math.Float64frombits(sw.perDocument.Load()), 1)
	return min(int(math.Ceil(float64(entries)/average)), entries) + 1
}

func (sw *sweep) saw(entries, documents int) {
	if documents > 0 {
		sw.perDocument.Store(math.Float64bits(float64(entries) / float64(documents)))
	}
}

// pending reads documents in the order of their lowest number until no unread one can hold an entry
// that belongs among the first. What is damaged hides neither the rest of its document nor the
// documents after it.
func pending[E any](ctx context.Context, s *Store, kind document.Kind, limit int, read func(*document.Reader, bson.Raw) E, seq func(E) int64) ([]E, error) {
	limit, err := validLimit("limit", limit)
	if err != nil {
		return nil, err
	}
	depth := limit // how many entries of one document are shipped at most
	for documents := s.pending[kind].documentsFor(limit); ; {
		docs, err := s.find(outside(ctx), document.Pending(kind, depth, documents))
		if err != nil {
			return nil, wrapErr("read pending "+kind.Field(), "", err)
		}
		found := readEntries(kind, docs, depth, read, seq)
		slices.SortFunc(found.entries, func(a, b E) int { return cmp.Compare(seq(a), seq(b)) })
		complete := len(docs) < documents || found.sound > limit
		switch {
		case found.cut && depth < maxLimit:
			depth *= 2
		case complete || len(found.entries) >= limit && seq(found.entries[limit-1]) <= found.bound:
			s.pending[kind].saw(len(found.entries), len(docs)-found.unreadable)
			for _, damage := range found.damage {
				s.reportDamage(damage)
			}
			return durableEntries(ctx, s, found.entries[:min(limit, len(found.entries))])
		default:
			documents = min(2*documents, limit+1+len(docs)-found.sound)
		}
	}
}

// durableEntries returns what a sweep has read, once a crash of the server cannot undo it. A user who may
// only read cannot wait for that, and cannot ack a delivery either.
func durableEntries[E any](ctx context.Context, s *Store, entries []E) ([]E, error) {
	if len(entries) == 0 {
		return entries, nil
	}
	ctx, cancel := s.bounded(outside(ctx))
	defer cancel()
	ahead, err := s.executions.ReadsAhead(ctx)
	if ahead {
		err = s.awaitWrites(ctx)
	}
	if err != nil && !mongox.HasCode(err, mongox.CodeUnauthorized) {
		return nil, wrapErr("wait for the journal", "", err)
	}
	return entries, nil
}

// foundEntries is what some documents, in the order of their lowest number, hold.
type foundEntries[E any] struct {
	entries    []E
	bound      int64   // no entry of a document further on has a lower number
	unreadable int     // documents without any entry that can be read
	sound      int     // documents without any damage
	cut        bool    // more elements have to be shipped to see past damaged ones
	damage     []error // what was gone past
}

func readEntries[E any](kind document.Kind, docs []bson.Raw, depth int, read func(*document.Reader, bson.Raw) E, seq func(E) int64) (f foundEntries[E]) {
	for _, doc := range docs {
		whole := document.ReadFound(doc)
		before, lowest, damaged := len(f.entries), int64(math.MaxInt64), false
		for _, raw := range whole.Documents(kind.Field()) {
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
		f.damage = append(f.damage, damageOf(whole))
		damaged = damaged || whole.Damage != nil
		f.cut = f.cut || damaged && len(whole.Values(kind.Field())) >= depth
		switch {
		case len(f.entries) == before:
			f.unreadable++
		case !damaged: // else its place in the order may be that of a damaged one
			f.bound = max(f.bound, lowest)
			f.sound++
		}
	}
	return f
}

// AckOutbox removes delivered events from their executions, by execution and
// number; what is gone already is no error. Entries with a Token are removed only
// while that lease is held; the others land all the same. A dead letter stays, unless
// somebody else buried the entry under the lease of its Token; Discard removes any. Joins
// an open transaction in ctx.
// Returns ErrLeaseLost naming the executions whose lease is lost.
// Returns ErrInvalid if an entry has no execution id.
func (s *Store) AckOutbox(ctx context.Context, entries ...OutboxEntry) error {
	return ackAll(ctx, s, document.Outbox, entries)
}

// AckSpawn is AckOutbox for spawn entries whose child exists.
// Returns ErrLeaseLost naming the executions whose lease is lost.
// Returns ErrInvalid if an entry has no parent id.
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

// ack removes numbered entries; to do so again after a lost reply changes nothing.
func (s *Store) ack(ctx context.Context, kind document.Kind, keys ...entryKey) error {
	if len(keys) == 0 {
		return nil
	}
	inTransaction, err := joins(ctx)
	if err != nil {
		return err
	}
	for _, key := range keys {
		s.turnOn(ctx, key.execution).forget()
	}
	acks := acksOf(keys)
	lost, err := s.ackOnce(ctx, acks, inTransaction)
	if mayHaveLanded(err) && !inTransaction && ctx.Err() == nil {
		lost, err = s.ackOnce(ctx, acks, inTransaction)
	}
	if err == nil && len(lost) > 0 {
		err = &LeaseLostError{IDs: lost}
	}
	return wrapErr("ack "+kind.Field(), keys[0].execution, err)
}

// acks are entries of one execution that one token covers.
type acks struct {
	of   entryKey // one of them
	keys []document.Key
}

func acksOf(keys []entryKey) (all []*acks) {
	type target struct{ execution, token string }
	of := map[target]*acks{}
	for _, key := range keys {
		t := target{key.execution, key.token}
		if of[t] == nil {
			of[t] = &acks{of: key}
			all = append(all, of[t])
		}
		of[t].keys = append(of[t].keys, key.Key)
	}
	return all
}

// ackOnce goes past what is no array, where there is no entry to remove; in a transaction it must
// not, because the server has ended the transaction with it.
func (s *Store) ackOnce(ctx context.Context, all []*acks, inTransaction bool) (lost []string, err error) {
	ctx, cancel := s.bounded(ctx)
	defer cancel()
	isPassed := func(err error) bool {
		return mongox.HasCode(err, mongox.CodeBadValue) && !isOpen(err) && !inTransaction
	}
	var plain []mongo.WriteModel // without a token nobody asks which ones matched
	for _, a := range all {
		filter, update := a.of.holder(), any(document.Pull(a.keys))
		if a.of.token != "" {
			update = document.Ack(a.keys, false)
		} else if len(all) > 1 {
			plain = append(plain, mongo.NewUpdateOneModel().SetFilter(filter).SetUpdate(update))
			continue
		}
		res, err := s.executions.UpdateOne(ctx, filter, update)
		switch {
		case isPassed(err):
		case err != nil:
			return nil, err
		case a.of.token != "" && res.MatchedCount == 0:
			lost = append(lost, a.of.execution)
		}
	}
	if len(plain) > 0 {
		_, err = s.executions.BulkWrite(ctx, plain, options.BulkWrite().SetOrdered(false))
	}
	if isPassed(err) {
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
			err = invalid(".Token", "differs from that of another entry")
		}
		if err != nil {
			return atIndex("Changes.Acks", i, err)
		}
		c.Acks.Token = cmp.Or(key.token, c.Acks.Token)
		c.Acks.Keys = append(c.Acks.Keys, key.Key)
		if key.Kind == document.Timers {
			ackTimer(c, key)
		} else {
			c.Acks.Seqs[key.Kind] = append(c.Acks.Seqs[key.Kind], key.Seq)
		}
	}
	return nil
}

// ackTimer acks a fired timer unless this commit arms or cancels its path itself.
func ackTimer(c *document.Contents, key entryKey) {
	acked := document.AckedTimer{Field: key.Names[0], At: key.At, Carried: key.Carried, Leased: key.Leased}
	if len(key.Names) > 1 {
		acked.Other = key.Names[1]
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

// DueTimers returns the timers that fire at now or before, the earliest first, at
// most limit; 0 is 100. It removes nothing: deliver, then DeleteTimer, or ack the timer in a
// commit. Do not do both: DeleteTimer would remove a timer that the commit has armed for the
// same time. Documents that cannot be read are left out and told to Config.OnDamaged. Timers that harel
// armed are found after Adopt. Round trips are as in PendingOutbox.
// Returns ErrInvalid if limit is negative.
func (s *Store) DueTimers(ctx context.Context, now time.Time, limit int) ([]Timer, error) {
	limit, err := validLimit("limit", limit)
	if err != nil {
		return nil, err
	}
	ctx = outside(ctx)
	at, mends := document.Seconds(now), true
	var due []Timer
	for from, documents := math.Inf(-1), s.pending[document.Timers].documentsFor(limit); ; {
		docs, err := s.find(ctx, document.DueTimers(from, at, limit, documents))
		if err != nil {
			return nil, wrapErr("read due timers", "", err)
		}
		found := s.readDue(docs, from)
		sound := len(docs) - found.unreadable - len(found.stale)
		if len(found.stale) > 0 {
			mends = mends && s.mendTimerAt(ctx, found.stale, at) == nil
		}
		due = earliest(append(due, found.due...), limit)
		complete := len(docs) < documents || sound > limit
		if complete || len(due) == limit && document.Seconds(due[limit-1].FireAt) <= found.bound {
			s.pending[document.Timers].saw(len(found.due), sound)
			return durableEntries(ctx, s, due)
		}
		if !mends { // who may only read, reads past them each time
			found.unreadable += len(found.stale)
		}
		from, documents = found.bound, limit+1+2*found.unreadable // those that stand at the bound come again
	}
}

// foundTimers is what some documents, in the order of their earliest timer, hold.
type foundTimers struct {
	due        []Timer
	bound      float64         // no timer of a document further on fires before it
	stale      []bson.RawValue // documents whose place in the order is that of a timer that is gone
	unreadable int             // documents that no timer can name
}

func (s *Store) readDue(docs []bson.Raw, from float64) foundTimers {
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
		if len(due) == 0 || document.Seconds(due[0].FireAt) > at+document.Nanosecond {
			found.stale = append(found.stale, doc.Lookup("_id"))
		}
		found.due = append(found.due, due...)
		s.reportDamage(damageOf(r))
	}
	return found
}

// earliest gives the first of some timers, each once: a document that was read and mended may come
// again at its true place.
func earliest(timers []Timer, limit int) []Timer {
	slices.SortFunc(timers, func(a, b Timer) int {
		return cmp.Or(a.FireAt.Compare(b.FireAt), cmp.Compare(a.ExecutionID, b.ExecutionID), cmp.Compare(a.Path, b.Path))
	})
	timers = slices.Compact(timers)
	return timers[:min(limit, len(timers))]
}

// mendTimerAt makes a lower bound true that a cancelled or deleted timer has left behind. Without the
// hint the server may pick the index on timer_at, and examine all that looks due for each batch.
func (s *Store) mendTimerAt(ctx context.Context, ids []bson.RawValue, now float64) error {
	ctx, cancel := s.bounded(ctx)
	defer cancel()
	for _, some := range mongox.SplitBatches(ids, func(id bson.RawValue) int { return idSize("") + len(id.Value) }) {
		filter, update := document.MendTimerAt(some, now)
		if _, err := s.executions.UpdateMany(ctx, filter, update, options.UpdateMany().SetHint(document.OnlyID)); err != nil {
			return err
		}
	}
	return nil
}

// DeleteTimer removes a timer that still fires at t.FireAt; one that was armed anew
// for another time, or is gone, is left alone without an error. With a Token it
// needs that lease, and is an ack as in Changes.Acks. Joins an open transaction in ctx.
// Returns ErrLeaseLost if t has a Token and its lease is lost.
// Returns ErrInvalid if t has no execution id, or a time out of range.
func (s *Store) DeleteTimer(ctx context.Context, t Timer) error {
	key, err := keyOf(t)
	if err != nil {
		return inField("Timer", err)
	}
	if !document.FitsTime(t.FireAt) {
		return invalid("Timer.FireAt", "is outside the years 1 to 9999")
	}
	if err = s.deleteTimer(ctx, key); err == nil {
		s.turnOn(ctx, key.execution).resolve(key.Key)
	}
	return err
}

func (s *Store) deleteTimer(ctx context.Context, key entryKey) error {
	inTransaction, err := joins(ctx)
	if err != nil {
		return err
	}
	err = s.deleteTimerOnce(ctx, key)
	if mayHaveLanded(err) && !inTransaction && ctx.Err() == nil {
		err = s.deleteTimerOnce(ctx, key) // to do so again changes nothing
	}
	return wrapErr("delete a timer of", key.execution, err)
}

func (s *Store) deleteTimerOnce(ctx context.Context, key entryKey) error {
	ctx, cancel := s.bounded(ctx)
	defer cancel()
	if key.Leased {
		return s.ackLeasedTimer(ctx, key)
	}
	for _, name := range key.Names {
		stillThere, update := key.Delete(name)
		res, err := s.executions.UpdateOne(ctx, append(key.holder(), stillThere), update)
		if err != nil || res.MatchedCount > 0 {
			return err
		}
	}
	return nil
}

func (s *Store) ackLeasedTimer(ctx context.Context, key entryKey) error {
	keys := []document.Key{key.Key}
	res, err := s.executions.UpdateOne(ctx, key.holder(), document.Ack(keys, true))
	if isFull(err) {
		res, err = s.executions.UpdateOne(ctx, key.holder(), document.Ack(keys, false))
	}
	if err == nil && res.MatchedCount == 0 {
		return &LeaseLostError{IDs: []string{key.execution}}
	}
	return err
}

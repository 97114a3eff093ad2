package mongostore

import (
	"cmp"
	"context"
	"math"
	"slices"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/document"
	"github.com/execstore/mongostore/internal/mongox"
)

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

package outbox

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
)

// PurgeOptions say what to delete. At least one time must be set.
type PurgeOptions struct {
	// CompletedBefore deletes deliveries completed before it. Zero deletes none.
	CompletedBefore time.Time
	// DeadBefore deletes dead letters buried before it. Zero deletes none.
	DeadBefore time.Time
	// Batch is how many deliveries one transaction deletes. 0 is 500; negative, and more
	// than 10,000, is refused.
	Batch int
}

const (
	defaultPurge = 500
	mostPurged   = 10_000
	purgeNames   = 4 << 20 // bytes of ids and keys that one transaction names
)

// Purge deletes finished deliveries of all handlers, and the events of which no delivery is left, and
// returns how many deliveries. It works in batches. Each is a transaction, so there is never an event
// without deliveries, nor a delivery without its event. A key of which nothing is left begins
// with sequence 1 again. Purge is safe beside Append, Requeue and other purges: where they need
// what it deletes, the transactions conflict, and one of them runs again.
// Returns ErrInvalid if both times are zero, one is outside the years 1 to 9999, Batch makes
// no sense, or ctx has an open transaction.
func (s *Store) Purge(ctx context.Context, opts PurgeOptions) (int64, error) {
	switch {
	case opts.CompletedBefore.IsZero() && opts.DeadBefore.IsZero():
		return 0, invalid("PurgeOptions.CompletedBefore", "and DeadBefore are zero: that would purge nothing")
	case !within(opts.CompletedBefore, 1):
		return 0, invalid("PurgeOptions.CompletedBefore", "is outside the years 1 to 9999")
	case !within(opts.DeadBefore, 1):
		return 0, invalid("PurgeOptions.DeadBefore", "is outside the years 1 to 9999")
	case opts.Batch < 0:
		return 0, invalid("PurgeOptions.Batch", "is negative")
	case opts.Batch > mostPurged:
		return 0, invalid("PurgeOptions.Batch", fmt.Sprintf("is above %d", mostPurged))
	}
	ctx, err := refuseTransaction(ctx)
	if err != nil {
		return 0, err
	}
	return s.purge(ctx, opts, nil)
}

// purge deletes what opts select of the deliveries that match scope.
func (s *Store) purge(ctx context.Context, opts PurgeOptions, scope bson.D) (total int64, err error) {
	for status, before := range map[string]time.Time{completed: opts.CompletedBefore, dead: opts.DeadBefore} {
		if before.IsZero() {
			continue
		}
		finished := slices.Concat(scope, kv("status", status, "finished_at", kv("$lt", before)))
		n, err := s.purgeMatching(ctx, finished, cmp.Or(opts.Batch, defaultPurge))
		if total += n; err != nil {
			return total, wrapErr("purge", err)
		}
	}
	return total, nil
}

// purgeMatching deletes batch after batch of finished deliveries, the longest finished first.
func (s *Store) purgeMatching(ctx context.Context, finished bson.D, batch int) (total int64, err error) {
	for {
		docs, err := s.find(ctx, s.deliveries, finished, options.Find().SetLimit(int64(batch)).
			SetSort(kv("finished_at", 1, "_id", 1)).SetProjection(kv("event_id", 1, "key", 1)))
		if err != nil || len(docs) == 0 {
			return total, err
		}
		some, bytes := docs, 0
		if i := slices.IndexFunc(docs, func(doc bson.Raw) bool { bytes += len(doc); return bytes > purgeNames }); i >= 0 {
			some = docs[:max(i, 1)]
		}
		ids := mapped(some, func(doc bson.Raw) bson.RawValue { return doc.Lookup("_id") })
		var n int64
		err = s.Transaction(ctx, func(ctx context.Context) (err error) {
			n, err = s.purgeBatch(ctx, append(kv("_id", in(ids)), finished...), setOf(column(some, "event_id")))
			return err
		})
		if total += n; err != nil {
			return total, err
		}
		s.cleanCounters(ctx, setOf(column(some, "key")))
		if len(docs) < batch && len(some) == len(docs) {
			return total, nil
		}
	}
}

// purgeBatch deletes deliveries, and then the events that have none left. An event that keeps
// some is written: of two purges that each delete a part of its deliveries, one has to start
// again, and see what the other did.
func (s *Store) purgeBatch(ctx context.Context, deliveries bson.D, events map[string]bool) (int64, error) {
	byID := options.DeleteMany().SetHint(kv("_id", 1)) // else the server may examine all that is finished
	res, err := s.deliveries.DeleteMany(ctx, deliveries, byID)
	if err != nil {
		return 0, err
	}
	docs, err := s.find(ctx, s.events, kv("_id", in(keysOf(events))), options.Find().SetProjection(kv("handlers", 1)))
	if err != nil {
		return 0, err
	}
	possible, keeps := []string{}, make(map[string]bool)
	for _, doc := range docs {
		id, handlers := text(doc.Lookup("_id")), textsOf(doc.Lookup("handlers"))
		if len(handlers) == 0 {
			keeps[id] = true // it is damaged, and nobody knows whom it is for
		}
		for _, h := range handlers {
			possible = append(possible, h+":"+id)
		}
	}
	left, err := s.findIn(ctx, s.deliveries, "_id", possible, options.Find().SetProjection(kv("event_id", 1)))
	if err != nil {
		return 0, err
	}
	maps.Copy(keeps, setOf(column(left, "event_id")))
	if len(keeps) > 0 {
		if _, err := s.events.UpdateMany(ctx, kv("_id", in(keysOf(keeps))), kv("$inc", kv("purges", 1))); err != nil {
			return 0, err
		}
	}
	if gone := without(keysOf(events), keeps); len(gone) > 0 {
		if _, err := s.events.DeleteMany(ctx, kv("_id", in(gone))); err != nil {
			return 0, err
		}
	}
	return res.DeletedCount, nil
}

// cleanCounters deletes the counters of keys that have no delivery left. It tries once, in a
// transaction: a conflict means that somebody is appending to a key.
func (s *Store) cleanCounters(ctx context.Context, keys map[string]bool) {
	delete(keys, "")
	if len(keys) == 0 {
		return
	}
	err := s.once(ctx, func(ctx context.Context) error {
		living, err := s.highestNumbers(ctx, keysOf(keys))
		if gone := without(keysOf(keys), living); err == nil && len(gone) > 0 {
			_, err = s.keys.DeleteMany(ctx, kv("_id", in(gone)))
		}
		return err
	})
	if conflict, _ := transientIn(err); err != nil && !conflict {
		s.cfg.Logger.Warn("outbox: counters of keys could not be cleaned", "error", err)
	}
}

// once is a transaction that is not tried again.
func (s *Store) once(ctx context.Context, fn func(ctx context.Context) error) error {
	sess, err := s.client.StartSession()
	if err != nil {
		return err
	}
	all := &runs{store: s, session: sess, once: true}
	defer all.endSession(ctx)
	ctx, cancel := lingering(ctx)
	defer cancel()
	_, err = newState(all).run(ctx, fn)
	return err
}

package outbox

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
)

// Limits for one batch of appended events, which keep each command within the server's size limit.
const (
	maxAppendEvents    = 20_000
	maxAppendLanes     = 100_000
	maxAppendNameBytes = 8 << 20 // applies separately to event IDs and to lane names
)

// Append stores events and their deliveries in the transaction that ctx carries, which may have been started
// by Transaction or by the caller. The writes commit or abort with that transaction.
//
// Append is idempotent by event ID until the event is purged. If the ID is already stored or occurs earlier
// in the call, Append only adds deliveries for handlers that the event did not have. A duplicate that has a
// different payload and adds no handler is skipped, with a rate-limited warning in the log.
//
// Events get per-key sequence numbers in commit order. Two open transactions that append to the same key
// therefore conflict, and one must be retried, which Transaction does automatically. On hot keys, append
// first and keep the transaction short.
//
// A server error aborts the transaction, so return it from the callback immediately.
//
// Returns ErrOutsideTransaction, and writes nothing, if ctx has no open transaction. Returns ErrInvalid, and
// writes nothing, if:
//   - a message has no ID, type or handlers, cannot be encoded as JSON, is not valid UTF-8, or has an ID,
//     type, key or handler longer than 2,048 bytes;
//   - a duplicate has a different type or key;
//   - a duplicate has a different payload, and it adds a handler or Config.StrictAppend is set; or
//   - the session belongs to another client.
//
// Returns an error that matches both ErrTooLarge and ErrInvalid if an event exceeds 16 MiB minus 64 KiB, or
// if handlers added by later calls use up those 64 KiB. Returns ErrNoTransactions on a standalone server.
func (s *Store) Append(ctx context.Context, msgs ...Message) error {
	return s.appendMessages(ctx, msgs, s.cfg.StrictAppend)
}

// appendMessages implements Append. If strict is set, it rejects any duplicate ID with a different payload.
func (s *Store) appendMessages(ctx context.Context, msgs []Message, strict bool) error {
	defer s.lockSession(ctx)()
	inTxn, err := s.inTransaction(ctx)
	if err == nil && !inTxn {
		err = ErrOutsideTransaction
	}
	if err = cmp.Or(err, s.requireValidClock()); err != nil {
		return err
	}
	now := s.now()
	entries, err := encodeMessages(msgs, now, strict)
	if err != nil {
		return err
	}
	known, err := s.prefetchKnownEvents(ctx, entries)
	for err == nil && len(entries) > 0 {
		n := appendBatchLen(entries)
		err = s.appendBatch(ctx, entries[:n], known, now)
		entries = entries[n:]
	}
	return wrapErr("append", err)
}

// appendBatchLen returns how many leading entries fit in one command, and at least 1 if there are any.
func appendBatchLen(entries []encodedMessage) int {
	ids, lanes, names := 0, 0, 0
	for i, e := range entries {
		ids += len(e.id) + nameOverheadBytes
		for _, h := range e.handlers {
			if e.key != "" {
				lanes, names = lanes+1, names+len(h)+len(e.key)+nameOverheadBytes
			}
		}
		if i > 0 && (i == maxAppendEvents || lanes > maxAppendLanes || max(ids, names) > maxAppendNameBytes) {
			return i
		}
	}
	return len(entries)
}

// appendBatch stores the events, allocates their sequence numbers and inserts their deliveries, all in the
// transaction. During the first two steps it reads the state of the lanes, outside the transaction.
func (s *Store) appendBatch(ctx context.Context, entries []encodedMessage, known knownEvents, now time.Time) error {
	txn := txnAttemptFrom(ctx, s)
	awaitHint := startAsync(func() (laneHint, error) { return s.readLaneHint(withoutSession(ctx), entries, txn == nil) })
	fresh, err := s.writeEvents(ctx, entries, known)
	counts := make(map[string]int64)
	for _, e := range fresh {
		if e.key != "" {
			counts[e.key]++
		}
	}
	var last map[string]int64
	if err == nil {
		last, err = s.allocateSequences(ctx, counts)
	}
	hint, hintErr := awaitHint()
	if err := cmp.Or(err, hintErr); err != nil || len(fresh) == 0 {
		return err
	}
	if err := s.repairCounters(ctx, last, counts, hint.maxSequences); err != nil {
		return err
	}
	for key, n := range counts {
		last[key] -= n // now the sequence number just before the first new event
	}
	_, err = s.deliveries.InsertMany(ctx, buildDeliveryDocs(fresh, last, hint, txn, now))
	return err
}

// startAsync runs f in a goroutine and returns a function that waits for its result.
func startAsync[T any](f func() (T, error)) (wait func() (T, error)) {
	var result T
	var err error
	done := make(chan struct{})
	go func() {
		defer close(done)
		result, err = f()
	}()
	return func() (T, error) {
		<-done
		return result, err
	}
}

// laneHint is the state of the lanes (handler and key) that an append writes to, read outside the
// transaction. It only saves work: a stale hint does not affect correctness.
type laneHint struct {
	busyLanes    map[string]bool  // lanes that have a pending or processing delivery
	maxSequences map[string]int64 // highest stored sequence number of each key
	counters     map[string]int64 // committed counter of each key; read only if the caller started the transaction
}

// readLaneHint reads the state of the entries' lanes. external means that the caller started the transaction,
// so the Store does not know about earlier appends in it.
func (s *Store) readLaneHint(ctx context.Context, entries []encodedMessage, external bool) (h laneHint, err error) {
	keySet, laneSet := map[string]bool{}, map[string]bool{}
	for _, e := range entries {
		for _, handler := range e.handlers {
			if e.key != "" {
				keySet[e.key], laneSet[laneName(handler, e.key)] = true, true
			}
		}
	}
	keys, lanes := slices.Sorted(maps.Keys(keySet)), slices.Sorted(maps.Keys(laneSet))
	switch {
	case len(keys) == 0:
		return h, nil
	case len(keys) == 1 && !external:
		h.busyLanes, h.maxSequences, err = s.readKeyHint(ctx, keys[0], lanes)
		return h, err
	}
	var errs [3]error
	h.busyLanes, errs[0] = s.findBusyLanes(ctx, lanes)
	h.maxSequences, errs[1] = s.readMaxSequences(ctx, keys)
	if external {
		h.counters, errs[2] = s.readCounters(ctx, keys)
	}
	return h, errors.Join(errs[:]...)
}

// findBusyLanes returns the given lanes that have a pending or processing delivery.
func (s *Store) findBusyLanes(ctx context.Context, lanes []string) (map[string]bool, error) {
	docs, err := s.findIn(ctx, s.deliveries, "active_lane", lanes, options.Find().SetProjection(kv("_id", 0, "active_lane", 1)))
	return setOf(fieldValues(docs, "active_lane")), err
}

func (s *Store) readMaxSequences(ctx context.Context, keys []string) (map[string]int64, error) {
	docs, err := s.aggregate(ctx, bson.A{
		kv("$match", kv("key", in(keys))),
		kv("$sort", kv("key", -1, "sequence", -1)),
		kv("$group", kv("_id", "$key", "n", kv("$first", "$sequence"))),
	})
	return sequencesByKey(docs), err
}

// readKeyHint reads the busy lanes and highest sequence number of a single key in one command instead of two.
// It fetches the key's last len(lanes) deliveries. A lane counts as busy if its last delivery is unfinished,
// or if the limit was reached without seeing the lane.
func (s *Store) readKeyHint(ctx context.Context, key string, lanes []string) (busy map[string]bool, highest map[string]int64, err error) {
	docs, err := s.find(ctx, s.deliveries, kv("key", key), options.Find().SetLimit(int64(len(lanes))).
		SetSort(kv("key", -1, "sequence", -1)).SetProjection(kv("handler", 1, "sequence", 1, "finished_at", 1)))
	busy, highest = make(map[string]bool, len(lanes)), make(map[string]int64, 1)
	if len(docs) == len(lanes) {
		busy = setOf(lanes)
	}
	for _, doc := range slices.Backward(docs) { // ascending, so that each lane's last delivery wins
		sequence, _ := doc.Lookup("sequence").AsInt64OK()
		highest[key] = max(highest[key], sequence)
		busy[laneName(asString(doc.Lookup("handler")), key)] = doc.Lookup("finished_at").Type == 0
	}
	return busy, highest, err
}

func (s *Store) readCounters(ctx context.Context, keys []string) (map[string]int64, error) {
	docs, err := s.find(ctx, s.keys, kv("_id", in(keys)))
	return sequencesByKey(docs), err
}

// sequencesByKey maps the _id (an event key) of each document to its field n (a sequence number).
func sequencesByKey(docs []bson.Raw) map[string]int64 {
	all := make(map[string]int64, len(docs))
	for _, doc := range docs {
		all[asString(doc.Lookup("_id"))], _ = doc.Lookup("n").AsInt64OK()
	}
	return all
}

// allocateSequences adds counts to the keys' counters and returns the last sequence number of each key.
func (s *Store) allocateSequences(ctx context.Context, counts map[string]int64) (map[string]int64, error) {
	keys := slices.Sorted(maps.Keys(counts)) // a fixed order keeps two appenders from aborting each other
	if len(keys) == 1 {
		doc, err := s.keys.FindOneAndUpdate(ctx, kv("_id", keys[0]), counterIncrement(counts[keys[0]]),
			options.FindOneAndUpdate().SetUpsert(true).SetReturnDocument(options.After)).Raw()
		return sequencesByKey([]bson.Raw{doc}), err
	}
	if len(keys) == 0 {
		return nil, nil
	}
	models := mapSlice(keys, func(key string) mongo.WriteModel {
		return mongo.NewUpdateOneModel().SetUpsert(true).SetFilter(kv("_id", key)).SetUpdate(counterIncrement(counts[key]))
	})
	if _, err := s.keys.BulkWrite(ctx, models); err != nil {
		return nil, err
	}
	return s.readCounters(ctx, keys)
}

// counterIncrement returns an update pipeline that increments a key's counter. A damaged counter restarts at
// 0, and repairCounters then corrects it.
func counterIncrement(by int64) bson.A {
	isValid := kv("$and", bson.A{kv("$isNumber", "$n"), kv("$gte", bson.A{"$n", int64(0)}), kv("$lt", bson.A{"$n", int64(1) << 53})})
	from := kv("$cond", bson.A{isValid, kv("$toLong", "$n"), int64(0)})
	return bson.A{kv("$set", kv("n", kv("$add", bson.A{from, by})))}
}

// repairCounters advances any counter that is behind the key's highest stored sequence number, and updates
// last to match. That happens only if the counter was deleted or damaged by hand.
func (s *Store) repairCounters(ctx context.Context, last, counts, highest map[string]int64) error {
	for _, key := range slices.Sorted(maps.Keys(last)) {
		if last[key]-counts[key] >= highest[key] {
			continue
		}
		last[key] = highest[key] + counts[key]
		if _, err := s.keys.UpdateOne(ctx, kv("_id", key), kv("$set", kv("n", last[key]))); err != nil {
			return err
		}
	}
	return nil
}

// buildDeliveryDocs returns the delivery documents for entries: pending if the lane appears idle, otherwise
// waiting. last holds each key's previous sequence number. Post-commit work is recorded in st.
//
// The first waiting delivery of each lane gets suspect_since, so that a repair finds it if the lane was in
// fact idle and this process crashes before promoting it.
func buildDeliveryDocs(entries []encodedMessage, last map[string]int64, hint laneHint, txn *txnAttempt, now time.Time) (docs []any) {
	external := txn == nil
	if external {
		txn = newTxnAttempt(nil)
	}
	next := maps.Clone(last)
	for _, e := range entries {
		if e.key != "" {
			next[e.key]++
		}
		appendedBefore := external && last[e.key] != hint.counters[e.key] // this transaction has already appended to the key
		for _, h := range e.handlers {
			lane := laneName(h, e.key)
			_, seen := txn.appendedLanes[lane]
			wait := lane != "" && (hint.busyLanes[lane] || appendedBefore || seen)
			docs = append(docs, buildDeliveryDoc(e, h, lane, next[e.key], wait, wait && !txn.appendedLanes[lane], now))
			txn.handlersToWake[h] = true
			if lane != "" {
				txn.appendedLanes[lane] = txn.appendedLanes[lane] || wait
			}
			if !wait && (txn.earliestDue.IsZero() || e.dueAt.Before(txn.earliestDue)) {
				txn.earliestDue = e.dueAt
			}
		}
	}
	return docs
}

func buildDeliveryDoc(e encodedMessage, handler, lane string, sequence int64, wait, suspect bool, now time.Time) bson.D {
	doc, status := kv("_id", handler+":"+e.id, "event_id", e.id, "type", e.eventType, "handler", handler), statusPending
	if lane != "" {
		doc = append(doc, kv("key", e.key, "sequence", sequence)...)
	}
	if wait {
		status = statusWaiting
	}
	doc = append(doc, kv("status", status, "available_at", e.dueAt, "attempts", int64(0), "requeues", int64(0))...)
	switch {
	case suspect:
		return append(doc, kv("waiting_lane", lane, "suspect_since", now)...)
	case wait:
		return append(doc, kv("waiting_lane", lane)...)
	case lane != "":
		return append(doc, kv("due_at", e.dueAt, "active_lane", lane)...)
	}
	return append(doc, kv("due_at", e.dueAt)...)
}

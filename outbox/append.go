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

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/base/wait"
)

// Limits for one batch of appended events, which keep each command within the server's size limit.
const (
	maxEventsPerAppendBatch          = 20_000
	maxKeyedDeliveriesPerAppendBatch = 100_000
	maxIdentifierBytesPerAppendBatch = 8 << 20 // applies to a batch's event IDs, and separately to its "handler:key" queue names
)

// Append stores events and their deliveries in the transaction that ctx carries, which Transaction or the caller has
// started. If Append fails, return its error from the transaction's callback immediately. Version 1 of the MongoDB driver
// cannot start or join that transaction; see docs/servers.md#version-1-of-the-driver.
//
// Append is idempotent by event ID until the event is purged. For a duplicate ID, it only adds deliveries for handlers that
// the event did not have.
//
// Returns ErrOutsideTransaction, and writes nothing, if ctx has no open transaction. Returns ErrInvalid, and writes
// nothing, if:
//   - a message has no ID, type or handlers, cannot be encoded as JSON, is not valid UTF-8, or has an ID, type, key or
//     handler longer than 2,048 bytes;
//   - a duplicate has a different type, key or payload; or
//   - the session belongs to another client.
//
// Returns an error that matches both ErrTooLarge and ErrInvalid if an event exceeds 16 MiB minus 64 KiB, or if handlers
// added by later calls use up those 64 KiB. Returns ErrNoTransactions on a standalone server. Any other error can abort the
// transaction.
func (s *Store) Append(ctx context.Context, msgs ...Message) error {
	return s.appendMessages(ctx, msgs, appendOptions{})
}

type appendOptions struct {
	isTyped   bool // the handlers decode each payload into its own type
	hasNewIDs bool // the IDs have just been generated, so plain inserts suffice, which cost less than upserts
}

func (s *Store) appendMessages(ctx context.Context, msgs []Message, opts appendOptions) error {
	defer s.lockSession(ctx)()
	inTxn, err := s.inTransaction(ctx)
	if err == nil && !inTxn {
		err = ErrOutsideTransaction
	}
	if err = cmp.Or(err, s.requireValidClock()); err != nil {
		return err
	}
	now := s.now()
	entries, err := encodeMessages(msgs, now, opts)
	if err != nil {
		return err
	}
	onError := s.useKeys(ctx, entries)
	known := handlerIDsByEventID{}
	if !opts.hasNewIDs {
		known, err = s.prefetchStoredEvents(ctx, entries)
	}
	for err == nil && len(entries) > 0 {
		n := countMessagesFittingInBatch(entries)
		err = s.appendBatch(ctx, entries[:n], known, now)
		if err != nil && !errors.Is(err, mongostore.ErrInvalid) { // invalid input leaves nothing written
			onError(err)
			return s.preventCommit(ctx, wrapErr("append", withConflictingKeys(err, entries[:n])))
		}
		entries = entries[n:]
	}
	return wrapErr("append", err)
}

// countMessagesFittingInBatch returns how many leading messages fit in one command. The first always fits.
func countMessagesFittingInBatch(entries []encodedMessage) int {
	ids := 0
	keyQueues := 0
	names := 0
	for i, e := range entries {
		ids += len(e.id) + bsonStringOverheadBytes
		for _, h := range e.handlers {
			if e.orderingKey != "" {
				keyQueues++
				names += len(h) + len(e.orderingKey) + bsonStringOverheadBytes
			}
		}
		if i > 0 && (i == maxEventsPerAppendBatch || keyQueues > maxKeyedDeliveriesPerAppendBatch || max(ids, names) > maxIdentifierBytesPerAppendBatch) {
			return i
		}
	}
	return len(entries)
}

// appendBatch stores one batch of events and their deliveries in the transaction that ctx carries.
func (s *Store) appendBatch(ctx context.Context, entries []encodedMessage, known handlerIDsByEventID, now time.Time) error {
	txn := txnAttemptFromContext(ctx, s)
	// While the events are written, find out which new deliveries must wait for older ones with the same key.
	read := func(ctx context.Context) (preAppendSnapshot, error) {
		return s.readPreAppendSnapshot(ctx, entries, txn == nil)
	}
	awaitSnapshot := wait.StartAsync(func() (preAppendSnapshot, error) { return mongox.RetryValue(withoutSession(ctx), read) })
	fresh, err := s.writeEvents(ctx, entries, known)
	counts := make(map[string]int64)
	for _, e := range fresh {
		if e.orderingKey != "" {
			counts[e.orderingKey]++
		}
	}
	var last map[string]int64
	if err == nil {
		last, err = s.allocateSequences(ctx, counts)
	}
	snapshot, snapshotErr := awaitSnapshot()
	if err := cmp.Or(err, snapshotErr); err != nil || len(fresh) == 0 {
		return err
	}
	ctx, cancel := s.withOpTimeout(ctx)
	defer cancel()
	if err := s.raiseKeyCountersAboveStoredSeqs(ctx, last, counts, snapshot.maxSequenceByKey); err != nil {
		return err
	}
	for key, n := range counts {
		last[key] -= n // the sequence number just before the first new event
	}
	isForeign := txn == nil // this Store's Transaction did not start the transaction; the application, flow or another Store did
	if isForeign {
		txn = newTxnAttempt(nil)
	}
	docs := buildDeliveryDocs(fresh, last, snapshot, txn, now)
	_, err = s.deliveries.InsertMany(ctx, docs, options.InsertMany().SetOrdered(s.keepsWriteOrder(len(docs))))
	if err == nil && isForeign {
		s.wakeHandlersAfterForeignCommit(ctx, txn, fresh[0].handlers[0]+":"+fresh[0].id)
	}
	return err
}

// preAppendSnapshot describes the existing deliveries that share a key with the events being appended. Append
// uses it to guess which new deliveries must wait for older ones. It is read outside the transaction and may
// be stale, which does not affect correctness.
type preAppendSnapshot struct {
	keyQueuesWithActiveDelivery   map[string]bool  // "handler:key" pairs that have a pending or processing delivery
	maxSequenceByKey              map[string]int64 // highest sequence number among the stored deliveries of each key
	committedSequenceCounterByKey map[string]int64 // last committed sequence number of each key; nil inside Store.Transaction
}

// readPreAppendSnapshot reads the state of the existing deliveries that have the same keys as the messages.
// callerTxn is true if the application started the transaction without Store.Transaction.
func (s *Store) readPreAppendSnapshot(ctx context.Context, entries []encodedMessage, callerTxn bool) (snapshot preAppendSnapshot, err error) {
	keySet := map[string]bool{}
	keyQueueSet := map[string]bool{}
	for _, e := range entries {
		for _, handler := range e.handlers {
			if e.orderingKey != "" {
				keySet[e.orderingKey] = true
				keyQueueSet[keyQueueName(handler, e.orderingKey)] = true
			}
		}
	}
	keys := slices.Sorted(maps.Keys(keySet))
	keyQueues := slices.Sorted(maps.Keys(keyQueueSet))
	switch {
	case len(keys) == 0:
		return snapshot, nil
	case len(keys) == 1 && !callerTxn:
		snapshot.keyQueuesWithActiveDelivery, snapshot.maxSequenceByKey, err = s.readPreAppendSnapshotForOneKey(ctx, keys[0], keyQueues)
		return snapshot, err
	}
	var errs [3]error
	snapshot.keyQueuesWithActiveDelivery, errs[0] = s.findKeyQueuesWithActiveDelivery(ctx, keyQueues)
	snapshot.maxSequenceByKey, errs[1] = s.queries().readMaxSequenceByKey(ctx, keys)
	if callerTxn {
		// buildDeliveryDocs compares these committed counters with the transaction's own view of them. If a counter differs, an
		// earlier Append in this transaction has used the key, and the new deliveries must wait for that Append's deliveries.
		snapshot.committedSequenceCounterByKey, errs[2] = s.readSequenceCounters(ctx, keys)
	}
	return snapshot, errors.Join(errs[:]...)
}

func (s *Store) findKeyQueuesWithActiveDelivery(ctx context.Context, keyQueues []string) (map[string]bool, error) {
	docs, err := s.findActiveDeliveries(ctx, s.deliveries, keyQueues, options.Find().SetProjection(kv("_id", 0, "active_lane", 1)))
	return setOf(stringFieldValues(docs, "active_lane")), err
}

// readPreAppendSnapshotForOneKey is a faster readPreAppendSnapshot for events that all have the same key. The map busy
// says which handlers' queues for that key seem to have an unfinished delivery. The map highest has at most one entry:
// it maps the key to the highest sequence number among its stored deliveries, across all handlers.
func (s *Store) readPreAppendSnapshotForOneKey(ctx context.Context, key string, keyQueues []string) (busy map[string]bool, highest map[string]int64, err error) {
	docs, err := s.find(ctx, s.deliveries, kv("key", key), options.Find().SetLimit(int64(len(keyQueues))).
		SetSort(kv("key", -1, "sequence", -1)).SetProjection(kv("handler", 1, "sequence", 1, "finished_at", 1)))
	busy = make(map[string]bool, len(keyQueues))
	highest = make(map[string]int64, 1)
	// If the query reached its limit, it may have missed some queues. Assume that those are busy.
	if len(docs) == len(keyQueues) {
		busy = setOf(keyQueues)
	}
	for _, doc := range slices.Backward(docs) { // oldest first, so that each handler's newest delivery sets the final value
		sequence, _ := doc.Lookup("sequence").AsInt64OK()
		highest[key] = max(highest[key], sequence)
		busy[keyQueueName(rawbson.String(doc.Lookup("handler")), key)] = doc.Lookup("finished_at").Type == 0
	}
	return busy, highest, err
}

func (s *Store) readSequenceCounters(ctx context.Context, keys []string) (map[string]int64, error) {
	docs, err := s.find(ctx, s.sequenceCounters, kv("_id", inOperatorCondition(keys)))
	return decodeSequencesByKey(docs), err
}

// decodeSequencesByKey maps the _id (an event key) of each document to its field n (a sequence number).
func decodeSequencesByKey(docs []bson.Raw) map[string]int64 {
	all := make(map[string]int64, len(docs))
	for _, doc := range docs {
		all[rawbson.String(doc.Lookup("_id"))], _ = doc.Lookup("n").AsInt64OK()
	}
	return all
}

// allocateSequences reserves counts[key] sequence numbers per event key, and returns each key's last number.
func (s *Store) allocateSequences(ctx context.Context, counts map[string]int64) (map[string]int64, error) {
	ctx, cancel := s.withOpTimeout(ctx)
	defer cancel()
	keys := slices.Sorted(maps.Keys(counts)) // in opposite orders, two transactions could each lock one key and abort on the other
	if len(keys) == 1 {
		doc, err := s.sequenceCounters.FindOneAndUpdate(ctx, kv("_id", keys[0]), sequenceCounterIncrementPipeline(counts[keys[0]]),
			options.FindOneAndUpdate().SetUpsert(true).SetReturnDocument(options.After)).Raw()
		return decodeSequencesByKey([]bson.Raw{doc}), err
	}
	if len(keys) == 0 {
		return nil, nil
	}
	models := mapSlice(keys, func(key string) mongo.WriteModel {
		return mongo.NewUpdateOneModel().SetUpsert(true).SetFilter(kv("_id", key)).SetUpdate(sequenceCounterIncrementPipeline(counts[key]))
	})
	if _, err := s.sequenceCounters.BulkWrite(ctx, models, options.BulkWrite().SetOrdered(s.keepsWriteOrder(len(models)))); err != nil {
		return nil, err
	}
	return s.readSequenceCounters(ctx, keys)
}

// sequenceCounterIncrementPipeline returns an update pipeline that increments the counter from which an event key gets
// its sequence numbers. A damaged counter is treated as 0; raiseKeyCountersAboveStoredSeqs repairs it afterwards.
func sequenceCounterIncrementPipeline(by int64) bson.A {
	isValid := kv("$and", bson.A{kv("$isNumber", "$n"), kv("$gte", bson.A{"$n", int64(0)}), kv("$lt", bson.A{"$n", int64(1) << 53})})
	from := kv("$cond", bson.A{isValid, kv("$toLong", "$n"), int64(0)})
	return bson.A{kv("$set", kv("n", kv("$add", bson.A{from, by})))}
}

// raiseKeyCountersAboveStoredSeqs prevents duplicate sequence numbers after a key's counter was deleted or damaged by
// hand. If the numbers just allocated are not above the highest stored number, it allocates higher ones. It updates
// both the stored counter and the map last, which holds each key's last allocated number.
func (s *Store) raiseKeyCountersAboveStoredSeqs(ctx context.Context, last, counts, highest map[string]int64) error {
	for _, key := range slices.Sorted(maps.Keys(last)) {
		if last[key]-counts[key] >= highest[key] {
			continue
		}
		last[key] = highest[key] + counts[key]
		if _, err := s.sequenceCounters.UpdateOne(ctx, kv("_id", key), kv("$set", kv("n", last[key]))); err != nil {
			return err
		}
	}
	return nil
}

// buildDeliveryDocs returns one delivery document per message and handler. A key's sequence numbers start at last[key]+1.
// It also records in txn which handlers to wake and which queues to check after the commit.
//
// Only the first delivery of a queue is stored as pending, and the later ones as waiting. If a key's whole backlog were
// pending, the first claim would have to read all of it and change it to waiting.
func buildDeliveryDocs(entries []encodedMessage, last map[string]int64, snapshot preAppendSnapshot, txn *txnAttempt, now time.Time) (docs []any) {
	callerTxn := txn.txnSession == nil
	next := maps.Clone(last)
	for _, e := range entries {
		if e.orderingKey != "" {
			next[e.orderingKey]++
		}
		appendedBefore := callerTxn && last[e.orderingKey] != snapshot.committedSequenceCounterByKey[e.orderingKey] // this transaction has already appended to the key
		for _, h := range e.handlers {
			keyQueue := keyQueueName(h, e.orderingKey)
			_, seen := txn.hasBlockedDeliveryByHandlerKey[keyQueue]
			// A delivery waits if an earlier one in its queue seems unfinished. The snapshot may be stale: if the earlier delivery
			// has already finished, no worker would unblock the new one. The queue is therefore checked again after the commit. The
			// first waiting delivery is also flagged for repairFlaggedKeyQueues, in case the process crashes before that check.
			wait := keyQueue != "" && (snapshot.keyQueuesWithActiveDelivery[keyQueue] || appendedBefore || seen)
			docs = append(docs, buildDeliveryDoc(e, h, keyQueue, next[e.orderingKey], wait, wait && !txn.hasBlockedDeliveryByHandlerKey[keyQueue], now))
			txn.handlersToWakeAfterCommit[h] = true
			if keyQueue != "" {
				txn.hasBlockedDeliveryByHandlerKey[keyQueue] = txn.hasBlockedDeliveryByHandlerKey[keyQueue] || wait
			}
			if !wait && (txn.earliestAppendedDueAt.IsZero() || e.dueAt.Before(txn.earliestAppendedDueAt)) {
				txn.earliestAppendedDueAt = e.dueAt
			}
		}
	}
	return docs
}

func buildDeliveryDoc(e encodedMessage, handler, keyQueue string, sequence int64, wait, flagForRepair bool, now time.Time) bson.D {
	doc := kv("_id", handler+":"+e.id, "event_id", e.id, "type", e.eventType, "handler", handler)
	status := statusPending
	if keyQueue != "" {
		doc = append(doc, kv("key", e.orderingKey, "sequence", sequence)...)
	}
	if wait {
		status = statusWaitingForPredecessor
	}
	doc = append(doc, kv("status", status, "available_at", e.dueAt, "attempts", int64(0), "requeues", int64(0))...)
	switch {
	case flagForRepair:
		return append(doc, kv("waiting_lane", keyQueue, "suspect_since", now)...)
	case wait:
		return append(doc, kv("waiting_lane", keyQueue)...)
	case keyQueue != "":
		return append(doc, kv("due_at", e.dueAt, "active_lane", keyQueue)...)
	}
	return append(doc, kv("due_at", e.dueAt)...)
}

package outbox

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/base/wait"
)

// A bus records the handlers that it runs, so that publishers in other programs address them too. All records are in one document, so
// reading them needs no index, and only one shard. No transaction touches that document, so it never causes a write conflict.

const (
	// handlerRecordsID is the _id of that document among the keys' counters. An event with the empty key is unordered, and has no counter.
	handlerRecordsID = ""

	maxHandlerRecordsAge = time.Second // how long publishers reuse a read of the records
	// handlerRecordInterval is how often a bus repeats its records. That shows RetireHandler that they are in use, and undoes a restore.
	handlerRecordInterval   = time.Minute
	handlerRecordRetryDelay = time.Second
)

type handlerRecord struct {
	HandlerID string    `bson:"handler"`
	EventType string    `bson:"type"`
	SeenAt    time.Time `bson:"seen_at,omitempty"` // when a bus last recorded the handler
}

// decodeHandlerRecords fails for a malformed record, because skipping it could drop a handler's events.
func (s *Store) decodeHandlerRecords(doc bson.Raw) ([]handlerRecord, error) {
	var stored struct {
		Handlers []handlerRecord `bson:"handlers"`
	}
	isMalformed := func(r handlerRecord) bool { return validateHandlerID("", r.HandlerID) != nil || r.EventType == "" }
	if bson.Unmarshal(doc, &stored) != nil || slices.ContainsFunc(stored.Handlers, isMalformed) {
		return nil, s.damagedRecordsError()
	}
	return stored.Handlers, nil
}

func (s *Store) damagedRecordsError() error {
	return fmt.Errorf("the document with the _id %q in %s is damaged; see docs/storage-format.md#outbox",
		handlerRecordsID, s.sequenceCounters.Name())
}

// recordHandlers records all of subs, or none if one of their names is recorded with another event type. Replacing that type would drop
// the events of a process that still runs the old code. Keeping both would address events to a handler that cannot decode them.
func (s *Store) recordHandlers(ctx context.Context, subs []*subscription) error {
	if len(subs) == 0 {
		return nil
	}
	if err := s.requireTopology(ctx); err != nil {
		return err
	}
	own := mapSlice(subs, func(sub *subscription) handlerRecord {
		return handlerRecord{HandlerID: sub.handlerID, EventType: sub.eventType}
	})
	defer s.handlerRecords.forget() // even after an error, because the write may have been applied
	ctx, cancel := s.withOpTimeout(ctx)
	defer cancel()
	doc, err := s.sequenceCounters.FindOneAndUpdate(ctx, kv("_id", handlerRecordsID), recordHandlersPipeline(own, s.now()),
		options.FindOneAndUpdate().SetUpsert(true).SetReturnDocument(options.After)).Raw()
	if err != nil {
		return err
	}
	stored, err := s.decodeHandlerRecords(doc)
	for _, r := range stored {
		i := slices.IndexFunc(own, func(o handlerRecord) bool { return o.HandlerID == r.HandlerID && o.EventType != r.EventType })
		if i >= 0 {
			return invalid("Bus", fmt.Sprintf("handler %q is subscribed to %q, but is recorded with the event type %q; "+
				"give it a new name, or first retire it with `mongostore retire -outbox`", r.HandlerID, own[i].EventType, r.EventType))
		}
	}
	return err
}

func recordHandlersPipeline(own []handlerRecord, now time.Time) bson.A {
	stored := kv("$ifNull", bson.A{"$handlers", bson.A{}})
	isOwn := kv("$in", bson.A{kv("handler", "$$this.handler", "type", "$$this.type"), kv("$literal", own)})
	others := kv("$filter", kv("input", stored, "cond", kv("$not", bson.A{isOwn})))
	names := mapSlice(own, func(r handlerRecord) string { return r.HandlerID })
	areNamesFree := kv("$eq", bson.A{kv("$setIntersection", bson.A{"$$others.handler", kv("$literal", names)}), bson.A{}})
	seen := mapSlice(own, func(r handlerRecord) handlerRecord { return handlerRecord{r.HandlerID, r.EventType, now} })
	all := kv("$cond", bson.A{areNamesFree, kv("$concatArrays", bson.A{"$$others", kv("$literal", seen)}), stored})
	return bson.A{kv("$set", kv("handlers", kv("$let", kv("vars", kv("others", others), "in", all))))}
}

// keepHandlersRecorded records subs until ctx is done, and calls onRecorded after each success. It returns early only with ErrInvalid.
func (b *Bus) keepHandlersRecorded(ctx context.Context, subs []*subscription, onRecorded func()) error {
	var backoff mongox.Backoff
	for pause := time.Duration(0); wait.For(ctx, pause); {
		switch err := b.store.recordHandlers(ctx, subs); {
		case err == nil:
			onRecorded()
			pause = b.recordInterval
		case errors.Is(err, mongostore.ErrInvalid):
			return err
		case ctx.Err() == nil:
			b.rateLimitedLog.Warn("outbox: failed to record the handlers; will retry", "error", err)
			pause = backoff.Delay(err, min(handlerRecordRetryDelay, b.cfg.PollEvery))
		}
	}
	return nil
}

// repeatRecords keeps the records of a long Drain recent, in a goroutine of wg.
func (b *Bus) repeatRecords(ctx context.Context, subs []*subscription, wg *sync.WaitGroup) (stop func()) {
	ctx, stop = context.WithCancel(ctx)
	wg.Go(func() {
		for wait.For(ctx, b.recordInterval) {
			_ = b.store.recordHandlers(ctx, subs) // the first record stays, and the drain's own commands report an outage
		}
	})
	return stop
}

// awaitRecords waits until recorded is closed or ctx is done, and reports whether recorded is closed. Behind a router it waits only
// briefly, because the shard of the records may be down, and the deliveries on the other shards must go on.
func (b *Bus) awaitRecords(ctx context.Context, recorded <-chan struct{}) bool {
	for {
		select {
		case <-recorded:
			return true
		case <-ctx.Done():
			return false
		case <-time.After(max(lateShardTimeout, b.store.minPollTimeout)):
			if b.store.routing().IsSharded() {
				return false
			}
		}
	}
}

// handlersOf returns the IDs of the handlers that receive an event type: the bus's subscribers, and the recorded handlers.
func (b *Bus) handlersOf(ctx context.Context, typ string) (handlers []string, err error) {
	for _, maxAge := range []time.Duration{maxHandlerRecordsAge, 0} { // only a current read may cause an event to be refused
		records, err := b.store.handlerRecords.get(ctx, b.store.wallClock, maxAge, b.store.readHandlerRecords)
		if err != nil {
			return nil, b.store.failTransaction(ctx, wrapErr("read recorded handlers", err))
		}
		handlers = b.subscribersOf(typ)
		for _, r := range records {
			if r.EventType == typ && !slices.Contains(handlers, r.HandlerID) {
				handlers = append(handlers, r.HandlerID)
			}
		}
		if len(handlers) > 0 {
			break
		}
	}
	return handlers, nil
}

// failTransaction makes the error of a read outside the transaction in ctx count as an error of Append within it, so that the
// transaction is retried after an outage.
func (s *Store) failTransaction(ctx context.Context, err error) error {
	defer s.lockSession(ctx)()
	session := mongo.SessionFromContext(ctx)
	if session == nil || !session.TransactionRunning() || session.Client() != s.client {
		return err
	}
	if mongox.IsTransient(err) && ctx.Err() == nil {
		err = mongo.CommandError{Message: err.Error(), Labels: []string{labelTransientTxnError}, Wrapped: err}
	}
	return s.preventCommit(ctx, err)
}

func (s *Store) readHandlerRecords(ctx context.Context) ([]handlerRecord, error) {
	doc, err := s.readRecordsDocument(ctx, s.sequenceCounters)
	if err != nil {
		return nil, err
	}
	return s.decodeHandlerRecords(doc)
}

// readRecordsDocument returns an empty document if none is stored. It reads outside any transaction, whose snapshot may be older than a
// record.
func (s *Store) readRecordsDocument(ctx context.Context, from *mongo.Collection) (bson.Raw, error) {
	docs, err := mongox.RetryValue(withoutSession(ctx), func(ctx context.Context) ([]bson.Raw, error) {
		return s.find(ctx, from, kv("_id", handlerRecordsID))
	})
	if err != nil || len(docs) == 0 {
		return rawbson.Empty, err
	}
	return docs[0], nil
}

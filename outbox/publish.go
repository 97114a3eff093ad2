package outbox

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
)

// PublishOptions holds the metadata that Publish stores with each payload.
type PublishOptions struct {
	// ID uniquely identifies the event; Publish generates one if it is empty. An event whose ID is already
	// stored is not stored again, and must have the same type and Key. See Store.Append for when its payload
	// may differ.
	ID string
	// Key is the ordering key: each handler receives events with the same key in commit order. Events with an
	// empty Key are unordered.
	Key string
	// Headers are stored as JSON.
	Headers map[string]any
	// NotBefore is the earliest delivery time. Zero means now.
	NotBefore time.Time
}

// Publish appends one event per payload, addressed to all handlers subscribed to its type, in the transaction
// that ctx carries. The events are sequenced within the key in argument order.
//
// Returns ErrOutsideTransaction, and writes nothing, if ctx has no open transaction. Returns ErrInvalid if a
// payload's type has no subscriber, opts.ID is set for more than one payload, or a payload is nil or cannot
// be encoded as JSON. Other errors are those of Store.Append.
func (b *Bus) Publish(ctx context.Context, opts PublishOptions, ps ...Payload) error {
	if len(ps) > 1 && opts.ID != "" {
		return invalid("PublishOptions.ID", "must be empty when publishing more than one event")
	}
	msgs := make([]Message, 0, len(ps))
	for i, p := range ps {
		typ, err := eventTypeOf(p)
		if err != nil {
			return prefixValidationField(fmt.Sprintf("Payload[%d].", i), err)
		}
		handlers := b.subscribersOf(typ)
		if len(handlers) == 0 {
			return invalid(fmt.Sprintf("Payload[%d]", i), "has event type "+typ+", which has no subscribers")
		}
		msgs = append(msgs, Message{
			ID: cmp.Or(opts.ID, bson.NewObjectID().Hex()), Type: typ, Key: opts.Key, Payload: p,
			Headers: opts.Headers, Handlers: handlers, NotBefore: opts.NotBefore,
		})
	}
	return b.store.appendMessages(ctx, msgs, appendOptions{isStrict: b.store.cfg.StrictAppend, hasNewIDs: opts.ID == ""})
}

func (b *Bus) subscribersOf(typ string) []string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.handlerIDsByEventType[typ]
}

// Forward returns an Outbox handler for a mongostore.Relay. The handler publishes on this bus each event that
// an execution emitted (an OutboxEntry). The event ID is the entry's ID, so a redelivered entry is stored
// only once. The key is the execution ID, so handlers receive an execution's events in commit order. The
// headers are the entry's propagated metadata (see mongostore.Config.Carry).
//
// typ returns the event type for an entry. If it returns "", the entry is acknowledged without being
// published. Forward ignores OutboxEntry.TargetID, which addresses an event to another execution. To deliver
// such events, write a handler that sends them to their target and calls this handler for the rest.
//
// The handler returns a Permanent error if the type has no subscriber, the event is not valid JSON, or its
// type, key or payload differs from that of a stored event with the same ID, regardless of
// Config.StrictAppend. After 2 s of write conflicts, it returns an error that frees the relay's worker. The relay
// retries the entry 5 s later, and Stuck lists the entry meanwhile. The same applies to load shedding, and happens earlier
// if ctx's deadline is near. The first 20 such postponements of an entry do not count toward MaxAttempts. Each later one is a
// failed attempt with a backoff of at least 5 s.
//
// Write conflicts use up part of RelayConfig.HandlerTimeout, and a timeout is a failed attempt.
//
// After a restore from a backup without Store.AfterRestore, a new event can get the ID of an event that was already forwarded. If the two
// payloads differ, the relay dead-letters the new event instead of dropping it as a duplicate.
func (b *Bus) Forward(typ func(mongostore.OutboxEntry) string) func(context.Context, mongostore.OutboxEntry) error {
	return func(ctx context.Context, e mongostore.OutboxEntry) error {
		if typ == nil {
			return mongostore.Permanent(invalid("typ", "must not be nil"))
		}
		t := typ(e)
		if t == "" {
			return nil
		}
		handlers := b.subscribersOf(t)
		if len(handlers) == 0 {
			return mongostore.Permanent(invalid("typ", "returned event type "+t+", which has no subscribers"))
		}
		m := Message{
			ID: e.EntryID(), Type: t, Key: e.ExecutionID, Payload: json.RawMessage(e.Event), Handlers: handlers, Headers: map[string]any{},
		}
		for name, text := range e.Carried() {
			m.Headers[name] = text
		}
		// The relay always resends the same payload, so a different payload means that two events share an ID.
		strict := appendOptions{isStrict: true}
		err := b.store.joinOrTransact(ctx, txnRetries{store: b.store, holdsWorker: true}, func(ctx context.Context) error {
			return b.store.appendMessages(ctx, []Message{m}, strict)
		})
		if errors.Is(err, mongostore.ErrInvalid) {
			return mongostore.Permanent(err)
		}
		return err
	}
}

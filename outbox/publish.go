package outbox

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
)

const noSubscribersReason = ", which has no subscribers; first start a bus that runs a handler of this type"

// PublishOptions holds the metadata that Publish stores with each payload.
type PublishOptions struct {
	// ID uniquely identifies the event; Publish generates one if it is empty. Set it so that a retried request does not
	// publish a second event. An event whose ID is already stored is not stored again, and must have the same type, Key and
	// payload.
	ID string
	// Key is the ordering key: each handler receives events with the same key in commit order. Events with an
	// empty Key are unordered.
	Key string
	// Headers are stored as JSON.
	Headers map[string]any
	// NotBefore is the earliest delivery time. Later events with the same key wait for this one. Zero means now.
	NotBefore time.Time
}

// Publish stores one event per payload in the transaction that ctx carries; see Store.Transaction. Each event goes to all
// handlers of its type: those that are subscribed on this Bus, and those that any bus has recorded at least a second ago (see
// docs/outbox/handlers.md#handlers). Events with a key are delivered in argument order. If Publish fails, return its error
// from the transaction's callback.
//
// Returns ErrOutsideTransaction, and writes nothing, if ctx has no open transaction. Returns ErrInvalid if a
// payload's type has no handler, opts.ID is set for more than one payload, or a payload is nil or would
// not arrive whole as JSON (see docs/values.md). Fails, and writes nothing, if it cannot read the recorded handlers.
// Other errors are those of Store.Append.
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
		handlers, err := b.handlersOf(ctx, typ)
		if err != nil {
			return err
		}
		if len(handlers) == 0 {
			return invalid(fmt.Sprintf("Payload[%d]", i), "has event type "+typ+noSubscribersReason)
		}
		msgs = append(msgs, Message{
			ID: cmp.Or(opts.ID, bson.NewObjectID().Hex()), Type: typ, Key: opts.Key, Payload: p,
			Headers: opts.Headers, Handlers: handlers, NotBefore: opts.NotBefore,
		})
	}
	return b.store.appendMessages(ctx, msgs, appendOptions{isTyped: true, hasNewIDs: opts.ID == ""})
}

func (b *Bus) subscribersOf(typ string) []string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return slices.Clone(b.handlerIDsByEventType[typ])
}

// Forward returns an Outbox handler for a mongostore.Relay. The handler publishes on this bus each event that an execution
// has emitted (an OutboxEntry). The event ID is the entry's ID, so a redelivered entry is stored only once. The key is the
// execution ID, so subscribers receive an execution's events in commit order. The headers are the entry's propagated
// metadata (see mongostore.Config.Carry).
//
// typ returns the event type for an entry. If it returns "", the entry is acknowledged without being published. Forward
// ignores OutboxEntry.TargetID, which addresses an event to another execution. To deliver such events, write a handler that
// sends them to their target and calls this handler for the rest.
//
// The event goes to the same handlers as in Publish. If there are none, the handler returns ErrInvalid, and the relay retries the
// entry. The handler returns a Permanent error if the event is not valid JSON, or its type, key or payload differs from
// that of a stored event with the same ID.
//
// See docs/outbox/publishing.md#forwarding-events-from-executions.
func (b *Bus) Forward(typ func(mongostore.OutboxEntry) string) func(context.Context, mongostore.OutboxEntry) error {
	return func(ctx context.Context, e mongostore.OutboxEntry) error {
		if typ == nil {
			return mongostore.Permanent(invalid("typ", "must not be nil"))
		}
		t := typ(e)
		if t == "" {
			return nil
		}
		handlers, err := b.handlersOf(ctx, t)
		if err != nil {
			return err
		}
		if len(handlers) == 0 {
			return invalid("typ", "returned event type "+t+noSubscribersReason)
		}
		m := Message{
			ID: e.EntryID(), Type: t, Key: e.ExecutionID, Payload: forwardedJSON(e.Event), Handlers: handlers, Headers: map[string]any{},
		}
		for name, text := range e.Carried() {
			m.Headers[name] = text
		}
		err = b.store.joinOrTransact(ctx, txnRetries{store: b.store, holdsWorker: true}, func(ctx context.Context) error {
			return b.store.appendMessages(ctx, []Message{m}, appendOptions{})
		})
		if errors.Is(err, mongostore.ErrInvalid) {
			return mongostore.Permanent(err)
		}
		return err
	}
}

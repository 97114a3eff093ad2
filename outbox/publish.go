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

// PublishOptions are what Publish stores beside a payload.
type PublishOptions struct {
	// ID names the event for ever. An event whose ID is known already is not stored again, and
	// must have the same type and Key. Store.Append says when its payload may differ. Publish
	// makes an ID if this is empty.
	ID string
	// Key orders: each handler gets the events of one key in the order of their commits.
	// Events with an empty Key have no order.
	Key string
	// Headers are stored as JSON.
	Headers map[string]any
	// NotBefore is when the event may be delivered first. Zero is now.
	NotBefore time.Time
}

// Publish appends events for all who subscribed to them, in the transaction that ctx
// carries. Several payloads get their place within the key in the order given.
// Returns ErrOutsideTransaction, and nothing is written, if ctx carries no started
// transaction. Returns ErrInvalid if nobody subscribed to a payload's type, several
// payloads are to share opts.ID, or a payload is nil or cannot be held by JSON. Else
// returns what Store.Append does.
func (b *Bus) Publish(ctx context.Context, opts PublishOptions, ps ...Payload) error {
	if len(ps) > 1 && opts.ID != "" {
		return invalid("PublishOptions.ID", "cannot be that of several events")
	}
	msgs := make([]Message, 0, len(ps))
	for i, p := range ps {
		typ, err := typeOf(p)
		if err != nil {
			return at(fmt.Sprintf("Payload[%d].", i), err)
		}
		handlers := b.subscribed(typ)
		if len(handlers) == 0 {
			return invalid(fmt.Sprintf("Payload[%d]", i), "has the type "+typ+", to which nobody subscribed: it would be gone")
		}
		msgs = append(msgs, Message{
			ID: cmp.Or(opts.ID, bson.NewObjectID().Hex()), Type: typ, Key: opts.Key, Payload: p,
			Headers: opts.Headers, Handlers: handlers, NotBefore: opts.NotBefore,
		})
	}
	return b.store.Append(ctx, msgs...)
}

func (b *Bus) subscribed(typ string) []string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.types[typ]
}

// Forward makes a handler for the Outbox of a mongostore.Relay, which publishes the events of
// executions here. An event gets the id of its entry, so that one that is delivered twice is
// stored once. Its key is the execution's id, so that handlers get the events of an execution
// in the order of its commits. Its Headers are what the entry carried (mongostore.Config.Carry).
// typ tells the type of an entry. Where it returns "", the entry is done with, and nothing is
// published. An entry that is meant for another execution needs a handler of your own around
// this one.
// The error is Permanent for a type to which nobody subscribed, for an event that is no
// JSON, and for one whose type, key or payload differs from that of the stored event with its
// ID, whatever Config.StrictAppend says.
func (b *Bus) Forward(typ func(mongostore.OutboxEntry) string) func(context.Context, mongostore.OutboxEntry) error {
	return func(ctx context.Context, e mongostore.OutboxEntry) error {
		if typ == nil {
			return mongostore.Permanent(invalid("typ", "is nil"))
		}
		t := typ(e)
		if t == "" {
			return nil
		}
		handlers := b.subscribed(t)
		if len(handlers) == 0 {
			return mongostore.Permanent(invalid("typ", "gives the type "+t+", to which nobody subscribed"))
		}
		m := Message{
			ID: e.EntryID(), Type: t, Key: e.ExecutionID, Payload: json.RawMessage(e.Event), Handlers: handlers, Headers: map[string]any{},
		}
		for name, text := range e.Carried() {
			m.Headers[name] = text
		}
		const strict = true // the payload is stored bytes, so one that differs is another event, not a retry
		err := b.store.Transaction(ctx, func(ctx context.Context) error { return b.store.appendMessages(ctx, []Message{m}, strict) })
		if errors.Is(err, mongostore.ErrInvalid) {
			return mongostore.Permanent(err)
		}
		return err
	}
}

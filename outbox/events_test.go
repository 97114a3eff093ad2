package outbox_test

import (
	"context"
	"encoding/json"
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

// TestKnownEvents appends events whose IDs are already stored. An ID always identifies the same event.
func TestKnownEvents(t *testing.T) { run(t, knownEventTests) }

// conflictingChanges each modify one field so that a message no longer matches the stored event.
var conflictingChanges = map[string]func(m *outbox.Message){
	"Key": func(m *outbox.Message) { m.Key = "k-2" }, "Type": func(m *outbox.Message) { m.Type = "other" },
	"Payload": func(m *outbox.Message) { m.Payload = map[string]any{"n": 2} },
}

// strictStore returns a new store with Config.StrictAppend set.
func (b *bundle) strictStore(t testing.TB) *outbox.Store {
	t.Helper()
	s, err := outbox.New(b.server.Client(t), outbox.Config{Database: b.db.Name(), Clock: b.clock, StrictAppend: true})
	require.NoError(t, err)
	return s
}

var knownEventTests = tests{
	"StrictAppendRejectsEveryDifferentPayload": func(t *testing.T, b *bundle) {
		s := b.strictStore(t)
		require.Equal(t, "Message[1].Payload", invalidField(appendInTxn(t.Context(), s, withPayload("a"), withPayload("b"))))
		b.requireEmpty(t)
		bus := newBusOn(t, s, outbox.BusConfig{})
		subscribe(t, bus, "h", nil, outbox.SubscribeOptions{})
		forward := bus.Forward(constantType("placed"))
		for range 2 {
			require.NoError(t, forward(t.Context(), emitted("x", 1, `{"n":1}`)))
		}
		err := forward(t.Context(), emitted("x", 1, `{"n":2}`))
		require.Equal(t, "Message[0].Payload", invalidField(err))
		require.True(t, b.isPermanent(t, err))
	},

	"DifferentEventUnderAKnownIDIsRejectedAndWritesNothing": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		b.append(t, msg("e", "k"))
		before := b.contents(t)
		strict := b.strictStore(t)
		for field, change := range conflictingChanges {
			for _, c := range []struct {
				store   *outbox.Store
				handler string
			}{{strict, "h"}, {strict, "new"}, {b.store, "h"}, {b.store, "new"}} {
				if field == "Payload" && c.store == b.store && c.handler == "h" {
					continue // see TestIdempotentAppend
				}
				for _, many := range []int{0, 1, 70} { // covers each way of detecting known events
					m := msg("e", "k", c.handler)
					change(&m)
					var refused error
					require.NoError(t, c.store.Transaction(t.Context(), func(ctx context.Context) error {
						refused = c.store.Append(ctx, append(msgs("beside", "k", many), m)...)
						return nil // committing anyway must store nothing from the call
					}))
					require.ErrorIs(t, refused, mongostore.ErrInvalid)
					require.Equal(t, fmt.Sprintf("Message[%d].%s", many, field), invalidField(refused))
					require.Equal(t, before, b.contents(t), "%s with %d others", field, many)
				}
			}
		}
	},

	"TwoEventsWithOneIDInACallAreRejected": func(t *testing.T, b *bundle) {
		for field, change := range conflictingChanges {
			m := msg("e", "k", "new")
			change(&m)
			require.Equal(t, "Message[1]."+field, invalidField(appendInTxn(t.Context(), b.store, msg("e", "k"), m)))
		}
		b.requireEmpty(t)
	},

	"TheSameEventGainsAHandlerUnderItsKey": func(t *testing.T, b *bundle) {
		m := msg("e", "k")
		m.Payload = json.RawMessage(`{"b": 1.50, "a": [9007199254740993, null]}`)
		b.append(t, m)
		m.Payload = json.RawMessage(`{"a":[9007199254740993,null],"b":1.50}`)
		m.Headers = map[string]any{"trace": "another"}
		m.Handlers = []string{"h", "new"}
		b.append(t, m)
		d := b.claimOne(t, "new")
		require.Equal(t, "k", d.Message.Key)
		require.Nil(t, d.Message.Headers, "the stored event is unchanged")
		m.Payload = json.RawMessage(`{"a":[9007199254740992,null],"b":1.50}`)
		require.Equal(t, "Message[0].Payload", invalidField(appendInTxn(t.Context(), b.strictStore(t), m)))
		m.Handlers = []string{"third"}
		require.Equal(t, "Message[0].Payload", invalidField(appendInTxn(t.Context(), b.store, m)))
	},

	"ForwardingAKnownIDAsAnotherTypeFailsPermanently": func(t *testing.T, b *bundle) {
		bus := b.publisher(t, "h")
		entry := mongostore.OutboxEntry{ExecutionID: "x", Seq: 1, Event: []byte(`{}`)}
		b.append(t, outbox.Message{ID: entry.EntryID(), Type: "old", Key: "x", Payload: json.RawMessage(`{}`), Handlers: []string{"h"}})
		err := bus.Forward(func(mongostore.OutboxEntry) string { return placed{}.EventType() })(t.Context(), entry)
		require.Equal(t, "Message[0].Type", invalidField(err))
		require.True(t, b.isPermanent(t, err))
	},
}

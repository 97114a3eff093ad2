package outbox_test

import (
	"context"
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

// TestIdempotentAppend repeats events with a different payload, as happens when a payload contains the
// current time.
func TestIdempotentAppend(t *testing.T) { run(t, idempotentTests) }

const changedPayload = "different payload"

// withPayload returns event e of key k with the given payload.
func withPayload(payload string, handlers ...string) outbox.Message {
	m := msg("e", "k", handlers...)
	m.Payload = payload
	return m
}

// contents returns all documents of the outbox's collections.
func (b *bundle) contents(t testing.TB) [][]bson.Raw {
	t.Helper()
	return [][]bson.Raw{allDocs(t, b.events), allDocs(t, b.deliveries), allDocs(t, b.keys)}
}

func (b *bundle) payloadOf(t testing.TB, id string) string {
	t.Helper()
	doc, err := b.events.FindOne(t.Context(), kv("_id", id)).Raw()
	require.NoError(t, err)
	return doc.Lookup("payload").StringValue()
}

var idempotentTests = tests{
	"KeepsTheFirstPayloadAndTheRestOfTheTransaction": func(t *testing.T, b *bundle) {
		s, log := b.loggingStore(t, b.client)
		b.append(t, withPayload("secret-1", "h", "g"))
		require.NoError(t, appendInTxn(t.Context(), s, withPayload("secret-1", "h", "g")))
		require.Empty(t, log.String(), "an identical payload logs no warning")
		for i, many := range []int{0, 1, 70} { // covers each way of detecting known events
			id := fmt.Sprint("with-", many)
			require.NoError(t, s.Transaction(t.Context(), func(ctx context.Context) error {
				if err := insert(ctx, b.business(), id); err != nil {
					return err
				}
				return s.Append(ctx, append(msgs(id, "other", many), withPayload("secret-2", "g"))...)
			}))
			require.Contains(t, idsIn(t, b.business()), id)
			require.GreaterOrEqual(t, strings.Count(log.String(), changedPayload), i+1)
		}
		require.Equal(t, `"secret-1"`, b.payloadOf(t, "e"))
		require.EqualValues(t, 2+71, b.count(t, b.deliveries))
		require.Contains(t, log.String(), "level=WARN")
		require.Contains(t, log.String(), "event=e ")
		require.NotContains(t, log.String(), "secret")
	},

	"WritesNothing_AndLimitsItsWarnings": func(t *testing.T, b *bundle) {
		s, log := b.loggingStore(t, b.client)
		known := msgs("e", "k", 30)
		b.append(t, known...)
		before := b.contents(t)
		for i := range known {
			known[i].Payload = "changed"
		}
		require.NoError(t, appendInTxn(t.Context(), s, known...))
		require.Equal(t, before, b.contents(t))
		require.Equal(t, 10, strings.Count(log.String(), changedPayload))
	},

	"Publish": func(t *testing.T, b *bundle) {
		opts := outbox.PublishOptions{ID: "e", Key: "k"}
		b.publish(t, b.publisher(t, "h"), opts, placed{N: 1})
		before := b.contents(t)
		b.publish(t, b.publisher(t, "h"), opts, placed{N: 2})
		err := b.tryPublish(t.Context(), b.publisher(t, "h", "new"), opts, placed{N: 2})
		require.Equal(t, "Message[0].Payload", invalidField(err))
		require.Equal(t, before, b.contents(t))
	},

	// After a restore from backup, an execution can reuse a sequence number for a different event.
	"ForwardRejectsEveryDifferentPayload": func(t *testing.T, b *bundle) {
		forward := func(event string, handlers ...string) error {
			return b.publisher(t, handlers...).Forward(constantType("placed"))(t.Context(), emitted("x", 1, event))
		}
		require.NoError(t, forward(`{"n":1}`, "h"))
		before := b.contents(t)
		require.NoError(t, forward(`{"n":1}`, "h"))
		refusals := []error{forward(`{"n":2}`, "h"), forward(`{"n":2}`, "h", "new")}
		require.Equal(t, before, b.contents(t))
		for _, err := range refusals {
			require.Equal(t, "Message[0].Payload", invalidField(err))
			require.True(t, b.isPermanent(t, err))
		}
	},

	"ErrorNamesTheEvent": func(t *testing.T, b *bundle) {
		err := appendInTxn(t.Context(), b.store, withPayload("a", "h"), withPayload("b", "g"))
		require.ErrorContains(t, err, `Message[1].Payload: differs from that of an earlier message with the ID "e"`)
		b.append(t, withPayload("a"))
		err = appendInTxn(t.Context(), b.strictStore(t), withPayload("b"))
		require.ErrorContains(t, err, `Message[0].Payload: differs from that of the stored event "e"`)
	},

	"OneCallActsLikeOneCallForEachMessage": func(t *testing.T, _ *bundle) {
		m := withPayload
		for name, c := range map[string]struct {
			stored, call []outbox.Message
			refused      string   // the invalid field; empty if the call succeeds
			deliveries   []string // the stored delivery IDs after the call
		}{
			"a repeat":                       {nil, []outbox.Message{m("a", "h"), m("b", "h")}, "", []string{"h:e"}},
			"a repeat for an added handler":  {nil, []outbox.Message{m("a", "h"), m("a", "g"), m("b", "g")}, "", []string{"g:e", "h:e"}},
			"a new handler":                  {nil, []outbox.Message{m("a", "h"), m("b", "h"), m("b", "g")}, "Message[2].Payload", []string{}},
			"handlers of the stored event":   {[]outbox.Message{m("a", "h", "g")}, []outbox.Message{m("b", "h"), m("c", "g")}, "", []string{"g:e", "h:e"}},
			"new, with the stored payload":   {[]outbox.Message{m("a", "h")}, []outbox.Message{m("b", "h"), m("a", "g")}, "", []string{"g:e", "h:e"}},
			"new, with the repeat's payload": {[]outbox.Message{m("a", "h")}, []outbox.Message{m("b", "h"), m("b", "g")}, "Message[1].Payload", []string{"h:e"}},
		} {
			t.Run(name, func(t *testing.T) {
				t.Parallel()
				b := newBundle(t)
				b.append(t, c.stored...)
				s, log := b.loggingStore(t, b.client)
				var refused error
				require.NoError(t, s.Transaction(t.Context(), func(ctx context.Context) error {
					if refused = s.Append(ctx, c.call...); invalidField(refused) != "" {
						return nil // commits anything that the rejected call wrote
					}
					return refused
				}))
				require.Equal(t, c.refused, invalidField(refused))
				require.Equal(t, c.deliveries, idsIn(t, b.deliveries))
				require.Equal(t, c.refused == "", strings.Contains(log.String(), changedPayload))
				b.requireNoOrphans(t)
				if len(c.deliveries) > 0 {
					require.Equal(t, `"a"`, b.payloadOf(t, "e"))
				}
			})
		}
	},

	"TwiceInOneTransaction": func(t *testing.T, b *bundle) {
		require.NoError(t, b.store.Transaction(t.Context(), func(ctx context.Context) error {
			if err := b.store.Append(ctx, withPayload("a")); err != nil {
				return err
			}
			return b.store.Append(ctx, withPayload("b"))
		}))
		require.Equal(t, `"a"`, b.payloadOf(t, "e"))
		require.Equal(t, []string{"h:e"}, idsIn(t, b.deliveries))
	},

	"ConcurrentTransactionsAllCommit_AndStoreOneEvent": func(t *testing.T, b *bundle) {
		b.createBusiness(t)
		const publishers = 6
		mongotest.Concurrently(publishers, func(i int) {
			assert.NoError(t, b.store.Transaction(t.Context(), func(ctx context.Context) error {
				if err := insert(ctx, b.business(), fmt.Sprint(i)); err != nil {
					return err
				}
				return b.store.Append(ctx, withPayload(fmt.Sprint(i)))
			}))
		})
		require.Len(t, idsIn(t, b.business()), publishers)
		require.Equal(t, []string{"h:e"}, idsIn(t, b.deliveries))
		require.EqualValues(t, 1, b.claimOne(t).Sequence)
	},
}

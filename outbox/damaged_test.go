package outbox_test

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

func TestDamaged(t *testing.T) { run(t, damagedTests) }

// wrongTypeValues are values of assorted BSON types, for damaging a field; nil is stored as null.
var wrongTypeValues = []any{int32(7), "x", nil, bson.D{{Key: "$ne", Value: 1}}, bson.A{"x"}, true, bson.MaxKey{}}

// completeAll runs five rounds of Claim and Complete for the handler.
func (b *bundle) completeAll(t testing.TB, handler string) {
	t.Helper()
	for range 5 {
		ds, err := b.store.Claim(t.Context(), outbox.ClaimOptions{Handlers: []string{handler}})
		require.NoError(t, err)
		b.complete(t, ds...)
	}
}

// checkDamagedField unsets a field of a key's first delivery, or sets it to each of wrongTypeValues, and runs
// a worker. The delivery must then satisfy check. Other keys must not be blocked, nor its own key unless
// blocks is true.
func (b *bundle) checkDamagedField(t *testing.T, field string, check func(doc bson.Raw) bool, blocks bool) {
	for i, value := range mongotest.Sample(t, append([]any{"\x00none"}, wrongTypeValues...)) {
		h := fmt.Sprintf("%s%d", field, i)
		name := fmt.Sprintf("%s: %v", field, value)
		b.append(t, msg(h+"-1", "k", h), msg(h+"-2", "k", h), msg(h+"-3", "other", h))
		change := kv("$set", kv(field, value))
		if value == "\x00none" {
			change = kv("$unset", kv(field, ""))
		}
		edit(t, b.deliveries, h+":"+h+"-1", change)
		b.completeAll(t, h)
		require.Equal(t, "completed", b.status(t, h+":"+h+"-3"), name)
		if !blocks {
			require.Equal(t, "completed", b.status(t, h+":"+h+"-2"), name)
		}
		require.True(t, check(b.doc(t, h+":"+h+"-1")), "%s: %s", name, b.doc(t, h+":"+h+"-1"))
		_, err := b.store.List(t.Context(), outbox.ListOptions{Key: "k", Limit: 1000})
		require.NoError(t, err, name)
	}
	_, err := b.store.Stats(t.Context())
	require.NoError(t, err)
}

func isDeadAsDamaged(doc bson.Raw) bool {
	reason, _ := doc.Lookup("last_error").StringValueOK()
	return statusOf(doc) == "dead" && strings.HasPrefix(reason, "damaged: ")
}

func statusOf(doc bson.Raw) string {
	s, _ := doc.Lookup("status").StringValueOK()
	return s
}

func isCompleted(doc bson.Raw) bool { return statusOf(doc) == "completed" }

func isFinished(doc bson.Raw) bool { return isDeadAsDamaged(doc) || isCompleted(doc) }

func isPending(doc bson.Raw) bool { return statusOf(doc) == "pending" }

var damagedTests = tests{
	"UnreadableDeliveryIsDeadLetteredImmediately": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		for _, field := range []string{"event_id", "key"} {
			b.checkDamagedField(t, field, isDeadAsDamaged, false)
		}
	},

	"OtherDamagedFieldsBlockNothing": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		for _, field := range []string{"type", "status", "available_at", "requeues", "token", "last_error", "attempts", "sequence", "active_lane"} {
			b.checkDamagedField(t, field, isFinished, false)
		}
	},

	"DamagedHandlerOrDueAtBlocksOnlyItsKey": func(t *testing.T, b *bundle) {
		for _, field := range []string{"handler", "due_at"} {
			b.checkDamagedField(t, field, isPending, true)
		}
	},

	"DeliveryWithAnInvalidIDIsDeadLettered": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		for i, id := range []any{int64(7), "no colon", bson.D{{Key: "a", Value: 1}}, bson.ObjectID{1}, "h:other"} {
			h := fmt.Sprintf("h%d", i)
			b.append(t, msg(h+"-1", "k", h), msg(h+"-2", "k", h))
			doc := decodeDoc(t, b.doc(t, h+":"+h+"-1"))
			_, err := b.deliveries.DeleteOne(t.Context(), kv("_id", doc[0].Value))
			require.NoError(t, err)
			doc[0].Value = id
			_, err = b.deliveries.InsertOne(t.Context(), doc)
			require.NoError(t, err)
			b.completeAll(t, h)
			require.Equal(t, "completed", b.status(t, h+":"+h+"-2"))
			stored, err := b.deliveries.FindOne(t.Context(), kv("_id", kv("$eq", id))).Raw()
			require.NoError(t, err)
			require.True(t, isDeadAsDamaged(stored), "%s", stored)
		}
	},

	"DamagedWaitingDeliveryDoesNotBlockItsKey": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		for i, field := range []string{"sequence", "key", "event_id", "available_at", "attempts", "suspect_since"} {
			for j, value := range wrongTypeValues {
				h := fmt.Sprintf("h%d-%d", i, j)
				b.append(t, msg(h+"-1", "k", h), msg(h+"-2", "k", h), msg(h+"-3", "k", h))
				edit(t, b.deliveries, h+":"+h+"-2", kv("$set", kv(field, value)))
				b.completeAll(t, h)
				for _, id := range []string{"-1", "-3"} {
					require.Equal(t, "completed", b.status(t, h+":"+h+id), "%s: %v", field, value)
				}
				require.True(t, isFinished(b.doc(t, h+":"+h+"-2")), "%s: %v", field, value)
			}
		}
	},

	"UnreadableEventDoesNotBlockOthers": func(t *testing.T, b *bundle) {
		b.append(t, msgs("e", "", 100)...)
		for i, value := range wrongTypeValues {
			edit(t, b.events, fmt.Sprintf("e-%d", i), kv("$set", kv("payload", value)))
			edit(t, b.events, fmt.Sprintf("e-%d", i+10), kv("$set", kv("headers", value)))
		}
		edit(t, b.events, "e-20", kv("$set", kv("payload", "{")))
		edit(t, b.events, "e-21", kv("$set", kv("headers", "[1]")))
		_, err := b.events.DeleteOne(t.Context(), kv("_id", "e-22"))
		require.NoError(t, err)
		ds := b.claim(t, 100)
		bad := 2*len(wrongTypeValues) + 3
		require.Len(t, ds, 100-bad, "the first claim returns all valid deliveries")
		b.complete(t, ds...)
		dead := b.listPage(t, outbox.ListOptions{Status: "dead"})
		require.Len(t, dead, bad)
		for _, d := range dead {
			require.Contains(t, d.LastError, "damaged: ")
		}
		require.Empty(t, b.claim(t, 100), "damaged deliveries are not retried")
	},

	"DamagedEventDoesNotBlockItsKey": func(t *testing.T, b *bundle) {
		b.append(t, msgs("e", "k", 2)...)
		edit(t, b.events, "e-0", kv("$set", kv("payload", 5)))
		require.Empty(t, b.claim(t, 10))
		require.Equal(t, "h:e-1", b.claimOne(t).ID)
		edit(t, b.events, "e-0", kv("$set", kv("payload", `"mended"`)))
		require.Equal(t, 1, b.requeue(t, "h:e-0"), "the dead letter can be requeued")
	},

	"OtherFieldsOfAnEventDoNotMatter": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		for i, field := range []string{"type", "key", "created_at", "handlers"} {
			for j, value := range wrongTypeValues {
				id := fmt.Sprintf("e-%d-%d", i, j)
				b.append(t, msg(id, ""))
				edit(t, b.events, id, kv("$set", kv(field, value)))
				d := b.claimOne(t)
				require.Equal(t, "h:"+id, d.ID)
				if _, isText := value.(string); field != "type" || !isText {
					require.Equal(t, "made", d.Message.Type, "the type is also stored in the delivery")
				}
				b.complete(t, d)
			}
		}
		b.clock.Advance(time.Second)
		b.purge(t, "completed")
	},

	"DamagedCounterIsRebuilt": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		for i, value := range wrongTypeValues {
			key := fmt.Sprint("k", i)
			b.append(t, msg("a"+key, key, "h"), msg("x"+key, "x"+key, "h"))
			edit(t, b.keys, key, kv("$set", kv("n", value)))
			edit(t, b.keys, "x"+key, kv("$set", kv("n", value)))
			b.append(t, msg("b"+key, key, "h"))
			require.Greater(t, b.doc(t, "h:b"+key).Lookup("sequence").AsInt64(), int64(1), "%v", value)
			b.append(t, msg("c"+key, key, "h"), msg("y"+key, "x"+key, "h"))
			require.Greater(t, b.doc(t, "h:c"+key).Lookup("sequence").AsInt64(), b.doc(t, "h:b"+key).Lookup("sequence").AsInt64())
			require.Greater(t, b.doc(t, "h:y"+key).Lookup("sequence").AsInt64(), int64(1), "%v", value)
		}
	},

	"DamagedDeliveryStaysClaimableAfterReleaseAndRetry": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		for i, field := range []string{"available_at", "requeues", "last_error", "type"} {
			for j, value := range wrongTypeValues {
				b.append(t, msg(fmt.Sprintf("e-%d-%d", i, j), ""))
				d := b.claimOne(t)
				edit(t, b.deliveries, d.ID, kv("$set", kv(field, value)))
				require.NoError(t, b.store.Release(t.Context(), d))
				d = b.claimOne(t)
				edit(t, b.deliveries, d.ID, kv("$set", kv(field, value)))
				require.NoError(t, b.store.Retry(t.Context(), d, 0, errors.New("no")))
				d = b.claimOne(t)
				require.NoError(t, b.store.Bury(t.Context(), d, nil))
				require.Equal(t, 1, b.requeue(t, d.ID))
				b.complete(t, b.claimOne(t))
			}
		}
		require.True(t, slices.IsSorted(b.listAllIDs(t, outbox.ListOptions{Limit: 3})))
	},
}

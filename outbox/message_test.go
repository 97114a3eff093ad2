package outbox_test

import (
	"encoding/json"
	"fmt"
	"math"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

func TestPayload(t *testing.T) { run(t, payloadTests) }

// roundTrip appends one event and returns the message that a claim delivers.
func (b *bundle) roundTrip(t testing.TB, payload any, headers map[string]any) outbox.Message {
	t.Helper()
	b.append(t, outbox.Message{ID: "e-1", Type: "made", Payload: payload, Headers: headers, Handlers: []string{"h"}})
	d := b.claimOne(t)
	_, err := b.deliveries.DeleteMany(t.Context(), kv())
	require.NoError(t, err)
	_, err = b.events.DeleteMany(t.Context(), kv())
	require.NoError(t, err)
	return d.Message
}

var payloadTests = tests{
	"IsDeliveredAsJSONText": func(t *testing.T, b *bundle) {
		type item struct {
			Name  string    `json:"name"`
			At    time.Time `json:"at"`
			Rest  []int     `json:"rest,omitempty"`
			Inner any
		}
		for _, c := range []struct {
			payload any
			want    string
		}{
			{nil, `null`}, {true, `true`}, {"", `""`}, {0, `0`}, {int64(math.MaxInt64), `9223372036854775807`}, {1e300, `1e+300`},
			{"<a&b>", `"<a&b>"`}, {"a\x00b", "\"a\\u0000b\""}, {"\U0001F600\uFFFD", "\"\U0001F600\uFFFD\""},
			{item{Name: "x", At: time.Unix(1, 0).UTC(), Inner: map[string]int{"b": 1, "a": 2}}, `{"name":"x","at":"1970-01-01T00:00:01Z","Inner":{"a":2,"b":1}}`},
			{json.RawMessage(` {"b" : 1.50, "a":[ ] } `), `{"b":1.50,"a":[]}`},
			{json.RawMessage(`"\ud83d\ude00 \ufffd"`), `"\ud83d\ude00 \ufffd"`},
			{json.Number("12345678901234567890"), `12345678901234567890`},
			{[]byte{0xff}, `"/w=="`},
		} {
			require.Equal(t, c.want, string(b.roundTrip(t, c.payload, nil).Payload.(json.RawMessage)))
		}
	},

	"DotsAndDollarsInKeysRoundTrip": func(t *testing.T, b *bundle) {
		headers := map[string]any{"kubernetes.io/app": 1, "$set": map[string]any{"a.b": 2}, "": 3, "q": map[string]any{"$ne": nil}}
		want := map[string]any{"kubernetes.io/app": json.Number("1"), "$set": map[string]any{"a.b": json.Number("2")}, "": json.Number("3"), "q": map[string]any{"$ne": nil}}
		m := b.roundTrip(t, headers, headers)
		require.Equal(t, want, m.Headers)
		require.JSONEq(t, `{"kubernetes.io/app":1,"$set":{"a.b":2},"":3,"q":{"$ne":null}}`, string(m.Payload.(json.RawMessage)))
		var batch []outbox.Message // large batches take a different write path
		for i := range 70 {
			batch = append(batch, outbox.Message{ID: fmt.Sprintf("e-%d", i), Type: "$set", Key: "$k.x", Payload: headers, Headers: headers, Handlers: []string{"$h.x"}})
		}
		b.append(t, batch...)
		d := b.claimOne(t, "$h.x")
		require.Equal(t, want, d.Message.Headers)
		require.Equal(t, "$k.x", d.Message.Key)
	},

	"HeadersKeepTheirNumbersExactly": func(t *testing.T, b *bundle) {
		m := b.roundTrip(t, nil, map[string]any{"n": int64(math.MaxInt64), "f": json.Number("1.10")})
		require.Equal(t, map[string]any{"n": json.Number("9223372036854775807"), "f": json.Number("1.10")}, m.Headers)
		require.Nil(t, b.roundTrip(t, nil, map[string]any{}).Headers)
		require.Nil(t, b.roundTrip(t, nil, nil).Headers)
	},

	"DeliveriesShareNoMemory": func(t *testing.T, b *bundle) {
		headers := map[string]any{"n": "one"}
		b.append(t, outbox.Message{ID: "e-1", Type: "made", Payload: "one", Headers: headers, Handlers: []string{"g", "h"}}, msg("e-2", "", "g", "h"))
		ds := b.claim(t, 4, "g", "h")
		require.Len(t, ds, 4)
		want := map[string]string{"e-1": `"one"`, "e-2": `"e-2"`}
		for i, d := range ds {
			payload := d.Message.Payload.(json.RawMessage)
			require.Equal(t, want[d.Message.ID], string(payload), "delivery %d, after the earlier ones were modified", i)
			if d.Message.ID == "e-1" {
				require.Equal(t, headers, d.Message.Headers)
				d.Message.Headers["n"] = "spoiled"
			}
			_ = append(payload, "spoiled"...)
			clear(payload)
		}
	},

	"TextThatIsNotUTF8IsRefused": func(t *testing.T, b *bundle) {
		type inner struct{ S string }
		bad := "a\xff"
		for _, payload := range []any{
			bad, []any{1, bad}, map[string]any{"k": map[string]string{"x": bad}}, map[string]int{bad: 1}, &inner{bad}, struct{ inner }{inner{bad}},
			json.RawMessage("\"\xff\""), json.RawMessage(`"\ud800"`), json.RawMessage(`"\udc00x"`), json.RawMessage(`"\ud800\u0041"`), json.RawMessage(`{`), json.RawMessage(``),
		} {
			m := msg("e-1", "")
			m.Payload = payload
			require.ErrorIs(t, appendInTxn(t.Context(), b.store, m), mongostore.ErrInvalid, "%#v", payload)
			m.Payload, m.Headers = nil, map[string]any{"h": payload}
			require.ErrorIs(t, appendInTxn(t.Context(), b.store, m), mongostore.ErrInvalid, "%#v", payload)
		}
		b.requireEmpty(t)
	},
}

// maxLenName pads prefix to the maximum length of a name.
func maxLenName(prefix string) string { return prefix + strings.Repeat("x", 2048-len(prefix)) }

func TestLongNames(t *testing.T) {
	run(t, tests{
		"MaxLengthNamesWorkInAllMethods": func(t *testing.T, b *bundle) {
			m := msg(maxLenName("e"), maxLenName("k"), maxLenName("h"))
			m.Type = maxLenName("t")
			b.append(t, m)
			claim := func() *outbox.Delivery { return b.claimOne(t, maxLenName("h")) }
			d := claim()
			require.Equal(t, maxLenName("h")+":"+maxLenName("e"), d.ID)
			require.NoError(t, b.store.Extend(t.Context(), d, time.Hour))
			require.NoError(t, b.store.Release(t.Context(), d))
			require.NoError(t, b.store.Retry(t.Context(), claim(), 0, nil))
			require.NoError(t, b.store.Bury(t.Context(), claim(), nil))
			n, err := b.store.Requeue(t.Context(), d.ID)
			require.NoError(t, err)
			require.Equal(t, 1, n)
			page, err := b.store.List(t.Context(), outbox.ListOptions{Handler: maxLenName("h"), Key: maxLenName("k"), Type: maxLenName("t")})
			require.NoError(t, err)
			require.Len(t, page.Items, 1)
			b.complete(t, claim())
		},
		"OverlongDeliveryIDIsRejected": func(t *testing.T, b *bundle) {
			id := maxLenName("h") + ":" + maxLenName("e") + "x"
			_, err := b.store.Requeue(t.Context(), id)
			require.ErrorIs(t, err, mongostore.ErrInvalid)
			require.ErrorIs(t, b.store.Complete(t.Context(), &outbox.Delivery{ID: id, Token: "t"}), mongostore.ErrInvalid)
		},
		"ThousandsOfLongNamesAreSplitAcrossCommands": func(t *testing.T, b *bundle) {
			mongotest.SkipIfShort(t, "stores thousands of long names")
			const n = 2200
			s, sent := b.monitoredStore(t)
			all := make([]outbox.Message, 0, n)
			for i := range n {
				all = append(all, msg(maxLenName(fmt.Sprint(i, "-")), ""))
			}
			for some := range slices.Chunk(all, n/5) { // test servers have small caches
				require.NoError(t, appendInTxn(t.Context(), s, some...))
			}
			ds, err := s.Claim(t.Context(), outbox.ClaimOptions{Handlers: []string{"h"}, Limit: n})
			require.NoError(t, err)
			require.Len(t, ds, n)
			require.NoError(t, s.Complete(t.Context(), ds...))
			_, err = b.deliveries.UpdateMany(t.Context(), kv(), kv("$set", kv("status", "dead")))
			require.NoError(t, err)
			requeued, err := s.Requeue(t.Context(), idsOf(ds)...)
			require.NoError(t, err)
			require.Equal(t, n, requeued)
			ds, err = s.Claim(t.Context(), outbox.ClaimOptions{Handlers: []string{"h"}, Limit: n})
			require.NoError(t, err)
			require.NoError(t, s.Complete(t.Context(), ds...))
			purged, err := s.Purge(t.Context(), outbox.PurgeOptions{CompletedBefore: b.clock.Now().Add(time.Hour), Batch: 10_000})
			require.NoError(t, err)
			require.EqualValues(t, n, purged)
			stored, err := b.events.CountDocuments(t.Context(), kv())
			require.NoError(t, err)
			require.Zero(t, stored)
			for _, c := range sent.Commands() {
				if c.Name != "insert" { // the driver splits inserts itself
					require.Less(t, len(c.Body), 5<<20, c.Name)
				}
			}
		},
	})
}

func TestTooLargeErrorNamesTheField(t *testing.T) {
	t.Parallel()
	b := newBundle(t)
	m := msg("e", "k")
	m.Headers = map[string]any{"x": make([]byte, 16<<20)}
	require.Equal(t, "Message[0].Headers", invalidField(appendInTxn(t.Context(), b.store, m)))
	m.Headers, m.Payload = map[string]any{"x": 1}, make([]byte, 16<<20)
	require.Equal(t, "Message[0].Payload", invalidField(appendInTxn(t.Context(), b.store, m)))
	b.requireEmpty(t)
}

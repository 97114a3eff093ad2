package outbox_test

import (
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/cursor"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

func TestList(t *testing.T)  { run(t, listTests) }
func TestStats(t *testing.T) { run(t, statsTests) }

// listPage returns the items of one page.
func (b *bundle) listPage(t testing.TB, opts outbox.ListOptions) []outbox.Delivery {
	t.Helper()
	page, err := b.store.List(t.Context(), opts)
	require.NoError(t, err)
	return page.Items
}

// listAllIDs returns the delivery IDs of all pages.
func (b *bundle) listAllIDs(t testing.TB, opts outbox.ListOptions) (ids []string) {
	t.Helper()
	for range 1000 {
		page, err := b.store.List(t.Context(), opts)
		require.NoError(t, err)
		require.LessOrEqual(t, len(page.Items), opts.Limit)
		for _, d := range page.Items {
			ids = append(ids, d.ID)
		}
		if opts.Cursor = page.Next; page.Next == "" {
			return ids
		}
	}
	t.Fatal("pagination does not end")
	return nil
}

func (b *bundle) stats(t testing.TB) outbox.Stats {
	t.Helper()
	st, err := b.store.Stats(t.Context())
	require.NoError(t, err)
	return st
}

// storeAllStatuses stores deliveries in every status, for handlers h and g, with three keys and without a
// key.
func (b *bundle) storeAllStatuses(t testing.TB) {
	t.Helper()
	for i := range 6 {
		for _, key := range []string{"", "a", "b", "c"} {
			m := msg(fmt.Sprintf("e-%s-%d", key, i), key, "h", "g")
			m.Type = []string{"made", "sent"}[i%2]
			b.append(t, m)
		}
	}
	for i := range 2 {
		b.clock.Advance(time.Second)
		for _, d := range b.claim(t, 4, "h") {
			if i == 0 {
				b.complete(t, d)
				b.clock.Advance(time.Second)
			} else {
				require.NoError(t, b.store.Bury(t.Context(), d, errors.New("no")))
			}
		}
	}
	b.claim(t, 2, "h")
	b.clock.Advance(time.Second)
}

var listTests = tests{
	"ReturnsADeliveryWithItsEvent": func(t *testing.T, b *bundle) {
		m := msg("e-1", "k", "h", "g")
		m.Headers = map[string]any{"n": 12345678901234567}
		b.append(t, m)
		require.NoError(t, b.store.Retry(t.Context(), b.claimOne(t), time.Hour, errors.New("no")))
		d := b.listPage(t, outbox.ListOptions{Handler: "h"})[0]
		at := b.clock.Now().Add(time.Hour)
		require.Equal(t, outbox.Delivery{
			ID: "h:e-1", Handler: "h", Status: "pending", LastError: "no", Sequence: 1, Attempt: 1, DueAt: at,
			Message: outbox.Message{ID: "e-1", Type: "made", Key: "k", Payload: json.RawMessage(`"e-1"`), NotBefore: at,
				Handlers: []string{"h", "g"}, Headers: map[string]any{"n": json.Number("12345678901234567")}},
		}, exportedFields(d))
	},

	"ShowsALeaseWithoutItsToken": func(t *testing.T, b *bundle) {
		b.append(t, msg("e-1", ""))
		held := b.claimOne(t)
		d := b.listPage(t, outbox.ListOptions{})[0]
		require.Empty(t, d.Token)
		require.Equal(t, []any{"processing", held.Until}, []any{d.Status, d.Until})
		require.ErrorIs(t, b.store.Complete(t.Context(), &d), mongostore.ErrInvalid, "a listed delivery carries no lease")
	},

	"FiltersCombineAtEveryPageSize": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		b.storeAllStatuses(t)
		everything := b.listPage(t, outbox.ListOptions{})
		require.Len(t, everything, 48)
		for _, handler := range []string{"", "h", "g", "nobody"} {
			for _, status := range []string{"", "waiting", "pending", "processing", "completed", "dead"} {
				for _, key := range []string{"", "a", "none"} {
					for _, typ := range []string{"", "sent"} {
						opts := outbox.ListOptions{Handler: handler, Status: status, Key: key, Type: typ}
						var want []string
						for _, d := range everything {
							if (handler == "" || d.Handler == handler) && (status == "" || d.Status == status) &&
								(key == "" || d.Message.Key == key) && (typ == "" || d.Message.Type == typ) {
								want = append(want, d.ID)
							}
						}
						for _, opts.Limit = range []int{1, 3, 48} {
							require.ElementsMatch(t, want, b.listAllIDs(t, opts), "%+v", opts)
						}
					}
				}
			}
		}
	},

	"SortOrderDependsOnTheFilter": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		b.storeAllStatuses(t)
		var last *outbox.Delivery
		rising := func(opts outbox.ListOptions, by func(d outbox.Delivery) string) {
			last = nil
			for _, d := range b.listPage(t, opts) {
				if last != nil {
					require.LessOrEqual(t, by(*last), by(d), "%+v", opts)
				}
				last = &d
			}
			require.NotNil(t, last)
		}
		rising(outbox.ListOptions{}, func(d outbox.Delivery) string { return d.ID })
		rising(outbox.ListOptions{Key: "a"}, func(d outbox.Delivery) string { return fmt.Sprintf("%03d", d.Sequence) })
		rising(outbox.ListOptions{Status: "waiting"}, func(d outbox.Delivery) string {
			return fmt.Sprintf("%s:%s %03d", d.Handler, d.Message.Key, d.Sequence)
		})
		for _, status := range []string{"completed", "dead"} {
			rising(outbox.ListOptions{Status: status}, func(d outbox.Delivery) string {
				return b.doc(t, d.ID).Lookup("finished_at").Time().Format(time.RFC3339Nano) + d.ID
			})
		}
	},

	"PaginationIsStableUnderInsertsAndDeletes": func(t *testing.T, b *bundle) {
		b.append(t, msgs("e", "", 60)...)
		opts := outbox.ListOptions{Limit: 7}
		seen := map[string]int{}
		for round := 0; ; round++ {
			page, err := b.store.List(t.Context(), opts)
			require.NoError(t, err)
			for _, d := range page.Items {
				seen[d.ID]++
			}
			if opts.Cursor = page.Next; page.Next == "" {
				break
			}
			b.append(t, msg(fmt.Sprintf("a-%d", round), ""), msg(fmt.Sprintf("z-%d", round), ""))
			_, err = b.deliveries.DeleteOne(t.Context(), kv("_id", page.Items[0].ID))
			require.NoError(t, err)
		}
		for i := range 60 {
			require.Equal(t, 1, seen[fmt.Sprintf("h:e-%d", i)])
		}
	},

	"FullLastPageHasNoNextCursor": func(t *testing.T, b *bundle) {
		b.append(t, msgs("e", "", 10)...)
		page, err := b.store.List(t.Context(), outbox.ListOptions{Limit: 5})
		require.NoError(t, err)
		require.NotEmpty(t, page.Next)
		page, err = b.store.List(t.Context(), outbox.ListOptions{Limit: 5, Cursor: page.Next})
		require.NoError(t, err)
		require.Len(t, page.Items, 5)
		require.Empty(t, page.Next)
	},

	"DefaultLimitIs100": func(t *testing.T, b *bundle) {
		b.append(t, msgs("e", "", 101)...)
		require.Len(t, b.listPage(t, outbox.ListOptions{}), 100)
	},

	"RejectsACursorOfAnotherListing": func(t *testing.T, b *bundle) {
		b.append(t, msgs("e", "k", 3)...)
		page, err := b.store.List(t.Context(), outbox.ListOptions{Limit: 1, Key: "k"})
		require.NoError(t, err)
		for _, opts := range []outbox.ListOptions{
			{Cursor: page.Next}, {Key: "other", Cursor: page.Next}, {Key: "k", Status: "dead", Cursor: page.Next},
			{Key: "k", Cursor: page.Next[1:]}, {Key: "k", Cursor: "x"}, {Key: "k", Cursor: page.Next + "A"},
		} {
			_, err := b.store.List(t.Context(), opts)
			var v *mongostore.ValidationError
			require.ErrorAs(t, err, &v, "%+v", opts)
			require.Equal(t, "ListOptions.Cursor", v.Field)
		}
		_, err = b.store.List(t.Context(), outbox.ListOptions{Limit: 2, Key: "k", Cursor: page.Next})
		require.NoError(t, err, "the limit may change")
	},

	"IsNotPartOfATransactionInCtx": func(t *testing.T, b *bundle) {
		ctx, _ := b.begin(t)
		require.NoError(t, b.store.Append(ctx, msg("e-1", "k")))
		page, err := b.store.List(ctx, outbox.ListOptions{})
		require.NoError(t, err)
		require.Empty(t, page.Items)
		st, err := b.store.Stats(ctx)
		require.NoError(t, err)
		require.Zero(t, st)
	},
}

var statsTests = tests{
	"CountsEachState": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		require.Zero(t, b.stats(t))
		b.storeAllStatuses(t)
		want := map[string]int64{}
		for _, d := range b.listPage(t, outbox.ListOptions{}) {
			want[d.Status]++
		}
		st := b.stats(t)
		require.Equal(t, want, map[string]int64{"waiting": st.Waiting, "pending": st.Pending, "processing": st.Processing, "completed": st.Completed, "dead": st.Dead})
	},

	"OldestDueIsTheEarliestDueTime": func(t *testing.T, b *bundle) {
		start := b.clock.Now()
		m := msg("e-1", "k")
		m.NotBefore = start.Add(time.Hour)
		b.append(t, m)
		require.Equal(t, start.Add(time.Hour), b.stats(t).OldestDue, "OldestDue may be in the future")
		b.append(t, msg("e-2", "k"))
		require.Equal(t, start.Add(time.Hour), b.stats(t).OldestDue, "a waiting delivery does not count")
		b.append(t, msg("e-3", ""))
		require.Equal(t, start, b.stats(t).OldestDue)
		d := b.claimOne(t)
		require.Equal(t, start.Add(30*time.Second), b.stats(t).OldestDue, "a leased delivery is due when its lease expires")
		b.complete(t, d)
		require.Equal(t, start.Add(time.Hour), b.stats(t).OldestDue)
	},
}

// exportedFields returns d without its unexported fields and stuck times.
func exportedFields(d outbox.Delivery) outbox.Delivery {
	return outbox.Delivery{ID: d.ID, Handler: d.Handler, Token: d.Token, Status: d.Status, LastError: d.LastError, Message: d.Message,
		Sequence: d.Sequence, Attempt: d.Attempt, DueAt: d.DueAt, Until: d.Until}
}

// TestListContinuesPastDamagedSortFields mixes valid deliveries with documents whose sort field has the wrong
// type. A page that ended with such a document would wrongly be the last.
func TestListContinuesPastDamagedSortFields(t *testing.T) {
	t.Parallel()
	b := newBundle(t)
	at := time.UnixMilli(1000)
	for i := range 3 {
		for _, doc := range []bson.D{
			kv("_id", fmt.Sprintf("h:dead-%d\xff", i), "handler", "h", "event_id", fmt.Sprintf("dead-%d\xff", i), "status", "dead", "finished_at", at),
			kv("_id", fmt.Sprintf("h:wait-%d", i), "handler", "h", "event_id", fmt.Sprintf("wait-%d", i), "status", "waiting", "key", "k", "sequence", int64(i), "waiting_lane", "h:k"),
		} {
			_, err := b.deliveries.InsertOne(t.Context(), doc)
			require.NoError(t, err)
		}
	}
	for _, v := range []any{5, bson.D{{Key: "ne", Value: nil}}, bson.Symbol("h:x"), bson.ObjectID{1}, true, nil, bson.MinKey{}, bson.MaxKey{}, math.NaN()} {
		_, err := b.deliveries.InsertOne(t.Context(), kv("_id", v, "handler", "h", "status", "dead", "finished_at", at, "key", "k", "sequence", 1, "waiting_lane", "h:k"))
		require.NoError(t, err)
	}
	for i, v := range []any{"x", nil, bson.D{}, math.NaN(), bson.A{1}, bson.Undefined{}, bson.Regex{Pattern: "x"}} {
		keyQueue := v
		if _, isArray := v.(bson.A); isArray {
			keyQueue = 5 // an index cannot cover two array fields
		}
		_, err := b.deliveries.InsertOne(t.Context(), kv("_id", fmt.Sprintf("z:%d", i), "status", "waiting", "finished_at", v, "key", "k", "sequence", v, "waiting_lane", keyQueue))
		require.NoError(t, err)
	}
	for _, opts := range []outbox.ListOptions{{Handler: "h", Type: ""}, {}, {Status: "dead"}, {Key: "k"}, {Status: "waiting"}} {
		valid := 0
		opts.Limit = 1
		for pages := 0; ; pages++ {
			require.Less(t, pages, 100, "%+v does not end", opts)
			page, err := b.store.List(t.Context(), opts)
			require.NoError(t, err, "%+v", opts)
			for _, item := range page.Items {
				if item.Handler == "h" && item.Message.ID != "" {
					valid++
				}
			}
			if opts.Cursor = page.Next; page.Next == "" {
				break
			}
		}
		want := 3
		if opts.Status == "" && opts.Key == "" {
			want = 6
		}
		require.Equal(t, want, valid, "%+v", opts)
	}
}

func TestListRejectsCursorsWithWrongTypes(t *testing.T) {
	t.Parallel()
	b := newBundle(t)
	digest := cursor.Digest("%q %q %q %q", "", "dead", "", "")
	for _, v := range []any{bson.D{{Key: "$ne", Value: nil}}, bson.Regex{Pattern: "."}, bson.A{bson.D{}}, bson.Undefined{}, nil, 1, "x", bson.JavaScript("1"), bson.MinKey{}} {
		at, err := bson.Marshal(kv("finished_at", v, "_id", "x"))
		require.NoError(t, err)
		_, err = b.store.List(t.Context(), outbox.ListOptions{Status: "dead", Cursor: cursor.Encode(string(at), digest)})
		require.ErrorIs(t, err, mongostore.ErrInvalid, "%v", v)
	}
	_, err := b.store.List(t.Context(), outbox.ListOptions{Status: "dead", Cursor: base64.RawURLEncoding.EncodeToString([]byte(`{"a":{"$ne":""}}`))})
	require.ErrorIs(t, err, mongostore.ErrInvalid)
}

package store_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
)

// exerciseDedupe checks that an event is handled once, as long as the execution retains the event's ID.
func exerciseDedupe(t *testing.T, h *harness) {
	run(t, h.withoutIndexes, dedupeTests)
}

var dedupeTests = tests{
	"RecordsProcessedEventIDs": func(t *testing.T, b *bundle) {
		o := b.create(t, "o-1", mongostore.Changes{Processed: "ev-1"})
		b.commit(t, o, mongostore.Changes{Processed: "ev-2"})
		b.create(t, "o-2")
		for _, ev := range []string{"ev-1", "ev-2"} {
			require.True(t, b.isProcessed(t, "o-1", ev))
			require.False(t, b.isProcessed(t, "o-2", ev), "event IDs are recorded per execution")
		}
		require.False(t, b.isProcessed(t, "o-1", "ev-3"))
	},

	"MatchesIDsExactly": func(t *testing.T, b *bundle) {
		odd := []string{"$data", "$$ROOT", "a.b", "{\"$ne\":null}", "/.*/", " ", "é", "e\u0301", "0", strings.Repeat("x", 5000)}
		o := newOrder("o-1")
		for i, ev := range odd {
			require.False(t, i > 0 && b.isProcessed(t, "o-1", ev), ev)
			require.False(t, b.commit(t, o, mongostore.Changes{Processed: ev}).Deduplicated)
			require.True(t, b.isProcessed(t, "o-1", ev), ev)
		}
		require.Equal(t, odd, arrayStrings(t, b.doc(t, "o-1"), "processed"))
	},

	"MatchesOnlyTopLevelArrayElements": func(t *testing.T, b *bundle) {
		b.create(t, "o-1", mongostore.Changes{Processed: "ev-1"})
		for _, odd := range []any{"ev-1", nil, 5, d("0", "ev-1"), bson.A{}, bson.A{bson.A{"ev-1"}}, bson.A{d("id", "ev-1"), nil, 1}, bson.A{"ev-10", "EV-1", "ev-"}} {
			b.set(t, "o-1", d("processed", odd))
			seen, err := b.store.LoadForEvent(t.Context(), "o-1", "ev-1", &order{})
			require.NoError(t, err, odd)
			require.False(t, seen, odd)
		}
		b.set(t, "o-1", d("processed", bson.A{nil, bson.A{"ev-2"}, 1, "ev-1", "ev-1"}))
		require.True(t, b.isProcessed(t, "o-1", "ev-1"))
		require.False(t, b.isProcessed(t, "o-1", "ev-2"))
	},

	"StoresEachIDOnce": func(t *testing.T, b *bundle) {
		o := b.create(t, "o-1", mongostore.Changes{Processed: "ev-1"})
		b.commit(t, o, mongostore.Changes{Processed: "ev-2"})
		ch := b.allChanges("ev-1")
		res := b.commit(t, o, ch)
		require.True(t, res.Deduplicated)
		require.Equal(t, []int64{1, 2, 3}, res.OutboxSeqs, "the rest of the commit is applied")
		doc := b.doc(t, "o-1")
		require.Equal(t, []string{"ev-1", "ev-2"}, arrayStrings(t, doc, "processed"))
		require.Len(t, arrayValues(t, doc, "outbox"), 3)
		require.Len(t, arrayValues(t, doc, "trace"), 1)
		require.False(t, b.commit(t, o, mongostore.Changes{}).Deduplicated)
	},

	"KeepsNewestIDsUpToProcessedMax": func(t *testing.T, b *bundle) {
		store := b.newStore(t, func(c *mongostore.Config) { c.ProcessedMax = 3 })
		o := newOrder("o-1")
		for n := range 5 {
			_, err := store.Commit(t.Context(), o, mongostore.Changes{Processed: fmt.Sprint("ev-", n)})
			require.NoError(t, err)
		}
		require.Equal(t, []string{"ev-2", "ev-3", "ev-4"}, arrayStrings(t, b.doc(t, "o-1"), "processed"))
		require.False(t, b.isProcessed(t, "o-1", "ev-1"))
		res, err := store.Commit(t.Context(), o, mongostore.Changes{Processed: "ev-1"})
		require.NoError(t, err)
		require.False(t, res.Deduplicated, "an evicted ID counts as new")
		require.Equal(t, []string{"ev-3", "ev-4", "ev-1"}, arrayStrings(t, b.doc(t, "o-1"), "processed"))
	},

	// docs/limits.md#executions states this limit.
	"UpdateHandlesAnEventOutsideTheWindowAgain": func(t *testing.T, b *bundle) {
		const window = 3
		store := b.newStore(t, func(c *mongostore.Config) { c.ProcessedMax = window })
		handle := func(n int) (handled bool) {
			opts := mongostore.UpdateOptions{EventID: fmt.Sprint("ev-", n), Create: true}
			_, err := store.Update(t.Context(), "o-1", &order{}, opts, func(*mongostore.Changes) error {
				handled = true
				return nil
			})
			require.NoError(t, err)
			return handled
		}
		for n := range window + 1 {
			require.True(t, handle(n))
		}
		for n := range window {
			require.False(t, handle(n+1), "the newest %d events are deduplicated", window)
		}
		require.True(t, handle(0), "an event outside the window is handled again")
	},

	"KeepsAllWhenProcessedMaxIsNegative": func(t *testing.T, b *bundle) {
		store := b.newStore(t, func(c *mongostore.Config) { c.ProcessedMax = -1 })
		o := newOrder("o-1")
		ids := numberedIDs("ev-", 20)
		for _, ev := range ids {
			_, err := store.Commit(t.Context(), o, mongostore.Changes{Processed: ev})
			require.NoError(t, err)
		}
		require.Equal(t, ids, arrayStrings(t, b.doc(t, "o-1"), "processed"))
	},

	"KeepsAThousandByDefault": func(t *testing.T, b *bundle) {
		o := b.create(t, "o-1")
		old := make([]string, 1000)
		for i := range old {
			old[i] = fmt.Sprint("old-", i)
		}
		b.set(t, "o-1", d("processed", old))
		b.commit(t, o, mongostore.Changes{Processed: "new"})
		kept := arrayStrings(t, b.doc(t, "o-1"), "processed")
		require.Len(t, kept, 1000)
		require.Equal(t, "old-1 new", kept[0]+" "+kept[999])
	},

	// harel keeps every event ID. The first commit to such a document must trim the IDs to ProcessedMax
	// within the default OpTimeout.
	"TrimsSixtyThousandIDsFromHarel": func(t *testing.T, b *bundle) {
		const many = 60_000
		b.store = b.newStore(t, func(c *mongostore.Config) { c.ProcessedMax = 500 })
		eventID := func(n int) string { return fmt.Sprintf("event-%018d", n) }
		ids := make([]string, many)
		for n := range ids {
			ids[n] = eventID(n)
		}
		b.insert(t, d("_id", "o-1", "definition_id", "order", "version", 7, "data", `{"id":"o-1","definition_id":"order","status":"NEW","total":3}`,
			"outbox", bson.A{}, "spawns", bson.A{}, "processed", ids, "timers", d()))

		o := b.load(t, "o-1")
		require.Equal(t, 3, o.Total)
		require.EqualValues(t, 8, b.commit(t, o, mongostore.Changes{Processed: "ours"}).Version)

		require.Equal(t, 500, b.inspect(t, "o-1").Processed)
		for id, kept := range map[string]bool{"ours": true, eventID(many - 1): true, eventID(many - 499): true, eventID(many - 500): false, eventID(0): false} {
			require.Equal(t, kept, b.isProcessed(t, "o-1", id), id)
		}
	},
}

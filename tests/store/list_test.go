package store_test

import (
	"encoding/base64"
	"fmt"
	"math"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// exerciseList tests the filters, summaries and pagination of List and All.
func exerciseList(t *testing.T, h *harness) {
	run(t, h.withIndexes, listTests)
}

// populate stores four executions, committed a minute apart, and two harel documents.
func (b *bundle) populate(t *testing.T) (start time.Time) {
	t.Helper()
	start = b.clock.Now()
	for _, h := range []mongostore.Header{
		{ID: "a-1", DefinitionID: "orders", Status: "RUNNING"},
		{ID: "a-2", DefinitionID: "orders", Status: "DONE", Outcome: "paid"},
		{ID: "a-3", DefinitionID: "bills", Status: "RUNNING", ParentID: "a-1", ActivePath: "Pay.Wait"},
		{ID: "b-1", DefinitionID: "bills", Status: "", ParentID: "a-1"},
	} {
		b.commit(t, &order{Header: h}, mongostore.Changes{})
		b.clock.Advance(time.Minute)
	}
	b.insert(t, d("_id", "a-25", "definition_id", "orders", "version", 2, "data",
		`{"id":"a-25","definition_id":"orders","status":"RUNNING","outcome":null,"active_path":"Wait","parent_id":null,"updated_at":1704067230.5,"finished_at":null}`))
	b.insert(t, d("_id", "b-0", "definition_id", "bills", "version", int64(1), "data",
		`{"id":"b-0","definition_id":"bills","status":"FAILED","parent_id":"a-1","finished_at":1704067290.25,"updated_at":1704067290.25}`))
	return start
}

var listTests = tests{
	"FiltersNativeAndHarelDocumentsAlike": func(t *testing.T, b *bundle) {
		start := b.populate(t)
		for _, c := range []struct {
			opts mongostore.ListOptions
			want []string
		}{
			{mongostore.ListOptions{}, []string{"a-1", "a-2", "a-25", "a-3", "b-0", "b-1"}},
			{mongostore.ListOptions{DefinitionID: "orders"}, []string{"a-1", "a-2", "a-25"}},
			{mongostore.ListOptions{Statuses: []string{"RUNNING"}}, []string{"a-1", "a-25", "a-3"}},
			{mongostore.ListOptions{Statuses: []string{"DONE", "FAILED", "DONE"}}, []string{"a-2", "b-0"}},
			{mongostore.ListOptions{Statuses: []string{""}}, []string{"b-1"}},
			{mongostore.ListOptions{Statuses: []string{"unknown"}}, []string{}},
			{mongostore.ListOptions{Statuses: []string{}}, []string{}},
			{mongostore.ListOptions{ParentID: "a-1"}, []string{"a-3", "b-0", "b-1"}},
			{mongostore.ListOptions{RootsOnly: true}, []string{"a-1", "a-2", "a-25"}},
			{mongostore.ListOptions{IDPrefix: "a-2"}, []string{"a-2", "a-25"}},
			{mongostore.ListOptions{IDPrefix: ".*"}, []string{}},
			{mongostore.ListOptions{DefinitionID: "bills", Statuses: []string{"RUNNING"}}, []string{"a-3"}},
			{mongostore.ListOptions{IDPrefix: "b", ParentID: "a-1", Statuses: []string{"", "FAILED"}, DefinitionID: "bills"}, []string{"b-0", "b-1"}},
			{mongostore.ListOptions{UpdatedBefore: start.Add(time.Minute)}, []string{"a-1", "a-25"}},
			{mongostore.ListOptions{UpdatedBefore: start}, []string{}},
			{mongostore.ListOptions{FinishedBefore: start.Add(time.Hour)}, []string{"a-2", "b-0"}},
			{mongostore.ListOptions{FinishedBefore: start.Add(time.Minute + time.Microsecond)}, []string{"a-2"}},
			{mongostore.ListOptions{FinishedBefore: start.Add(time.Minute)}, []string{}},
			{mongostore.ListOptions{FinishedBefore: start.Add(time.Hour), RootsOnly: true, Statuses: []string{"DONE", "RUNNING"}}, []string{"a-2"}},
		} {
			require.Equal(t, c.want, b.list(t, c.opts), "%+v", c.opts)
			var all []mongostore.Summary
			c.opts.Limit = 1
			for row, err := range b.store.All(t.Context(), c.opts) {
				require.NoError(t, err)
				all = append(all, row)
			}
			require.Equal(t, c.want, idsOf(all), "%+v", c.opts)
		}
	},

	"FillsSummariesFromFieldsOrSnapshot": func(t *testing.T, b *bundle) {
		start := b.populate(t)
		page, err := b.store.List(t.Context(), mongostore.ListOptions{})
		require.NoError(t, err)
		require.Equal(t, mongostore.Summary{ID: "a-2", DefinitionID: "orders", Status: "DONE", Outcome: "paid", Version: 1,
			UpdatedAt: start.Add(time.Minute), FinishedAt: start.Add(time.Minute)}, page.Items[1])
		require.Equal(t, mongostore.Summary{ID: "a-25", DefinitionID: "orders", Status: "RUNNING", ActivePath: "Wait", Version: 2,
			UpdatedAt: start.Add(30*time.Second + 500*time.Millisecond)}, page.Items[2])
		require.Equal(t, mongostore.Summary{ID: "a-3", DefinitionID: "bills", ParentID: "a-1", Status: "RUNNING", ActivePath: "Pay.Wait", Version: 1,
			UpdatedAt: start.Add(2 * time.Minute)}, page.Items[3])
	},

	"OrdersIDsBytewise": func(t *testing.T, b *bundle) {
		ids := []string{" ", "A", "Z", "a", "aa", "a\u0300", "z", "é", "日本", "\uFFFD", "\U0001F600", "\U0010FFFF", "\U0010FFFFx"}
		for _, id := range ids {
			b.create(t, id)
		}
		require.Equal(t, ids, b.list(t, mongostore.ListOptions{}))
		require.Equal(t, []string{"a", "aa", "a\u0300"}, b.list(t, mongostore.ListOptions{IDPrefix: "a"}))
		require.Equal(t, []string{"\U0010FFFF", "\U0010FFFFx"}, b.list(t, mongostore.ListOptions{IDPrefix: "\U0010FFFF"}))
		require.Equal(t, []string{"\uFFFD"}, b.list(t, mongostore.ListOptions{IDPrefix: "\uFFFD"}))
		b.create(t, "\uD7FFx")
		b.create(t, "\uE000")
		require.Equal(t, []string{"\uD7FFx"}, b.list(t, mongostore.ListOptions{IDPrefix: "\uD7FF"}), "the prefix's upper bound skips the surrogate range")
	},

	"AcceptsAnyLimit": func(t *testing.T, b *bundle) {
		ids := numberedIDs("o-", 12)
		for _, id := range ids {
			b.create(t, id, b.allChanges("ev-1"))
		}
		for _, limit := range []int{0, 36, 1000, math.MaxInt32, math.MaxInt32 + 1, math.MaxInt} {
			page, err := b.store.List(t.Context(), mongostore.ListOptions{Limit: limit})
			require.NoError(t, err)
			require.Equal(t, ids, idsOf(page.Items), "limit %d", limit)
			require.Empty(t, page.Next)
			require.Len(t, b.outbox(t, limit), 36, "limit %d", limit)
			require.Len(t, b.spawns(t, limit), 24)
			require.Len(t, b.dueTimers(t, 1e10, limit), 24)
		}
	},

	"RejectsInvalidOptions": func(t *testing.T, b *bundle) {
		for field, opts := range map[string]mongostore.ListOptions{
			"ListOptions.Limit":        {Limit: -1},
			"ListOptions.RootsOnly":    {RootsOnly: true, ParentID: "p"},
			"ListOptions.DefinitionID": {DefinitionID: "a\x00"},
			"ListOptions.ParentID":     {ParentID: "a\xff"},
			"ListOptions.IDPrefix":     {IDPrefix: "\xed\xa0\x80"},
			"ListOptions.Statuses[1]":  {Statuses: []string{"", "a\x00"}},
		} {
			_, err := b.store.List(t.Context(), opts)
			requireInvalid(t, err, field)
			yielded := 0
			for row, err := range b.store.All(t.Context(), opts) {
				requireInvalid(t, err, field)
				require.Zero(t, row)
				yielded++
			}
			require.Equal(t, 1, yielded, "an error ends the iteration")
		}
	},

	"ListsEachExecutionOnceDuringConcurrentWrites": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		stay := numberedIDs("s-", 40)
		for _, id := range stay {
			b.create(t, id)
		}
		var done atomic.Bool
		mongotest.Concurrently(3, func(i int) {
			if i > 0 {
				for n := 0; !done.Load(); n++ {
					o := newOrder(fmt.Sprintf("s-%03d-%d", n*7%40, i))
					_, err := b.store.Commit(t.Context(), o, mongostore.Changes{})
					assertNoError(t, err)
					assertNoError(t, b.store.Delete(t.Context(), o.ID, 1))
				}
				return
			}
			defer done.Store(true)
			for range 10 {
				seen := map[string]int{}
				for row, err := range b.store.All(t.Context(), mongostore.ListOptions{Limit: 7}) {
					assertNoError(t, err)
					seen[row.ID]++
				}
				for _, id := range stay {
					if seen[id] != 1 {
						t.Errorf("%s was listed %d times", id, seen[id])
					}
				}
			}
		})
	},

	"PagesNeitherSkipNorRepeatAfterInsertsAndDeletes": func(t *testing.T, b *bundle) {
		ids := numberedIDs("x-", 100)
		for _, id := range ids {
			b.create(t, id)
		}
		pages := b.listPages(t, mongostore.ListOptions{Limit: 10}, func(page int) {
			if page == 1 {
				require.NoError(t, b.store.Delete(t.Context(), "x-003", 1))
				require.NoError(t, b.store.Delete(t.Context(), "x-007", 1))
				require.NoError(t, b.store.Delete(t.Context(), "x-009", 1), "the execution at the cursor")
				b.create(t, "x-0005")
			}
		})
		require.Equal(t, ids, flatten(pages))
		require.Len(t, pages, 10, "no empty page follows the last full page")
	},

	"PagesAreFullWithASelectiveFilter": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		var matching []string
		for i := range 340 {
			id := fmt.Sprintf("x-%03d", i)
			status := "OTHER"
			if i%17 == 0 {
				status, matching = "SEVENTEENTH", append(matching, id)
			}
			if i%2 == 0 {
				b.insert(t, d("_id", id, "definition_id", "orders", "version", 1, "data", fmt.Sprintf(`{"id":"%s","definition_id":"orders","status":"%s"}`, id, status)))
			} else {
				o := newOrder(id)
				o.Status = status
				b.commit(t, o, mongostore.Changes{})
			}
		}
		require.Len(t, matching, 20)
		pages := b.listPages(t, mongostore.ListOptions{Statuses: []string{"SEVENTEENTH"}, Limit: 10}, nil)
		require.Equal(t, [][]string{matching[:10], matching[10:]}, pages)
		for _, limit := range []int{1, 7, 19, 20, 21} {
			require.Equal(t, matching, flatten(b.listPages(t, mongostore.ListOptions{Statuses: []string{"SEVENTEENTH"}, Limit: limit}, nil)), "limit %d", limit)
		}
	},

	"RejectsMalformedAndMismatchedCursors": func(t *testing.T, b *bundle) {
		for _, id := range numberedIDs("x-", 5) {
			b.create(t, id)
		}
		page, err := b.store.List(t.Context(), mongostore.ListOptions{Limit: 2})
		require.NoError(t, err)
		good := page.Next
		for _, bad := range []string{"MA==", "Nw==", "x", "!!!", good + "A", good[1:], good[:len(good)-2], "e30", "bnVsbA", "W10", " " + good,
			base64.RawURLEncoding.EncodeToString([]byte(`{"a":5}`)), base64.RawURLEncoding.EncodeToString([]byte(`{"a":"x-001"}`))} {
			_, err = b.store.List(t.Context(), mongostore.ListOptions{Limit: 2, Cursor: bad})
			requireInvalid(t, err, "ListOptions.Cursor")
		}
		now := time.Now()
		for _, other := range []mongostore.ListOptions{
			{DefinitionID: "orders"}, {ParentID: "p"}, {IDPrefix: "x"}, {Statuses: []string{"RUNNING"}}, {RootsOnly: true}, {UpdatedBefore: now}, {FinishedBefore: now},
			{Labels: map[string]string{"a": "b"}},
		} {
			other.Cursor = good
			_, err = b.store.List(t.Context(), other)
			requireInvalid(t, err, "ListOptions.Cursor")
		}
		page, err = b.store.List(t.Context(), mongostore.ListOptions{Limit: 3, Cursor: good})
		require.NoError(t, err, "the limit is not part of the filter")
		require.Equal(t, []string{"x-002", "x-003", "x-004"}, idsOf(page.Items))
		require.Empty(t, page.Next)
	},

	"AcceptsASavedCursor": func(t *testing.T, b *bundle) {
		for _, id := range numberedIDs("x-", 4) {
			b.create(t, id)
		}
		require.Equal(t, []string{"x-002", "x-003"}, b.list(t, mongostore.ListOptions{Cursor: "eyJhIjoieC0wMDEiLCJmIjoidVp4ZnQrKzBpSzg9In0"}))
	},

	"DistinguishesFiltersThatPrintAlike": func(t *testing.T, b *bundle) {
		statuses := [][]string{nil, {"a", "b"}, {"a b"}, {`a" "b`}, {"", "a", "b"}}
		for i, one := range statuses {
			o := newOrder(fmt.Sprint("o-", i))
			o.Status = "a"
			b.commit(t, o, mongostore.Changes{})
			for j, other := range statuses {
				page, err := b.store.List(t.Context(), mongostore.ListOptions{Statuses: one, Limit: 1})
				require.NoError(t, err)
				if page.Next == "" || i == j {
					continue
				}
				_, err = b.store.List(t.Context(), mongostore.ListOptions{Statuses: other, Limit: 1, Cursor: page.Next})
				requireInvalid(t, err, "ListOptions.Cursor")
			}
		}
	},

	"AllResumesFromACursor": func(t *testing.T, b *bundle) {
		ids := numberedIDs("x-", 25)
		for _, id := range ids {
			b.create(t, id)
		}
		page, err := b.store.List(t.Context(), mongostore.ListOptions{Limit: 5})
		require.NoError(t, err)
		var rest []string
		for row, err := range b.store.All(t.Context(), mongostore.ListOptions{Limit: 4, Cursor: page.Next}) {
			require.NoError(t, err)
			if rest = append(rest, row.ID); len(rest) == 7 {
				break // the caller may stop early
			}
		}
		require.Equal(t, ids[5:12], rest)
	},

	"StaysWithinAPrefixOnEveryPage": func(t *testing.T, b *bundle) {
		for _, prefix := range []string{"a", "b", "c"} {
			for _, id := range numberedIDs(prefix, 7) {
				b.create(t, id)
			}
		}
		for _, limit := range []int{1, 3, 7, 100} {
			require.Equal(t, numberedIDs("b", 7), flatten(b.listPages(t, mongostore.ListOptions{IDPrefix: "b", Limit: limit}, nil)))
		}
	},
}

// listPages returns the IDs on each page. If between is not nil, it is called after each page.
func (b *bundle) listPages(t *testing.T, opts mongostore.ListOptions, between func(page int)) (pages [][]string) {
	t.Helper()
	for {
		page, err := b.store.List(t.Context(), opts)
		require.NoError(t, err)
		pages = append(pages, idsOf(page.Items))
		require.LessOrEqual(t, len(pages), 200, "pagination does not end")
		if between != nil {
			between(len(pages))
		}
		if opts.Cursor = page.Next; page.Next == "" {
			return pages
		}
	}
}

func flatten(pages [][]string) (ids []string) {
	for _, page := range pages {
		ids = append(ids, page...)
	}
	return ids
}

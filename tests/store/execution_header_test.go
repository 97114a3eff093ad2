package store_test

import (
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
)

// exerciseHeader checks that Header fields are stored outside the snapshot, independently of the codec.
func exerciseHeader(t *testing.T, h *harness) {
	run(t, h.withoutIndexes, headerTests)
}

var headerTests = tests{
	"IsStoredInTopLevelFields": func(t *testing.T, b *bundle) {
		o := newOrder("o-1")
		b.commit(t, o, mongostore.Changes{})
		doc := b.doc(t, "o-1")
		require.Equal(t, bson.TypeNull, doc.Lookup("parent_id").Type, "a root's parent is an explicit null")
		o.DefinitionID, o.ParentID, o.Status, o.Outcome, o.ActivePath = "invoices", "p-1", "DONE", "paid", "Pay.Wait"
		b.commit(t, o, mongostore.Changes{})
		doc = b.doc(t, "o-1")
		for field, want := range map[string]string{
			"definition_id": "invoices", "parent_id": "p-1", "status": "DONE", "outcome": "paid", "active_path": "Pay.Wait",
		} {
			require.Equal(t, want, doc.Lookup(field).StringValue(), field)
		}
		o.ParentID, o.Outcome, o.ActivePath = "", "", ""
		b.commit(t, o, mongostore.Changes{})
		require.Equal(t, o.Header.ExecutionHeader().Status, b.load(t, "o-1").Status)
		require.Equal(t, bson.TypeNull, b.doc(t, "o-1").Lookup("parent_id").Type)
		require.Empty(t, b.load(t, "o-1").Outcome)
	},

	"IsFullyWrittenByValueThatWasNotLoaded": func(t *testing.T, b *bundle) {
		b.create(t, "o-1")
		notLoaded := newOrder("o-1")
		notLoaded.Version, notLoaded.Status, notLoaded.ActivePath = 1, "WAITING", "Here"
		b.commit(t, notLoaded, mongostore.Changes{})
		loaded := b.load(t, "o-1")
		require.Equal(t, "WAITING Here", loaded.Status+" "+loaded.ActivePath)
	},

	"TimestampsFollowClock": func(t *testing.T, b *bundle) {
		finished := func() time.Time {
			in, err := b.store.Inspect(t.Context(), "o-1")
			require.NoError(t, err)
			require.Equal(t, b.clock.Now(), in.Summary.UpdatedAt)
			return in.Summary.FinishedAt
		}
		o := b.create(t, "o-1")
		require.Zero(t, finished())
		done := b.clock.Advance(time.Minute)
		step := func(status string) {
			o.Status = status
			b.commit(t, o, mongostore.Changes{})
		}
		step("DONE")
		require.Equal(t, done, finished())
		b.clock.Advance(time.Minute)
		step("FAILED")
		require.Equal(t, done, finished(), "FinishedAt keeps the first finish time")
		step("RUNNING")
		require.Zero(t, finished(), "not finished any more")
		again := b.clock.Advance(time.Minute)
		step("CANCELLED")
		require.Equal(t, again, finished())
		b.clock.Advance(time.Minute)
		o = b.load(t, "o-1")
		step("RUNNING")
		require.Zero(t, finished(), "a loaded value also clears FinishedAt")
	},

	"FinishedAtFollowsFinishedStatuses": func(t *testing.T, b *bundle) {
		finishes := func(store *mongostore.Store, id, status string) bool {
			o := newOrder(id)
			o.Status = status
			_, err := store.Commit(t.Context(), o, mongostore.Changes{})
			require.NoError(t, err)
			return b.doc(t, id).Lookup("finished_at").Type != 0
		}
		own := b.newStore(t, func(c *mongostore.Config) { c.FinishedStatuses = []string{"GONE"} })
		require.True(t, finishes(own, "o-1", "GONE"))
		require.False(t, finishes(own, "o-2", "DONE"))
		none := b.newStore(t, func(c *mongostore.Config) { c.FinishedStatuses = []string{} })
		require.False(t, finishes(none, "o-3", "DONE"))
		require.True(t, finishes(b.store, "o-4", "FAILED"))
	},

	"SurvivesCodecThatOmitsIt": func(t *testing.T, b *bundle) {
		store := b.newStore(t, func(c *mongostore.Config) { c.Codec = totalOnly{} })
		o := &order{Header: mongostore.Header{ID: "o-1", DefinitionID: "d", ParentID: "p", Status: "S", Outcome: "out", ActivePath: "a.b"}, Total: 7}
		_, err := store.Commit(t.Context(), o, mongostore.Changes{Emits: []mongostore.Emit{{Event: &order{Total: 8}}, {Event: json.RawMessage(`{"n":9}`)}}})
		require.NoError(t, err)
		_, err = store.Commit(t.Context(), o, mongostore.Changes{})
		require.NoError(t, err)
		require.Equal(t, bson.TypeBinary, b.doc(t, "o-1").Lookup("data").Type)

		loaded := &order{Notes: []string{"of an earlier execution"}}
		require.NoError(t, store.Load(t.Context(), "o-1", loaded))
		require.Equal(t, 7, loaded.Total)
		require.Empty(t, loaded.Notes, "the target is zeroed first")
		require.Equal(t, "o-1 d p S out a.b", strings.Join([]string{
			loaded.ID, loaded.DefinitionID, loaded.ParentID, loaded.Status, loaded.Outcome, loaded.ActivePath,
		}, " "))
		require.EqualValues(t, 2, loaded.Version)

		entries, err := store.PendingOutbox(t.Context(), 0)
		require.NoError(t, err)
		var own order
		require.NoError(t, entries[0].Decode(&own))
		require.Equal(t, 8, own.Total, "an event is decoded by the codec that encoded it")
		var raw event
		require.NoError(t, entries[1].Decode(&raw))
		require.Equal(t, 9, raw.N, "a json.RawMessage is JSON with every codec")
		page, err := store.List(t.Context(), mongostore.ListOptions{Statuses: []string{"S"}})
		require.NoError(t, err)
		require.Len(t, page.Items, 1)
	},

	"IsReadFromJSONWithAnyCodec": func(t *testing.T, b *bundle) {
		o := b.create(t, "o-1")
		o.Total = 3
		b.commit(t, o, mongostore.Changes{})
		store := b.newStore(t, func(c *mongostore.Config) { c.Codec = totalOnly{} })
		loaded := &order{}
		require.NoError(t, store.Load(t.Context(), "o-1", loaded))
		require.Equal(t, 3, loaded.Total)
		_, err := store.Commit(t.Context(), loaded, mongostore.Changes{})
		require.NoError(t, err)
	},

	"VersionIsRestoredAfterCodecPanic": func(t *testing.T, b *bundle) {
		o := b.create(t, "o-1")
		store := b.newStore(t, func(c *mongostore.Config) { c.Codec = panickingCodec{} })
		require.PanicsWithValue(t, "codec", func() { _, _ = store.Commit(t.Context(), o, mongostore.Changes{}) })
		require.EqualValues(t, 1, o.Version)
		b.commit(t, o, mongostore.Changes{})
	},

	"IsComparableAndDoesNotPrintTheSnapshot": func(t *testing.T, b *bundle) {
		committed := &newerOrder{order: *newOrder("o-1"), Limit: 4711}
		b.commit(t, committed, mongostore.Changes{})
		loaded := &newerOrder{}
		require.NoError(t, b.store.Load(t.Context(), "o-1", loaded))
		require.Equal(t, committed, loaded, "the loaded value equals the committed value, including unexported fields")
		copied := loaded.Header
		require.True(t, copied == loaded.Header, "programs compare headers") //nolint:testifylint // that == compiles is the point
		for _, format := range []string{"%v", "%+v", "%#v"} {
			require.NotContains(t, fmt.Sprintf(format, loaded.Header), "limit")
			require.NotContains(t, fmt.Sprintf(format, &loaded.Header), fmt.Sprint([]byte("limit")))
		}
	},
}

// totalOnly is a codec that stores only an order's total.
type totalOnly struct{}

func (totalOnly) Marshal(v any) ([]byte, error) {
	o, ok := v.(*order)
	if !ok {
		return nil, errors.New("not an order")
	}
	return []byte{0xff, byte(o.Total)}, nil // invalid UTF-8
}

func (totalOnly) Unmarshal(data []byte, v any) error {
	if len(data) != 2 {
		return errors.New("not two bytes")
	}
	v.(*order).Total = int(data[1])
	return nil
}

type panickingCodec struct{}

func (panickingCodec) Marshal(any) ([]byte, error) { panic("codec") }
func (panickingCodec) Unmarshal([]byte, any) error { panic("codec") }

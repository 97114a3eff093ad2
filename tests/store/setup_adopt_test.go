package store_test

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// exerciseAdopt checks that Adopt adds the fields that listings and sweeps query to documents written by
// harel.
func exerciseAdopt(t *testing.T, h *harness) {
	run(t, h.withIndexes, adoptTests)
}

var adoptTests = tests{
	"BackfillsHarelDocumentsOnce": func(t *testing.T, b *bundle) {
		b.insert(t, harelDocument("o-1", `{"id":"o-1","definition_id":"M","status":"RUNNING","outcome":null,"active_path":"Wait","parent_id":null,"updated_at":1704067200.5}`, d("Wait", 500.5, "Idle", 400)))
		b.insert(t, harelDocument("o-2", `{"id":"o-2","definition_id":"M","status":"DONE","outcome":"ok","active_path":null,"parent_id":"o-1","finished_at":1704067201.5}`, d()))
		withEvent := harelDocument("o-3", `{"id":"o-3","definition_id":"M","status":"RUNNING"}`, d())
		withEvent[4].Value = bson.A{d("seq", 1, "target_id", nil, "event", "{}")}
		b.insert(t, withEvent)
		require.Empty(t, b.dueTimers(t, 1000, 0))
		require.EqualValues(t, 3, b.adopt(t))
		require.EqualValues(t, 0, b.adopt(t), "all fields are up to date")

		doc := b.doc(t, "o-1")
		require.Equal(t, "RUNNING Wait", doc.Lookup("status").StringValue()+" "+doc.Lookup("active_path").StringValue())
		require.Equal(t, bson.TypeNull, doc.Lookup("parent_id").Type)
		require.Equal(t, 1704067200.5, doc.Lookup("updated_at").Double())
		require.Equal(t, 400.0, doc.Lookup("timer_at").Double())
		require.Equal(t, 400.0, doc.Lookup("due_at").Double())
		doc = b.doc(t, "o-2")
		require.Equal(t, "DONE ok o-1", doc.Lookup("status").StringValue()+" "+doc.Lookup("outcome").StringValue()+" "+doc.Lookup("parent_id").StringValue())
		require.Equal(t, 1704067201.5, doc.Lookup("finished_at").Double())
		require.Zero(t, doc.Lookup("due_at").Type)
		require.LessOrEqual(t, b.doc(t, "o-3").Lookup("due_at").Double(), seconds(b.clock.Now()))
		require.Equal(t, []string{"o-1:Idle@400", "o-1:Wait@500.5"}, timerNames(b.dueTimers(t, 1000, 0)))
		require.Equal(t, []string{"o-1", "o-3"}, b.list(t, mongostore.ListOptions{Statuses: []string{"RUNNING"}, RootsOnly: true}))
		b.commit(t, b.load(t, "o-1"), b.allChanges("ev-1"))
	},

	"RefreshesFieldsAfterHarelCommit": func(t *testing.T, b *bundle) {
		o := newOrder("o-1")
		b.commit(t, o, timerChanges(arm("Wait", 500)))
		// harel updates the snapshot, version and timers, but not the derived fields.
		b.set(t, "o-1", d("version", 2, "data", `{"id":"o-1","definition_id":"orders","status":"FAILED","active_path":"End","outcome":"broken","finished_at":1704067300}`, "timers", d("Other", 300)))
		loaded := b.load(t, "o-1")
		require.Equal(t, "FAILED", loaded.Status, "Load sees the new status before Adopt")
		require.EqualValues(t, 1, b.adopt(t))
		require.Equal(t, []string{"o-1"}, b.list(t, mongostore.ListOptions{Statuses: []string{"FAILED"}}))
		in := b.inspect(t, "o-1")
		require.Equal(t, "End broken", in.Summary.ActivePath+" "+in.Summary.Outcome)
		require.Equal(t, time.Unix(1704067300, 0).UTC(), in.Summary.FinishedAt)
		require.Equal(t, []string{"o-1:Other@300"}, timerNames(b.dueTimers(t, 400, 0)))

		o = b.load(t, "o-1")
		o.Status = "RUNNING"
		b.commit(t, o, mongostore.Changes{})
		require.Zero(t, b.inspect(t, "o-1").Summary.FinishedAt)
		require.EqualValues(t, 0, b.adopt(t))
	},

	"LeavesOwnDocumentsUnchanged": func(t *testing.T, b *bundle) {
		o := b.create(t, "o-1", b.allChanges("ev-1"))
		b.commit(t, o, b.allChanges("ev-2"))
		b.create(t, "o-2")
		b.appendTrace(t, "stub", d("n", 1))
		done := newOrder("o-3")
		done.Status = "DONE"
		b.commit(t, done, mongostore.Changes{})
		before := map[string]bson.Raw{}
		for _, id := range []string{"o-1", "o-2", "o-3", "stub"} {
			before[id] = b.doc(t, id)
		}
		b.clock.Advance(time.Hour)
		require.EqualValues(t, 0, b.adopt(t))
		for id, doc := range before {
			require.Equal(t, doc, b.doc(t, id), id)
		}
	},

	"ProcessesMultipleBatches": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		var docs []any
		for i := range 450 {
			id := fmt.Sprintf("o-%03d", i)
			docs = append(docs, harelDocument(id, `{"id":"`+id+`","status":"RUNNING"}`, d("Wait", 100+i)))
		}
		_, err := b.executions.InsertMany(t.Context(), docs)
		require.NoError(t, err)
		b.skipInvariants = true
		require.EqualValues(t, 450, b.adopt(t))
		require.Len(t, b.dueTimers(t, 1000, 1000), 450)
		require.EqualValues(t, 0, b.adopt(t))
	},

	"DoesNotOverwriteConcurrentCommit": func(t *testing.T, b *bundle) {
		b.insert(t, harelDocument("o-1", `{"id":"o-1","status":"RUNNING"}`, d("Wait", 500)))
		proxy := mongotest.NewProxy(t, b.server.Addr(t))
		store := b.newStoreOn(t, mongotest.Connect(t, proxy.URI()), func(*mongostore.Config) {})
		release := make(chan struct{})
		reached := holdOnce(proxy, "update", release)
		adopted := make(chan error)
		go func() {
			_, err := store.Adopt(t.Context())
			adopted <- err
		}()
		<-reached // Adopt has read the document
		o := b.load(t, "o-1")
		o.Status = "DONE"
		b.commit(t, o, timerChanges(arm("Wait", 300)))
		close(release)
		require.NoError(t, <-adopted)
		require.Equal(t, []string{"o-1"}, b.list(t, mongostore.ListOptions{Statuses: []string{"DONE"}}))
		require.Equal(t, 300.0, b.doc(t, "o-1").Lookup("timer_at").Double())
		b.checkInvariants(t)
	},

	"IsSafeWithConcurrentWriters": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		ids := numberedIDs("o-", 8)
		for _, id := range ids {
			b.insert(t, harelDocument(id, `{"id":"`+id+`","status":"RUNNING"}`, d()))
		}
		ctx, stop := context.WithCancel(t.Context())
		var wg sync.WaitGroup
		for _, id := range ids {
			wg.Go(func() {
				for n := 0; n < 10 || ctx.Err() == nil; n++ {
					o := &order{}
					_, err := b.store.Update(t.Context(), id, o, mongostore.UpdateOptions{}, func(ch *mongostore.Changes) error {
						o.Status = []string{"RUNNING", "DONE"}[n%2]
						ch.Timers = []mongostore.TimerOp{arm("Wait", float64(1000-n%500)), {Path: "Idle", Cancel: n%2 == 0, FireAt: at(float64(n%300 + 1))}}
						return nil
					})
					if !assertNoError(t, err) {
						return
					}
				}
			})
		}
		for range 20 {
			_, err := b.store.Adopt(t.Context())
			assertNoError(t, err)
		}
		stop()
		wg.Wait()
		b.checkInvariants(t)
	},

	// A commit between Adopt's read and write keeps its fields. The rest of the batch is still adopted.
	"SkipsOnlyConcurrentlyCommittedDocuments": func(t *testing.T, b *bundle) {
		running := func(id string) string {
			return `{"id":"` + id + `","definition_id":"order","status":"RUNNING","active_path":"Wait","outcome":null,"parent_id":null,"updated_at":1704067200.5}`
		}
		b.create(t, "overtaken") // the next line simulates a harel commit, which leaves derived fields stale
		b.set(t, "overtaken", d("version", 2, "data", running("overtaken")))
		for _, id := range []string{"calm", "foreign"} {
			b.insert(t, harelDocument(id, running(id), d()))
		}

		newer := map[string]bson.Raw{}
		proxy := mongotest.NewProxy(t, b.server.Addr(t))
		release := make(chan struct{})
		reached := holdOnce(proxy, "update", release)
		store := b.newStoreOn(t, b.server.Client(t, b.through(t, proxy)), func(*mongostore.Config) {})
		type result struct {
			changed int64
			err     error
		}
		adopted := make(chan result)
		go func() {
			changed, err := store.Adopt(t.Context())
			adopted <- result{changed, err}
		}()
		<-reached // Adopt has read the documents
		for _, id := range []string{"foreign", "overtaken"} {
			o := b.load(t, id)
			o.DefinitionID, o.ParentID, o.Status, o.Outcome, o.ActivePath = "order-2", "parent", "DONE", "paid", "End"
			b.commit(t, o, mongostore.Changes{})
			newer[id] = b.doc(t, id)
		}
		close(release)
		require.Equal(t, result{changed: 1}, <-adopted, "only the document without a concurrent commit changes")
		require.Equal(t, "RUNNING", b.doc(t, "calm").Lookup("status").StringValue())
		for id, want := range newer {
			require.Equal(t, "DONE", want.Lookup("status").StringValue())
			for _, field := range []string{"definition_id", "parent_id", "status", "outcome", "active_path", "updated_at", "finished_at"} {
				require.Equal(t, want.Lookup(field), b.doc(t, id).Lookup(field), "%s of %s", field, id)
			}
		}
		require.Zero(t, b.adopt(t), "the commits left nothing to adopt")
	},
}

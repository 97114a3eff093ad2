package costs_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
)

// operatorFixture is a store with a stopped clock, whose commands are recorded.
type operatorFixture struct {
	*admin.Executions
	t     *testing.T
	db    *mongo.Database
	clock *mongostoretest.Clock
	sent  mongotest.Commands
}

func newOperatorFixture(t *testing.T, opts *options.ClientOptions) *operatorFixture {
	server := mongotest.Standalone(t)
	_, database := server.Database(t)
	f := &operatorFixture{t: t, db: server.Client(t, opts).Database(database), clock: mongostoretest.NewClock(time.Unix(1_800_000_000, 0).UTC())}
	f.Executions = admin.ForStore(newStore(t, server.Client(t, opts, options.Client().SetMonitor(f.sent.Monitor())), database, mongostore.Config{Clock: f.clock}))
	return f
}

// create commits an execution with one event, and returns the event.
func (f *operatorFixture) create(id, parent string) mongostore.OutboxEntry {
	o := newOrder(id)
	o.ParentID = parent
	res, err := f.Commit(f.t.Context(), o, mongostore.Changes{Emits: []mongostore.Emit{{Event: id}}})
	require.NoError(f.t, err)
	return mongostore.OutboxEntry{ExecutionID: id, Seq: res.OutboxSeqs[0]}
}

// insert stores n executions with the given further fields.
func (f *operatorFixture) insert(prefix string, n int, fields func(i int) bson.D) {
	docs := make([]any, n)
	for i := range docs {
		docs[i] = append(bson.D{{Key: "_id", Value: fmt.Sprintf("%s-%04d", prefix, i)}, {Key: "version", Value: 1}, {Key: "status", Value: "DONE"}, {Key: "data", Value: "{}"}}, fields(i)...)
	}
	_, err := f.db.Collection("executions").InsertMany(f.t.Context(), docs)
	require.NoError(f.t, err)
}

// requireCheap explains the commands of call, and checks that each uses an index and reads few documents.
func (f *operatorFixture) requireCheap(most int64, call func()) {
	f.t.Helper()
	f.sent.Reset()
	call()
	require.NotEmpty(f.t, f.sent.Commands())
	for _, c := range f.sent.Commands() {
		totals := mongotest.Explain(f.t, f.db, c.Body)
		require.False(f.t, totals.CollectionScan(), "%s", c.Body)
		require.LessOrEqual(f.t, totals.DocsExamined, most, "%s", c.Body)
		require.LessOrEqual(f.t, totals.KeysExamined, most+10, "%s", c.Body)
	}
}

func TestOperatorQueries(t *testing.T) {
	t.Parallel()
	forEachClient(t, func(t *testing.T, opts *options.ClientOptions) {
		f := newOperatorFixture(t, opts)
		f.insert("done", 1500, func(i int) bson.D {
			return bson.D{{Key: "finished_at", Value: float64(1 + i/700)}, {Key: "parent_id", Value: "large"}}
		})
		f.checkRecentlyFinished()
		f.checkInProgressAndPaused()
		f.checkBlockedDescendants()
	})
}

func (f *operatorFixture) checkRecentlyFinished() {
	t := f.t
	require.NoError(t, f.AppendTrace(t.Context(), "only a trace", bson.D{}))
	var ids []string
	for page := (&mongostore.Page{}); ids == nil || page.Next != ""; {
		f.requireCheap(405, func() {
			var err error
			page, err = f.RecentlyFinished(t.Context(), page.Next, 400)
			require.NoError(t, err)
		})
		for _, row := range page.Items {
			ids = append(ids, row.ID)
		}
	}
	require.Len(t, ids, 1500)
	require.IsDecreasing(t, ids)
	_, err := f.RecentlyFinished(t.Context(), "nonsense", 1)
	require.ErrorIs(t, err, mongostore.ErrInvalid)
}

func (f *operatorFixture) checkInProgressAndPaused() {
	t, began := f.t, f.clock.Now()
	for id, leaseFor := range []time.Duration{time.Minute, 2 * time.Minute} { // only the long lease moves due_at
		f.create(fmt.Sprint("leased-", 9-id), "")
		_, err := f.Claim(t.Context(), mongostore.ClaimOptions{LeaseFor: leaseFor})
		require.NoError(t, err)
		f.clock.Advance(time.Second)
	}
	for _, change := range []func() (bool, error){
		func() (bool, error) { return f.Pause(t.Context(), "done-0007") }, func() (bool, error) { return f.Pause(t.Context(), "leased-8") },
	} {
		f.requireCheap(1, func() { _, err := change(); require.NoError(t, err) })
	}
	f.requireCheap(3, func() {
		page, err := f.List(t.Context(), mongostore.ListOptions{Paused: true, ParentID: "large"})
		require.NoError(t, err)
		require.Len(t, page.Items, 1)
	})
	f.insert("sleeping", 600, func(i int) bson.D { return bson.D{{Key: "due_at", Value: float64(began.Unix() + 3600)}} })
	check := func(wantComplete bool) {
		leased, complete, err := f.InProgress(t.Context(), 10)
		require.NoError(t, err)
		require.Equal(t, wantComplete, complete)
		require.Len(t, leased, 2)
		require.Equal(t, []time.Time{began, began.Add(time.Second)}, []time.Time{leased[0].Since, leased[1].Since})
		require.JSONEq(t, `"leased-9"`, string(leased[0].Entry.(mongostore.OutboxEntry).Event))
		paused, err := f.Paused(t.Context(), 10)
		require.NoError(t, err)
		require.Len(t, paused, 2)
	}
	f.requireCheap(500, func() { check(true) })
	f.insert("due", 600, func(int) bson.D { return bson.D{{Key: "due_at", Value: float64(began.Unix() + 1)}} })
	f.requireCheap(500, func() { check(false) })
}

func (f *operatorFixture) checkBlockedDescendants() {
	t := f.t
	f.create("root", "grandchild") // a cycle
	f.create("child", "root")
	f.create("paused", "root")
	_, err := f.Pause(t.Context(), "paused")
	require.NoError(t, err)
	for _, e := range []mongostore.Entry{f.create("grandchild", "child"), f.create("last of many", "large"), f.create("stranger", "")} {
		require.NoError(t, f.Bury(t.Context(), e, nil))
	}
	check := func(id string, limit int, wantComplete bool, want ...string) {
		found, complete, err := f.BlockedDescendants(t.Context(), id, limit)
		require.NoError(t, err)
		var ids []string
		for _, in := range found {
			ids = append(ids, in.Summary.ID)
		}
		require.Equal(t, want, ids)
		require.Equal(t, wantComplete, complete)
	}
	f.requireCheap(2, func() { check("root", 5, true, "grandchild", "paused") })
	f.requireCheap(1001, func() { check("large", 5, false, "last of many", "done-0007") })
	check("root", 1, false, "grandchild")
	check("stranger", 5, true)
}

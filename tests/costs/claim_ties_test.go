package costs_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/readahead"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
)

const (
	tiedDueAt    = 1000.0
	tiedPageSize = 200
)

// tiesFixture is a backlog of executions with one due time, of which the store has claimed enough to read ahead. It
// keeps those leases, because the profiler counts the index keys of leased executions but not deleted keys.
type tiesFixture struct {
	t            *testing.T
	db           *mongo.Database
	store, rival *mongostore.Store
	clock        mongostoretest.Clock
	sent         mongotest.Commands
	unclaimed    []string // in the order of the index
	stopper      string   // the execution that the store skips when it next reads ahead
}

func newTiesFixture(t *testing.T, unclaimed int) *tiesFixture {
	t.Helper()
	server := mongotest.Standalone(t)
	client, database := server.Database(t)
	f := &tiesFixture{t: t, db: client.Database(database)}
	cfg := mongostore.Config{Clock: &f.clock, ClaimByDefinition: true}
	f.store = newRecordedStore(t, server, database, cfg, &f.sent)
	f.rival = newRecordedStore(t, server, database, cfg, &mongotest.Commands{})
	for i := range readahead.MinTies + 1 + unclaimed {
		f.unclaimed = append(f.unclaimed, fmt.Sprintf("x-%04d", 9999-i))
	}
	f.insert(tiedDueAt, f.unclaimed...)
	f.requireNextPages(readahead.MinTies / tiedPageSize)
	f.stopper = f.take(1)[0]
	return f
}

func (f *tiesFixture) insert(dueAt float64, ids ...string) {
	f.t.Helper()
	docs := make([]any, len(ids))
	for i, id := range ids {
		docs[i] = bson.M{"_id": id, "definition_id": "mail", "outbox": outboxWithOneEvent(i), "due_at": dueAt}
	}
	_, err := f.db.Collection("executions").InsertMany(f.t.Context(), docs)
	require.NoError(f.t, err)
}

func (f *tiesFixture) claim(store *mongostore.Store, limit int) (ids []string) {
	f.t.Helper()
	leases, err := store.Claim(f.t.Context(), mongostore.ClaimOptions{Limit: limit})
	require.NoError(f.t, err)
	for _, l := range leases {
		ids = append(ids, l.ExecutionID)
	}
	return ids
}

// take removes the next n IDs from f.unclaimed, and returns them.
func (f *tiesFixture) take(n int) (ids []string) {
	ids, f.unclaimed = f.unclaimed[:n], f.unclaimed[n:]
	return ids
}

func (f *tiesFixture) requireNextPages(n int) {
	f.t.Helper()
	for range n {
		require.Equal(f.t, f.take(tiedPageSize), f.claim(f.store, tiedPageSize))
	}
}

func TestClaimsOfEqualDueTimesScanTheHeadOnce(t *testing.T) {
	t.Parallel()
	const pages = 5
	f := newTiesFixture(t, pages*tiedPageSize)
	keys := 0
	for _, c := range profileCommands(t, f.db, func() { f.requireNextPages(pages) }) {
		keys += c.KeysExamined
	}
	const keysPerExecution = 5 // one for the ID, and up to two each for the read and the update by ID
	require.LessOrEqual(t, keys, readahead.MinTies+(pages+1)*tiedPageSize*keysPerExecution)

	require.Equal(t, []string{f.stopper}, f.claim(f.store, tiedPageSize))
	f.sent.Reset()
	require.Empty(t, f.claim(f.store, tiedPageSize))
	require.Equal(t, []string{"find"}, f.sent.Names())
}

func TestReadingAheadKeepsTheClaimOrder(t *testing.T) {
	t.Parallel()
	f := newTiesFixture(t, 4*tiedPageSize)
	f.requireNextPages(1)
	f.insert(tiedDueAt+1, "later")
	f.insert(tiedDueAt-1, "earlier")
	require.Equal(t, append([]string{"earlier"}, f.take(tiedPageSize-1)...), f.claim(f.store, tiedPageSize))

	require.Equal(t, append([]string{f.stopper}, f.take(10)...), f.claim(f.rival, 11))
	f.requireNextPages(1)
	require.Equal(t, append(f.take(len(f.unclaimed)), "later"), f.claim(f.store, tiedPageSize))
}

func TestReadingAheadEndsIfTheClaimerSlowsDown(t *testing.T) {
	t.Parallel()
	f := newTiesFixture(t, 2*tiedPageSize)
	f.requireNextPages(1)
	f.clock.Advance((readahead.MaxAgeSeconds + 1) * time.Second)
	require.Equal(t, []string{f.stopper}, f.claim(f.store, 1))
}

func TestTiedQueriesUseIndexes(t *testing.T) {
	t.Parallel()
	const limit = 5
	client, database := mongotest.Standalone(t).Database(t)
	f := &tiesFixture{t: t, db: client.Database(database)}
	newStore(t, client, database, mongostore.Config{ClaimByDefinition: true})
	var ids []bson.RawValue
	for i := range 300 {
		f.unclaimed = append(f.unclaimed, fmt.Sprintf("x-%04d", i))
		kind, value, err := bson.MarshalValue(f.unclaimed[i])
		require.NoError(t, err)
		ids = append(ids, bson.RawValue{Type: kind, Value: value})
	}
	f.insert(tiedDueAt-1, f.take(100)...)
	f.insert(tiedDueAt, f.unclaimed...)
	for scope, tied := range map[string]document.TiedQueries{
		"all":         {},
		"definitions": {Definitions: []string{"billing", "mail"}},
		"range":       {Page: document.DueRange{IDs: document.IDRange{From: "x"}, FirstAttempts: true}},
	} {
		tied.Now, tied.DueAt, tied.Page.Limit = 2*tiedDueAt, tiedDueAt, limit
		bounded := tied
		bounded.Page.Floor = tiedDueAt
		for name, q := range map[string]document.Query{
			"earlier": tied.Earlier(), "IDs": tied.IDs(limit), "by ID": tied.ByID(ids[300-limit:]),
			"page from a bound": document.DueQuery(tied.Now, tied.Definitions, bounded.Page), "IDs from a bound": bounded.IDs(limit),
		} {
			find := bson.D{{Key: "find", Value: "executions"}, {Key: "filter", Value: q.Filter}, {Key: "limit", Value: q.Limit}}
			for _, option := range (bson.D{{Key: "projection", Value: q.Fields}, {Key: "sort", Value: q.Sort}, {Key: "hint", Value: q.Hint}}) {
				if option.Value != nil {
					find = append(find, option)
				}
			}
			command, err := bson.Marshal(find)
			require.NoError(t, err)
			totals := mongotest.Explain(t, f.db, command)
			require.False(t, totals.CollectionScan() || totals.Stages["SORT"], "%s, %s: %v", scope, name, totals.Stages)
			require.EqualValues(t, limit, totals.Returned, "%s, %s", scope, name)
			require.EqualValues(t, limit, totals.DocsExamined, "%s, %s", scope, name)
			require.LessOrEqual(t, totals.KeysExamined, int64(2*limit), "%s, %s", scope, name)
		}
	}
}

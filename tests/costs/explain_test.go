package costs_test

import (
	"context"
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
)

const explainFixtureSize = 20_000

// forEachClient runs test with a default client and with a strict Stable API client, for which the query
// planner ignores sparse indexes.
func forEachClient(t *testing.T, test func(t *testing.T, opts *options.ClientOptions)) {
	t.Run("Default", func(t *testing.T) {
		t.Parallel()
		test(t, options.Client())
	})
	t.Run("StableAPI", func(t *testing.T) {
		t.Parallel()
		test(t, options.Client().SetServerAPIOptions(options.ServerAPI(options.ServerAPIVersion1).SetStrict(true)))
	})
}

// The test captures each query that the store sends, with thousands of executions stored, and explains it.
func TestQueryCostIsProportionalToResult(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "stores many documents")
	forEachClient(t, checkQueryCosts)
}

func checkQueryCosts(t *testing.T, opts *options.ClientOptions) {
	server := mongotest.Standalone(t)
	_, database := server.Database(t)
	db := server.Client(t, opts).Database(database)
	var sent mongotest.Commands
	monitored := server.Client(t, opts, options.Client().SetMonitor(sent.Monitor()))
	store := newRecordedStore(t, server, database, mongostore.Config{}, &sent, opts)
	insertMixedExecutions(t, db.Collection("executions"))

	ctx := t.Context()
	var o order
	type query struct {
		name string
		do   func() error
		at   int // index of the sent command to explain; -1 for the last
	}
	queries := []query{
		{"Load", func() error { return store.Load(ctx, "x-00017", &o) }, 0},
		{"LoadForEvent", func() error { _, err := store.LoadForEvent(ctx, "x-00017", "e", &o); return err }, 0},
		{"IsProcessed", func() error { _, err := store.IsProcessed(ctx, "x-00017", "e"); return err }, 0},
		{"ReadTrace", func() error { var steps []bson.M; return store.ReadTrace(ctx, "x-00017", &steps) }, 0},
		{"Inspect", func() error { _, err := store.Inspect(ctx, "x-00017"); return err }, 0},
		{"AppendTrace", func() error { return store.AppendTrace(ctx, "x-00017", bson.D{{Key: "a", Value: 1}}) }, 0},
		{"Commit", func() error {
			if err := store.Load(ctx, "x-00018", &o); err != nil {
				return err
			}
			_, err := store.Commit(ctx, &o, mongostore.Changes{Processed: "e9", Trace: bson.D{{Key: "a", Value: 1}}})
			return err
		}, 1},
		{"a conflict's read", func() error {
			_, err := store.Commit(ctx, newOrder("x-00018"), mongostore.Changes{})
			require.ErrorIs(t, err, mongostore.ErrExists)
			return nil
		}, 1},
		{"Delete", func() error { return store.Delete(ctx, "x-00019", 1) }, 0},
		{"Setup's settings", func() error { return store.Setup(ctx) }, -1},
		{"PendingOutbox", func() error { _, err := store.PendingOutbox(ctx, 50); return err }, 0},
		{"PendingOutbox's wait for the journal", func() error { _, err := store.PendingOutbox(ctx, 50); return err }, -1},
		{"PendingSpawns", func() error { _, err := store.PendingSpawns(ctx, 50); return err }, 0},
		{"AckOutbox", func() error {
			return store.AckOutbox(ctx, mongostore.OutboxEntry{ExecutionID: "x-00000", Seq: 1})
		}, 0},
		{"AckOutbox under a lease", func() error {
			err := store.AckOutbox(ctx, mongostore.OutboxEntry{ExecutionID: "x-00000", Seq: 1, Token: "lost"})
			require.ErrorIs(t, err, mongostore.ErrLeaseLost)
			return nil
		}, 0},
		{"AckSpawn", func() error { return store.AckSpawn(ctx, mongostore.SpawnEntry{ParentID: "x-00000", Seq: 1}) }, 0},
		{"Discard", func() error {
			_, err := store.Discard(ctx, mongostore.OutboxEntry{ExecutionID: "x-00000", Seq: 1})
			return err
		}, 0},
		{"DueTimers", func() error { _, err := store.DueTimers(ctx, someTime, 50); return err }, 0},
		{"DueTimers' wait for the journal", func() error { _, err := store.DueTimers(ctx, someTime, 50); return err }, -1},
		{"DeleteTimer", func() error {
			return store.DeleteTimer(ctx, mongostore.Timer{ExecutionID: "x-00000", Path: "Wait", FireAt: someTime})
		}, 0},
	}
	claim := func() error {
		leases, err := store.Claim(ctx, mongostore.ClaimOptions{Limit: 5})
		if err == nil {
			err = store.Complete(ctx, leases[0])
		}
		return err
	}
	deadLetters := func() error { _, err := store.DeadLetters(ctx, mongostore.DeadLetterOptions{Limit: 10}); return err }
	before := int64(0)
	purge := func() error {
		before += 5_000 // each call purges 20 more executions
		_, err := store.Purge(ctx, mongostore.PurgeOptions{FinishedBefore: time.Unix(before, 0), Batch: 10})
		return err
	}
	purgeKeepingChildren := func() error {
		n, err := store.Purge(ctx, mongostore.PurgeOptions{FinishedBefore: time.Unix(1_000, 0)})
		require.EqualValues(t, 2, n, "two of the four are children of a running parent")
		return err
	}
	numbered := 20
	firstNumber := func() error { // a new Store that finds no counter document
		numbered++
		if err := db.Collection("counters").Drop(ctx); err != nil {
			return err
		}
		fresh, err := mongostore.New(monitored, mongostore.Config{Database: database})
		if err == nil {
			err = fresh.Load(ctx, fmt.Sprintf("x-%05d", numbered), &o)
		}
		if err == nil {
			_, err = fresh.Commit(ctx, &o, mongostore.Changes{Emits: make([]mongostore.Emit, 1)})
		}
		return err
	}
	queries = append(queries, query{"query for the highest sequence number", firstNumber, 2}, query{"Commit of the first sequence number", firstNumber, 5})
	for i, name := range []string{"Claim's query", "Claim's update", "Claim's read-back", "Complete"} {
		queries = append(queries, query{name, claim, i})
	}
	queries = append(queries, query{"Purge's query for running parents", purgeKeepingChildren, 1})
	queries = append(queries, query{"Purge's query", purge, 0}, query{"Purge's query for parents", purge, 1}, query{"Purge's counters", purge, 3}, query{"Purge's next query", purge, 4})
	earlierDeadLetters := func() error {
		selected := []mongostore.Entry{mongostore.OutboxEntry{ExecutionID: "x-00000"}, mongostore.OutboxEntry{ExecutionID: "x-00100"}}
		_, err := admin.ForStore(store).EarlierDeadLetters(ctx, selected)
		return err
	}
	queries = append(queries, query{"DeadLetters", deadLetters, 0}, query{"EarlierDeadLetters", earlierDeadLetters, 0})
	stuck := func() error { _, err := store.Stuck(ctx, mongostore.StuckOptions{Limit: 10}); return err }
	secondPage := func() error {
		filter := mongostore.ListOptions{Limit: 10, IDPrefix: "x-02"}
		first, err := store.List(ctx, filter)
		require.NoError(t, err)
		require.NotEmpty(t, first.Next)
		filter.Cursor = first.Next
		_, err = store.List(ctx, filter)
		return err
	}
	queries = append(queries, query{"Stuck without a result", stuck, 0}, query{"List with a cursor", secondPage, -1})
	for _, filter := range listFilters() {
		queries = append(queries, query{fmt.Sprintf("List %+v", filter), func() error { _, err := store.List(ctx, filter); return err }, 0})
	}
	for _, q := range queries {
		sent.Reset()
		require.NoError(t, q.do(), q.name)
		commands := sent.Commands()
		totals := mongotest.Explain(t, db, commands[(q.at+len(commands))%len(commands)].Body)
		maxExamined := 2*max(totals.Returned, 1) + 20
		require.LessOrEqual(t, totals.KeysExamined, maxExamined, "%s: keys examined, %d returned, stages %v", q.name, totals.Returned, totals.Stages)
		require.LessOrEqual(t, totals.DocsExamined, maxExamined, "%s: documents examined, %d returned, stages %v", q.name, totals.Returned, totals.Stages)
		require.False(t, totals.CollectionScan(), "%s scans the collection", q.name)
		require.False(t, totals.Stages["SORT"], "%s sorts in memory: %v", q.name, totals.Stages)
	}
}

func TestStatsReadsOnlyPendingAndDead(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "stores many documents")
	forEachClient(t, checkStatsCost)
}

func checkStatsCost(t *testing.T, opts *options.ClientOptions) {
	server := mongotest.Standalone(t)
	_, database := server.Database(t)
	db := server.Client(t, opts).Database(database)
	var sent mongotest.Commands
	store := newStore(t, server.Client(t, opts, options.Client().SetMonitor(sent.Monitor())), database, mongostore.Config{})
	insertMixedExecutions(t, db.Collection("executions"))
	sent.Reset()
	st, err := store.Stats(t.Context())
	require.NoError(t, err)
	require.EqualValues(t, explainFixtureSize/2, st.Pending)
	require.EqualValues(t, explainFixtureSize/100, st.Due)
	for i, maxExamined := range []int64{st.Pending, st.Dead} {
		totals := mongotest.Explain(t, db, sent.Commands()[i].Body)
		require.False(t, totals.CollectionScan())
		require.LessOrEqual(t, totals.DocsExamined, maxExamined)
	}
}

// listFilters returns the filter combinations whose List queries are explained.
func listFilters() []mongostore.ListOptions {
	return []mongostore.ListOptions{
		{},
		{Limit: 10, IDPrefix: "x-19"},
		{Limit: 10, Statuses: []string{"RARE"}},
		{Limit: 10, Statuses: []string{"NEW"}},
		{Limit: 10, Statuses: []string{"RARE", "NEW"}},
		{Limit: 10, DefinitionID: "rare"},
		{Limit: 10, DefinitionID: "order", Statuses: []string{"RARE"}},
		{Limit: 10, ParentID: "x-00003"},
		{Limit: 10, RootsOnly: true},
		{Limit: 10, RootsOnly: true, Statuses: []string{"RARE"}},
		{Limit: 10, RootsOnly: true, DefinitionID: "rare"},
		{Limit: 10, ParentID: "x-00003", Statuses: []string{"NEW"}},
		{Limit: 10, IDPrefix: "x-19", Statuses: []string{"RARE"}},
		{Limit: 10, Labels: map[string]string{"team": "a"}},
		{Limit: 10, Labels: map[string]string{"assignee": "bob"}},
		{Limit: 10, Labels: map[string]string{"assignee": "bob", "team": "a"}},
		{Limit: 10, Labels: map[string]string{"assignee": "bob", "area": "b"}},
		{Limit: 10, Labels: map[string]string{"assignee": "nobody", "team": "a"}},
		{Limit: 10, Labels: map[string]string{"assignee": "bob"}, Statuses: []string{"NEW"}},
		{Limit: 10, Labels: map[string]string{"assignee": "bob"}, Statuses: []string{"NEW", "RARE"}, DefinitionID: "order"},
		{Limit: 10, Labels: map[string]string{"assignee": "bob"}, RootsOnly: true},
		{Limit: 10, Labels: map[string]string{"assignee": "bob"}, IDPrefix: "x-1"},
		{Limit: 10, Labels: map[string]string{"assignee": "bob"}, UpdatedBefore: someTime},
		{Limit: 10, Labels: map[string]string{"team": "a"}, Statuses: []string{"RARE"}},
		{Limit: 10, Labels: map[string]string{"team": "a"}, ParentID: "x-00003"},
	}
}

// insertMixedExecutions inserts executions in the store's format. Every 100th has an event, a spawn and a due
// timer; every 2nd has a distant timer; about every 500th has a rare status or definition; every 4th is a
// child. Half of each kind have two common labels, and a few have a third.
func insertMixedExecutions(t *testing.T, executions *mongo.Collection) {
	t.Helper()
	docs := make([]any, 0, explainFixtureSize)
	for i := range explainFixtureSize {
		docs = append(docs, mixedExecutionDocument(i))
		if len(docs) == cap(docs) || len(docs) == 5000 {
			_, err := executions.InsertMany(t.Context(), docs)
			require.NoError(t, err)
			docs = docs[:0]
		}
	}
}

func mixedExecutionDocument(i int) bson.D {
	status, definition, parent := "NEW", "order", any(nil)
	if i%500 == 0 {
		status = "RARE"
	}
	if i%250 == 1 {
		status = "DONE"
	}
	if i%501 == 0 {
		definition = "rare"
	}
	if i%4 == 3 {
		parent = fmt.Sprintf("x-%05d", i-i%1000+3)
	}
	outbox, spawns, timers := bson.A{}, bson.A{}, bson.D{}
	if i%2 == 0 {
		timers = append(timers, bson.E{Key: "Far", Value: float64(someTime.Add(1000 * time.Hour).Unix())})
	}
	if i%100 == 0 {
		outbox = append(outbox, bson.D{{Key: "seq", Value: i + 1}, {Key: "target_id", Value: nil}, {Key: "event", Value: "{}"}})
		spawns = append(spawns, bson.D{{Key: "seq", Value: i + 1}, {Key: "parent_id", Value: "p"}, {Key: "child_id", Value: "c"},
			{Key: "root_path", Value: ""}, {Key: "context", Value: bson.D{}}})
		timers = append(timers, bson.E{Key: "Wait", Value: float64(someTime.Unix())})
	}
	id := fmt.Sprintf("x-%05d", i)
	doc := bson.D{{Key: "_id", Value: id}, {Key: "definition_id", Value: definition}, {Key: "version", Value: 1},
		{Key: "data", Value: fmt.Sprintf(`{"id":%q,"definition_id":%q,"status":%q,"version":1}`, id, definition, status)},
		{Key: "outbox", Value: outbox}, {Key: "spawns", Value: spawns}, {Key: "trace", Value: bson.A{}},
		{Key: "processed", Value: bson.A{}}, {Key: "timers", Value: timers},
		{Key: "status", Value: status}, {Key: "parent_id", Value: parent}, {Key: "outcome", Value: ""}, {Key: "active_path", Value: ""},
		{Key: "updated_at", Value: 1.0}, {Key: "commits", Value: bson.D{{Key: "1", Value: bson.ObjectID{3: 1}}}}, {Key: "trace_next", Value: 0}}
	if i%8 < 4 {
		labels := bson.A{"area=b", "team=a"}
		if i%256 == 2 {
			labels = bson.A{"area=b", "assignee=bob", "team=a"}
		}
		doc = append(doc, bson.E{Key: "labels", Value: labels})
	}
	if len(timers) > 0 {
		doc = append(doc, bson.E{Key: "timer_at", Value: timers[len(timers)-1].Value})
	}
	switch {
	case len(outbox) > 0:
		doc = append(doc, bson.E{Key: "due_at", Value: 1.0})
	case len(timers) > 0:
		doc = append(doc, bson.E{Key: "due_at", Value: timers[0].Value})
	case i%250 == 1:
		doc = append(doc, bson.E{Key: "finished_at", Value: float64(i)})
	case i%400 == 3:
		doc = append(doc, bson.E{Key: "dead", Value: bson.A{bson.D{{Key: "kind", Value: "outbox"}, {Key: "seq", Value: 1}}}}, bson.E{Key: "dead_at", Value: 1.0})
	}
	return doc
}

// Cancelled timers leave stale timer_at values, which DueTimers must not rescan for each batch.
func TestDueTimersExaminesCancelledTimersOnce(t *testing.T) {
	t.Parallel()
	const cancelled = 3_000
	server := mongotest.Standalone(t)
	client, database := server.Database(t)
	db := client.Database(database)
	store := newRecordedStore(t, mongotest.Standalone(t), database, mongostore.Config{}, &mongotest.Commands{})
	docs := make([]any, 0, cancelled+1)
	for i := range cancelled {
		id := fmt.Sprintf("x-%05d", i*7919%cancelled) // shuffled IDs tempt the planner to use the index on timer_at
		docs = append(docs, bson.D{{Key: "_id", Value: id}, {Key: "timers", Value: bson.D{}}, {Key: "timer_at", Value: float64(i / 500)}})
	}
	docs = append(docs, bson.D{{Key: "_id", Value: "due"}, {Key: "timers", Value: bson.D{{Key: "Wait", Value: 10.0}}}, {Key: "timer_at", Value: 10.0}})
	_, err := db.Collection("executions").InsertMany(t.Context(), docs)
	require.NoError(t, err)

	commands := profileCommands(t, db, func() {
		timers, err := store.DueTimers(t.Context(), someTime, 200)
		require.NoError(t, err)
		require.Len(t, timers, 1)
	})
	keys, documents := 0, 0
	for _, c := range commands {
		keys, documents = keys+c.KeysExamined, documents+c.DocsExamined
	}
	t.Logf("%d keys and %d documents in %d commands", keys, documents, len(commands))
	require.Positive(t, documents)
	require.Less(t, keys, 4*cancelled, "keys examined by the queries and the repairs together")
	require.Less(t, documents, 3*cancelled)
}

func TestIdleRelayReadsOneIndexKeyForNextDueTime(t *testing.T) {
	t.Parallel()
	server := mongotest.Standalone(t)
	client, database := server.Database(t)
	db := client.Database(database)
	var sent mongotest.Commands
	store := newStore(t, server.Client(t, options.Client().SetMonitor(sent.Monitor())), database, mongostore.Config{})
	docs := make([]any, 1000)
	for i := range docs {
		docs[i] = bson.D{{Key: "_id", Value: fmt.Sprint(i)}, {Key: "due_at", Value: float64(time.Now().Add(time.Hour).Unix() + int64(i))}}
	}
	_, err := db.Collection("executions").InsertMany(t.Context(), docs)
	require.NoError(t, err)
	relay, err := store.NewRelay(mongostore.Handlers{
		Outbox: func(context.Context, mongostore.OutboxEntry) error { return nil },
		Spawn:  func(context.Context, mongostore.SpawnEntry) error { return nil },
		Timer:  func(context.Context, mongostore.Timer) error { return nil },
	}, mongostore.RelayConfig{})
	require.NoError(t, err)
	ctx, stop := context.WithCancel(t.Context())
	ended := make(chan error, 1)
	go func() { ended <- relay.Run(ctx) }()
	var query bson.Raw
	require.Eventually(t, func() bool {
		for _, c := range sent.Commands() {
			if _, err := c.Body.LookupErr("filter", "due_at", "$gt"); err == nil {
				query = c.Body
			}
		}
		return query != nil
	}, time.Minute, 10*time.Millisecond)
	stop()
	require.NoError(t, <-ended)
	cost := mongotest.Explain(t, db, query)
	require.EqualValues(t, 1, cost.KeysExamined)
	require.Zero(t, cost.DocsExamined)
}

// A page must cost the same at any offset, even among thousands of executions that a crashed process has left
// with the same stuck_at.
func TestStuckCostIsProportionalToPage(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "stores many documents")
	forEachClient(t, checkStuckCost)
}

func checkStuckCost(t *testing.T, opts *options.ClientOptions) {
	const stuck, sameTime, limit = 6_000, 3_000, 20
	server := mongotest.Standalone(t)
	_, database := server.Database(t)
	db := server.Client(t, opts).Database(database)
	var sent mongotest.Commands
	store := newStore(t, server.Client(t, opts, options.Client().SetMonitor(sent.Monitor())), database, mongostore.Config{})
	docs := make([]any, 0, 2*stuck)
	for i := range 2 * stuck {
		doc := bson.D{{Key: "_id", Value: fmt.Sprintf("x-%05d", i*7919%(2*stuck))}, {Key: "due_at", Value: 1.0},
			{Key: "outbox", Value: bson.A{bson.D{{Key: "seq", Value: i + 1}, {Key: "target_id", Value: nil}, {Key: "event", Value: "{}"}}}}}
		if i%2 == 0 {
			since := float64(1 + i/2/sameTime)
			lease := bson.D{{Key: "until", Value: since}, {Key: "attempts", Value: 1}, {Key: "since", Value: since}, {Key: "stuck", Value: since}}
			doc = append(doc, bson.E{Key: "stuck_at", Value: since}, bson.E{Key: "lease", Value: lease})
		}
		docs = append(docs, doc)
	}
	_, err := db.Collection("executions").InsertMany(t.Context(), docs)
	require.NoError(t, err)
	next := ""
	for read := 0; read < stuck; read += 1000 {
		sent.Reset()
		page, err := store.Stuck(t.Context(), mongostore.StuckOptions{Limit: limit, Cursor: next})
		require.NoError(t, err)
		require.Len(t, page.Items, limit)
		require.Len(t, sent.Commands(), 1)
		totals := mongotest.Explain(t, db, sent.Commands()[0].Body)
		require.LessOrEqual(t, totals.KeysExamined, int64(limit+10), "at offset %d: %v", read, totals.Stages)
		require.LessOrEqual(t, totals.DocsExamined, int64(limit+10), "at offset %d: %v", read, totals.Stages)
		require.False(t, totals.Stages["SORT"], "at offset %d: %v", read, totals.Stages)
		page, err = store.Stuck(t.Context(), mongostore.StuckOptions{Limit: 1000 - limit, Cursor: page.Next})
		require.NoError(t, err)
		next = page.Next
	}
	require.Empty(t, next)
}
